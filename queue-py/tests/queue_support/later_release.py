"""A script that runs a node as if it were a future release.

The node supports one newer protocol version, and adds an unknown field to every peer message.
"""

import sys
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from message_queue import server
from message_queue.transport import peers
from message_queue.vendor.nodekit.peers.connections import PeerLinks

_encode = msgspec.msgpack.Encoder().encode


@cache
def with_extra_field(message_type: type[msgspec.Struct]) -> type[msgspec.Struct]:
    """Return a subclass of a message type with one more field at the end."""
    return msgspec.defstruct(
        message_type.__name__,
        [("more", str, "of a later release")],
        bases=(message_type,),
        frozen=True,
        array_like=True,
        tag=message_type.__struct_config__.tag,
    )


def encode(_: object, message: Any) -> bytes:
    """Encode a peer message with an additional field that no current node knows."""
    message_type = type(message)
    return _encode(
        with_extra_field(message_type)(
            *(getattr(message, name) for name in message_type.__struct_fields__)
        )
    )


if __name__ == "__main__":
    peers.VERSIONS = (peers.VERSIONS[0], peers.VERSIONS[1] + 1)
    PeerLinks.encode = encode  # type: ignore[method-assign]
    raise SystemExit(server.main(sys.argv[1:]))
