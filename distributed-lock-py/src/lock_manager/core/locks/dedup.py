"""The reply cache, which makes retries idempotent (guarantee 5 in docs/guarantees.md).

Only requests with a `request_id` are cached. A reply is kept for `RETAIN_MS` of cluster time. A
request that is waiting for a lock is kept for as long as it waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

import msgspec

from lock_manager.core.locks.replies import Reply

RETAIN_MS = 600_000
# Each entry takes about 200 bytes. When the cache is full, new request IDs are rejected, because
# evicting an entry early could let a retry take effect twice.
MAX_CACHED_REPLIES = 4_000_000


class CachedReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of one request: either its reply, or its ticket while it waits for a lock."""

    fingerprint: bytes  # A hash of the request, used to detect a reused request ID.
    ticket: int = 0  # Identifies the wait in the state machine. 0 once the request has a reply.
    reply: Reply | None = None


def request_key(client_id: str, request_id: str) -> str:
    """Return the cache key of a request, or an empty string if it has no ID.

    A single string takes half the memory of a tuple. The length prefix keeps the boundary between
    the two IDs unambiguous.
    """
    return f"{len(client_id)}:{client_id}{request_id}" if request_id else ""


class ReplyCache:
    """The replies to recent requests, by request key."""

    __slots__ = ("_by_key", "_expiry_queue")

    def __init__(self) -> None:
        self._by_key: dict[str, CachedReply] = {}
        self._expiry_queue: deque[tuple[int, str]] = deque()  # (expiry time, key), oldest first

    def __len__(self) -> int:
        return len(self._by_key)

    @property
    def is_full(self) -> bool:
        """Whether new request IDs must be rejected."""
        return len(self._by_key) >= MAX_CACHED_REPLIES

    def get(self, key: str) -> CachedReply | None:
        """Return the entry for a request key, or `None`."""
        return self._by_key.get(key)

    def add_waiting(self, key: str, fingerprint: bytes, ticket: int) -> None:
        """Record a request that is waiting on `ticket`."""
        self._by_key[key] = CachedReply(fingerprint, ticket)

    def add_reply(self, key: str, fingerprint: bytes, reply: Reply, now_ms: int) -> None:
        """Record the reply to a request."""
        self._by_key[key] = CachedReply(fingerprint, 0, reply)
        self._expiry_queue.append((now_ms + RETAIN_MS, key))

    def resolve(self, key: str, reply: Reply, now_ms: int) -> None:
        """Record the reply to a request that was waiting."""
        waiting_entry = self._by_key[key]
        self.add_reply(key, waiting_entry.fingerprint, reply, now_ms)

    def discard(self, key: str) -> None:
        """Remove a canceled waiting request, so that a retry is treated as a new request."""
        del self._by_key[key]

    def evict_expired(self, now_ms: int, limit: int) -> None:
        """Evict up to `limit` expired replies.

        The limit bounds the work per batch, since many replies may expire during an idle period.
        """
        expiry_queue = self._expiry_queue
        while expiry_queue and expiry_queue[0][0] <= now_ms and limit:
            del self._by_key[expiry_queue.popleft()[1]]
            limit -= 1

    # Snapshots store the cache as rows of (expiry time, key, entry).

    def waiting_rows(self, keys: Iterable[str]) -> list[CacheRow]:
        """Return snapshot rows for the given waiting requests. Their expiry time is 0."""
        return [(0, key, self._by_key[key]) for key in keys]

    def freeze(self) -> tuple[list[tuple[int, str]], dict[str, CachedReply]]:
        """Return shallow copies of the expiry queue and the entries, at about 50 ns per item."""
        return list(self._expiry_queue), self._by_key.copy()

    def load(self, rows: Iterable[CacheRow]) -> None:
        """Add rows from a snapshot. They must be in order of expiry."""
        for expires_ms, key, cached in rows:
            self._by_key[key] = cached
            if cached.reply is not None:
                self._expiry_queue.append((expires_ms, key))


CacheRow = tuple[int, str, CachedReply]
