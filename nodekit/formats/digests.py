"""Digests with which nodes compare their settings."""

import hashlib
from collections.abc import Iterable

import msgspec


def digest_entries(entries: Iterable[object]) -> bytes:
    """Return a digest that ignores the order and the repetition of entries, and the order in sets.

    Nodes of consecutive releases compare the result, so its computation must not change.
    """
    encoded = {msgspec.msgpack.encode(entry, order="deterministic") for entry in entries}
    return hashlib.sha256(b"".join(sorted(encoded))).digest()
