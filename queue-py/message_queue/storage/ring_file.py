"""The file `ring.json`, which holds the latest ring that a node knows."""

from pathlib import Path
from typing import Final

import msgspec

from message_queue.core.messages import Membership, is_valid_ring
from message_queue.storage import legacy
from message_queue.vendor.nodekit.config.errors import DirectoryError
from message_queue.vendor.nodekit.formats import checked_json

FILE_NAME: Final = "ring.json"


class _Content(msgspec.Struct, frozen=True):
    ring: Membership


def encode(ring: Membership) -> bytes:
    """Return the content of the file."""
    return checked_json.encode(_Content(ring))


def decode(content: bytes) -> Membership:
    """Return the stored ring. Raise `msgspec.DecodeError` if the content is damaged."""
    return legacy.decode_bare_ring(content) or checked_json.decode(content, _Content).ring


def read_ring(data_dir: Path) -> Membership | None:
    """Return the stored ring, or None if the ring has never changed.

    Raises:
        DirectoryError: The file is unreadable or invalid.
    """
    path = data_dir / FILE_NAME
    try:
        ring = decode(path.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return None
    except (msgspec.MsgspecError, OSError) as error:
        raise DirectoryError(f"cannot read {path}: {error}") from error
    if not is_valid_ring(ring):
        raise DirectoryError(f"{path} does not contain a valid ring")
    return ring
