"""The reply cache, which makes retries idempotent (guarantee 5 in docs/guarantees.md).

Only requests with a `request_id` are cached. A reply is kept for `RETAIN_MS` of cluster time. A
request that is waiting for a lock is kept for as long as it waits.

The Python clients number their requests (see nodekit's `sessions.py`). The key of such a request is
its session ID, so each reply replaces the previous one of its session.

Without sessions, 1,000 requests per second keep 150 MB of replies. A session does not belong to a
client ID, because a client derives new IDs for competing callers. Its random ID appears in no
listing. Sessions need no registration, which would cost each short-lived client another commit.
"""

from array import array
from collections import deque
from collections.abc import Iterable

import msgspec

from lock_manager.core.locks.replies import Reply
from lock_manager.vendor.nodekit.sessions import SESSION_PREFIX, SessionTable, parse_key

RETAIN_MS = 600_000
# Each entry takes about 250 bytes. When the cache is full, new request IDs are rejected, because
# evicting an entry early could let a retry take effect twice.
MAX_CACHED_REPLIES = 4_000_000
MAX_SESSIONS = 2_000_000  # A separate limit, so that other request IDs cannot crowd sessions out.
BLOCK_SIZE = 500


class CachedReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of one request: either its reply, or its ticket while it waits for a lock."""

    fingerprint: bytes  # A hash of the request, used to detect a reused request ID.
    ticket: int = 0  # Identifies the wait in the state machine. 0 once the request has a reply.
    reply: Reply | None = None


def request_key(client_id: str, request_id: str) -> str:
    """Return the cache key of a request, or an empty string if it has no ID.

    A single string takes half the memory of a tuple. The length prefix keeps the boundary between
    the two IDs unambiguous, and distinguishes the key from a session ID.
    """
    return f"{len(client_id)}:{client_id}{request_id}" if request_id else ""


type CacheRow = tuple[
    int, str, CachedReply
]  # In a snapshot: the expiry time, the key and the entry.
type EncodedRow = tuple[int, str, msgspec.Raw]  # The same, with an encoded entry.

_decode = msgspec.msgpack.Decoder(CachedReply).decode


class ReplyBlock(msgspec.Struct, eq=False):
    """Up to `BLOCK_SIZE` consecutive replies. Rows are only ever appended."""

    expiry_times_ms: array[int] = msgspec.field(default_factory=lambda: array("q"))
    keys: list[str] = []
    entries: list[bytes] = []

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

    __slots__ = ("_blocks", "_by_key", "_evicted_count", "sessions")

    def __init__(self) -> None:
        self._by_key: dict[str, bytes] = {}  # Each value is an encoded `CachedReply`.
        self._blocks: deque[ReplyBlock] = deque()  # The replies in order of expiry. None is empty.
        self._evicted_count = 0  # The rows at the start of the first block that have been evicted.
        self.sessions = SessionTable(RETAIN_MS)  # Each response is an encoded `CachedReply`.

    def __len__(self) -> int:
        return len(self._by_key) + len(self.sessions)

    @property
    def is_full(self) -> bool:
        """Whether new request IDs without a session must be rejected."""
        return len(self._by_key) >= MAX_CACHED_REPLIES

    @property
    def has_max_sessions(self) -> bool:
        """Whether new sessions must be rejected."""
        return len(self.sessions) >= MAX_SESSIONS

    def get(self, key: str) -> CachedReply | None:
        """Return the entry for a request key, or `None`."""
        entry = self._encoded_entry(key)
        return _decode(entry) if entry else None

    def _encoded_entry(self, key: str) -> bytes:
        row = self.sessions.get(key)
        return self._by_key.get(key, b"") if row is None else row.response

    def get_without_session(self, client_id: str, request_id: str) -> CachedReply | None:
        """Return the entry that is stored under a request's own ID, or `None`."""
        entry = self._by_key.get(request_key(client_id, request_id)) if self._by_key else None
        return None if entry is None else _decode(entry)

    def add_waiting(self, key: str, fingerprint: bytes, ticket: int, now_ms: int) -> None:
        """Record a request that is waiting on `ticket`."""
        entry = msgspec.msgpack.encode(CachedReply(fingerprint, ticket))
        if key.startswith(SESSION_PREFIX):
            self.sessions.record(key, entry, now_ms, is_waiting=True)
        else:
            self._by_key[key] = entry

    def add_reply(self, key: str, fingerprint: bytes, reply: Reply, now_ms: int) -> None:
        """Record the reply to a request."""
        cached = CachedReply(fingerprint, 0, reply)
        if key.startswith(SESSION_PREFIX):
            self.sessions.record(key, msgspec.msgpack.encode(cached), now_ms)
        else:
            self._append(now_ms + RETAIN_MS, key, cached)

    def _append(self, expires_ms: int, key: str, cached: CachedReply) -> None:
        if not self._blocks or len(self._blocks[-1].keys) == BLOCK_SIZE:
            self._blocks.append(ReplyBlock())
        block = self._blocks[-1]
        entry = self._by_key[key] = msgspec.msgpack.encode(cached)
        block.expiry_times_ms.append(expires_ms)
        block.keys.append(key)
        block.entries.append(entry)

    def resolve(self, key: str, reply: Reply, now_ms: int) -> None:
        """Record the reply to a request that was waiting."""
        self.add_reply(key, _decode(self._encoded_entry(key)).fingerprint, reply, now_ms)

    def replace_reply(self, client_id: str, request_id: str, reply: Reply, now_ms: int) -> None:
        """Replace the reply to a cached request, and keep it for another `RETAIN_MS`."""
        key, numbered = request_key(client_id, request_id), parse_key(request_id)
        self.resolve(numbered[0] if numbered and key not in self._by_key else key, reply, now_ms)

    def discard(self, key: str, now_ms: int) -> None:
        """Remove a canceled waiting request, so that a retry is treated as a new request."""
        if key.startswith(SESSION_PREFIX):
            self.sessions.record(key, b"", now_ms)  # The session must still reject lower numbers.
        else:
            del self._by_key[key]

    def evict_expired(self, now_ms: int, limit: int) -> None:
        """Evict up to `limit` expired replies, and as many expired sessions.

        The limit bounds the work per batch, since many replies may expire during an idle period.
        """
        self.sessions.evict_expired(now_ms, limit)
        blocks = self._blocks
        while limit and blocks and blocks[0].expiry_times_ms[self._evicted_count] <= now_ms:
            key = blocks[0].keys[self._evicted_count]
            if self._by_key[key] == blocks[0].entries[self._evicted_count]:  # See `replace_reply`.
                del self._by_key[key]
            self._evicted_count += 1
            limit -= 1
            if self._evicted_count == len(blocks[0].keys):
                blocks.popleft()
                self._evicted_count = 0

    def waiting_rows(self, keys: Iterable[str]) -> list[EncodedRow]:
        """Return snapshot rows for waiting requests without a session. Their expiry time is 0."""
        return [(0, key, msgspec.Raw(self._by_key[key])) for key in keys if key in self._by_key]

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
                self._by_key[key] = msgspec.msgpack.encode(cached)
            else:
                self._append(expires_ms, key, cached)
