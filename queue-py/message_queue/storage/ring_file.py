"""The file `ring.json`, which holds the latest ring that a node knows."""

from __future__ import annotations

from typing import Final

import msgspec

from message_queue.core.messages import Membership
from message_queue.vendor.nodekit.formats import checked_json

FILE_NAME: Final = "ring.json"


class _Content(msgspec.Struct, frozen=True):
    ring: Membership


def encode(ring: Membership) -> bytes:
    """Return the content of the file."""
    return checked_json.encode(_Content(ring))


def decode(content: bytes) -> Membership:
    """Return the stored ring. Raise `msgspec.DecodeError` if the content is damaged."""
    if content.lstrip().startswith(b"["):  # Earlier releases stored the bare ring.
        return checked_json.decode(content, Membership)
    return checked_json.decode(content, _Content).ring
