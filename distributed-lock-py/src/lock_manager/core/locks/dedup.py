"""The reply cache, which makes retries idempotent (guarantee 5 in docs/guarantees.md).

Only requests with a `request_id` are cached. A reply is kept for `RETAIN_MS` of cluster time. A
request that is waiting for a lock is kept for as long as it waits.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterable

import msgspec

from lock_manager.core.locks.replies import Reply

RETAIN_MS = 600_000
# Each entry takes about 250 bytes. When the cache is full, new request IDs are rejected, because
# evicting an entry early could let a retry take effect twice.
MAX_CACHED_REPLIES = 4_000_000
BLOCK_SIZE = 500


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


CacheRow = tuple[int, str, CachedReply]  # In a snapshot: the expiry time, the key and the entry.
EncodedRow = tuple[int, str, msgspec.Raw]  # The same, with an encoded entry.

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(CachedReply).decode


class ReplyBlock:
    """Up to `BLOCK_SIZE` consecutive replies. Rows are only ever appended."""

    __slots__ = ("entries", "expiry_times_ms", "keys")

    def __init__(self) -> None:
        self.expiry_times_ms = array("q")
        self.keys: list[str] = []
        self.entries: list[bytes] = []

    def rows(self, start: int, stop: int) -> list[EncodedRow]:
        """Return a range of the replies as snapshot rows."""
        entries = map(msgspec.Raw, self.entries[start:stop])
        times_ms, keys = self.expiry_times_ms[start:stop], self.keys[start:stop]
        return list(zip(times_ms, keys, entries, strict=True))


class ReplyCache:
    """The replies to recent requests, by request key.

    A busy cluster has millions of them. They are kept encoded, which takes less than half the
    memory of the objects, and in blocks, which a snapshot can read without copying them first.
    """

    __slots__ = ("_blocks", "_by_key", "_evicted_count")

    def __init__(self) -> None:
        self._by_key: dict[str, bytes] = {}  # Each value is an encoded `CachedReply`.
        self._blocks: deque[ReplyBlock] = deque()  # The replies in order of expiry. None is empty.
        self._evicted_count = 0  # The rows at the start of the first block that have been evicted.

    def __len__(self) -> int:
        return len(self._by_key)

    @property
    def is_full(self) -> bool:
        """Whether new request IDs must be rejected."""
        return len(self._by_key) >= MAX_CACHED_REPLIES

    def get(self, key: str) -> CachedReply | None:
        """Return the entry for a request key, or `None`."""
        entry = self._by_key.get(key)
        return None if entry is None else _decode(entry)

    def add_waiting(self, key: str, fingerprint: bytes, ticket: int) -> None:
        """Record a request that is waiting on `ticket`."""
        self._by_key[key] = _encode(CachedReply(fingerprint, ticket))

    def add_reply(self, key: str, fingerprint: bytes, reply: Reply, now_ms: int) -> None:
        """Record the reply to a request."""
        self._append(now_ms + RETAIN_MS, key, CachedReply(fingerprint, 0, reply))

    def _append(self, expires_ms: int, key: str, cached: CachedReply) -> None:
        if not self._blocks or len(self._blocks[-1].keys) == BLOCK_SIZE:
            self._blocks.append(ReplyBlock())
        block = self._blocks[-1]
        entry = self._by_key[key] = _encode(cached)
        block.expiry_times_ms.append(expires_ms)
        block.keys.append(key)
        block.entries.append(entry)

    def resolve(self, key: str, reply: Reply, now_ms: int) -> None:
        """Record the reply to a request that was waiting."""
        self.add_reply(key, _decode(self._by_key[key]).fingerprint, reply, now_ms)

    def discard(self, key: str) -> None:
        """Remove a canceled waiting request, so that a retry is treated as a new request."""
        del self._by_key[key]

    def evict_expired(self, now_ms: int, limit: int) -> None:
        """Evict up to `limit` expired replies.

        The limit bounds the work per batch, since many replies may expire during an idle period.
        """
        blocks = self._blocks
        while limit and blocks and blocks[0].expiry_times_ms[self._evicted_count] <= now_ms:
            del self._by_key[blocks[0].keys[self._evicted_count]]
            self._evicted_count += 1
            limit -= 1
            if self._evicted_count == len(blocks[0].keys):
                blocks.popleft()
                self._evicted_count = 0

    def waiting_rows(self, keys: Iterable[str]) -> list[EncodedRow]:
        """Return snapshot rows for the given waiting requests. Their expiry time is 0."""
        return [(0, key, msgspec.Raw(self._by_key[key])) for key in keys]

    def freeze(self) -> list[tuple[ReplyBlock, int, int]]:
        """Return each block with the range of its current rows, which later changes leave alone."""
        return [
            (block, 0 if index else self._evicted_count, len(block.keys))
            for index, block in enumerate(self._blocks)
        ]

    def load(self, rows: Iterable[CacheRow]) -> None:
        """Add rows from a snapshot. They must be in order of expiry."""
        for expires_ms, key, cached in rows:
            if cached.reply is None:
                self._by_key[key] = _encode(cached)
            else:
                self._append(expires_ms, key, cached)
