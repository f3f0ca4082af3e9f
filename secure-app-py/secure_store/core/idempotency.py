"""The hashes under which the response to a request with an idempotency key is cached.

A *scope* is a principal together with an idempotency key. Its *plain* hash is random, so each
response lands on another page of the table, and every write costs at least one more page in the
write-ahead log and in the next checkpoint.

The *grouped* hash starts with a hash of the key's first characters instead. Keys that start with
the time, as those of the Python client, ULIDs and version 7 UUIDs do, therefore fill the same few
pages. Earlier releases look up only the plain hash, so a primary stores a response under the
grouped one only while it is connected to a replica that knows both. A lookup tries both.
"""

from __future__ import annotations

from typing import NamedTuple

from secure_store.core.keyed_hash import Hmac

GROUP_CHARACTERS = 8
GROUP_BYTES = 8


class ScopeHashes(NamedTuple):
    """Both hashes of one scope."""

    plain: bytes
    grouped: bytes


class ScopeHasher:
    """The source of scope hashes under the cluster's token key."""

    def __init__(self, token_key: bytes) -> None:
        self.token_key = token_key
        self._hmac = Hmac(token_key)
        # The latest group and its hash. Consecutive requests normally share it.
        self._group: str | None = None
        self._group_hash = b""

    def hash(self, principal_name: str, idempotency_key: str) -> ScopeHashes:
        """Return the hashes of a scope."""
        if (group := idempotency_key[:GROUP_CHARACTERS]) != self._group:
            self._group = group
            digest = self._hmac.digest(f"idempotency group\0{group}".encode())
            self._group_hash = digest[:GROUP_BYTES]
        plain = self._hmac.digest(f"idempotency\0{principal_name}\0{idempotency_key}".encode())
        return ScopeHashes(plain, self._group_hash + plain[GROUP_BYTES:])
