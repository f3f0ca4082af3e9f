"""The names and the limits of the responses that are cached for idempotency keys.

A *scope* is a principal together with an idempotency key. Its *plain* hash is random, so each
response lands on another page of the table, and every write costs at least one more page in the
write-ahead log and in the next checkpoint.

The *grouped* hash starts with a hash of the key's first characters instead. Keys that start with
the time, as those of the 0.4.0 client, ULIDs and version 7 UUIDs do, therefore fill the same few
pages. A primary stores responses under the grouped hash.

The Python client numbers its requests (see nodekit's `sessions.py`). Their responses are stored
under the hash of the principal and the *session*, so that each replaces the previous one.

Releases up to 0.5.0 also stored responses under the plain hash, and those of numbered requests
under either scope hash. Such a *legacy response* has neither an action nor a number. A lookup tries
both scope hashes until the last legacy response that the node may have has expired.

A batch writes only the last response of each session. Cached responses omit the value, because a
retry contains it. They contain only an encrypted SHA-256 hash of the request. The row index shows
that an idempotency key is new without a query.
"""

from functools import lru_cache
from typing import NamedTuple

from secure_store.core.keyed_hash import Hmac

GROUP_CHARACTERS = 8
GROUP_BYTES = 8
# Clients of release 0.4.0 send a new key with each write, and nothing distinguishes those keys from
# a user's. The limit therefore allows 2,300 writes per second for all 24 hours.
MAX_CACHED_RESPONSES = 200_000_000
MAX_CACHED_SESSION_HASHES = 1024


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
        self.hash_session = lru_cache(MAX_CACHED_SESSION_HASHES)(self._hash_session)

    def _hash_session(self, principal_name: str, session_id: str) -> bytes:
        return self._hmac.digest(f"session\0{principal_name}\0{session_id}".encode())

    def hash(self, principal_name: str, idempotency_key: str) -> ScopeHashes:
        """Return the hashes of a scope."""
        if (group := idempotency_key[:GROUP_CHARACTERS]) != self._group:
            self._group = group
            digest = self._hmac.digest(f"idempotency group\0{group}".encode())
            self._group_hash = digest[:GROUP_BYTES]
        plain = self._hmac.digest(f"idempotency\0{principal_name}\0{idempotency_key}".encode())
        return ScopeHashes(plain, self._group_hash + plain[GROUP_BYTES:])


def strip_value(body: bytes) -> bytes:
    """Remove the value from a response to `POST /set`, and return any other body unchanged.

    No other cached response has ever contained a value. The separator cannot occur within the key,
    because JSON escapes the quotes in a string.
    """
    if body.startswith(b'{"status":"ok","key":') and (end := body.find(b',"value":')) >= 0:
        return body[:end] + b"}"
    return body
