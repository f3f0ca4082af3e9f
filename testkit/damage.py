"""The ways in which a disk damages a file, for tests with simulated or real nodes."""

import os
from collections.abc import Sequence
from enum import Enum
from pathlib import Path
from random import Random
from typing import Final

BLOCK_BYTES: Final = 4096


class Damage(Enum):
    """A kind of damage to one file."""

    FLIPPED_BIT = "flipped bit"
    ZEROED_BLOCK = "zeroed block"
    TRUNCATED = "truncated"
    MISSING = "missing"
    OLDER_COPY = "older copy"  # The disk has lost the writes since some earlier moment.
    UNREADABLE = "unreadable"  # A directory takes the file's place, so that every read fails.


def apply_damage(
    path: Path,
    damage: Damage,
    rng: Random,
    *,
    older_content: bytes | None = None,
    offset: int | None = None,
) -> bool:
    """Damage a file in place, and return whether that changed anything.

    Args:
        path: The file.
        damage: The kind of damage.
        rng: Chooses the position.
        older_content: The content for `OLDER_COPY`. Without it, that damage changes nothing.
        offset: The position of the damage. By default, it is a random byte that is not zero, so
            that the damage misses preallocated space.
    """
    if damage in (Damage.MISSING, Damage.UNREADABLE):
        path.unlink()
        if damage is Damage.UNREADABLE:
            path.mkdir()
        return True
    content = path.read_bytes()
    if damage is Damage.OLDER_COPY:
        if older_content in (None, content):
            return False
        path.write_bytes(older_content)
        return True
    if offset is None and (offset := _choose_offset(content, rng)) is None:
        return False
    with path.open("r+b") as file:
        if damage is Damage.TRUNCATED:
            file.truncate(offset)
        elif damage is Damage.FLIPPED_BIT:
            file.seek(offset)
            file.write(bytes([content[offset] ^ 1 << rng.randrange(8)]))
        else:
            start = offset - offset % BLOCK_BYTES
            file.seek(start)
            file.write(bytes(min(BLOCK_BYTES, len(content) - start)))
    return True


def _choose_offset(content: bytes, rng: Random) -> int | None:
    used_bytes = len(content.rstrip(b"\0"))
    if not used_bytes:
        return None
    while not content[offset := rng.randrange(used_bytes)]:
        pass
    return offset


def sample_matrix[T](cases: Sequence[T], count: int) -> list[T]:
    """Return a fixed sample of a test matrix, or every case if `DISK_MATRIX=all` is set."""
    if os.environ.get("DISK_MATRIX") == "all" or count >= len(cases):
        return list(cases)
    return Random(0).sample(cases, count)
