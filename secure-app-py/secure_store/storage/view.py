"""The in-memory view of the store that serves reads and write planning.

The view has three layers:

* The *state tables* contain the decided records that have been applied.
* The *visible* overlay adds records that are decided but not applied yet. Reads see it.
* The *head* overlay adds all appended records, decided or not. Only planning sees it.

A record is *decided* when it is durable on enough nodes to be acknowledged. An overlay entry is
dropped when the tables have caught up with it.
"""

import heapq
from collections import OrderedDict, deque
from collections.abc import Iterator
from itertools import takewhile

from secure_store.core.access.policy import PolicySet, Rule
from secure_store.core.internal_keys import FIRST_VALID_KEY
from secure_store.core.keyspace import kv
from secure_store.core.keyspace.changes import (
    AuditInfo,
    CacheResponse,
    Change,
    Genesis,
    PutPolicy,
    PutValue,
    TokenChange,
    decode_changes,
)
from secure_store.core.keyspace.idempotency import MAX_CACHED_RESPONSES
from secure_store.core.keyspace.kv import KeyState
from secure_store.core.keyspace.plan import CachedResponse
from secure_store.core.replication.records import Position
from secure_store.storage.database.database import Database
from secure_store.storage.legacy.response_expiry import find_legacy_expiry_ms

CACHE_BYTES = 64 << 20
MAX_REPLAY_RECORDS = 1024
MAX_REPLAY_BYTES = 4 << 20
_ENTRY_BYTES = 300  # Estimated overhead of a cache entry, excluding the key and value.
_FIRST_PAGE_ROWS, _MAX_PAGE_ROWS = 8, 256
_INVISIBLE_CHANGES = (CacheResponse, AuditInfo)  # These do not affect reads.


class _Overlay:
    """Key states that are newer than the tables.

    `states` maps a key to its state (None if destroyed) and the sequence number of the record that
    produced that state.
    """

    def __init__(self) -> None:
        self.states: dict[str, tuple[KeyState | None, int]] = {}
        self._order: deque[tuple[int, str]] = deque()

    def put(self, key: str, state: KeyState | None, seq: int) -> None:
        self.states[key] = (state, seq)
        self._order.append((seq, key))

    def drop_applied(self, applied_seq: int) -> None:
        while self._order and self._order[0][0] <= applied_seq:
            seq, key = self._order.popleft()
            if key in self.states and self.states[key][1] == seq:
                del self.states[key]


class StoreView:
    """The layered view of the store, with an LRU cache of values. Use it only on the event loop."""

    def __init__(self, database: Database, base_roles: dict[str, tuple[Rule, ...]] | None) -> None:
        self._database = database
        self._base_roles = base_roles
        self.reset()

    def reset(self) -> None:
        """Rebuild the view from the tables, at startup or after a snapshot."""
        index = self._database.row_index
        self._replacements = 0 if index is None else index.replacements
        self._head = _Overlay()
        self._visible = _Overlay()
        # Decided values that are not in the tables yet: (key, version) -> (JSON text, record seq).
        self._values: dict[tuple[str, int], tuple[bytes, int]] = {}
        self._values_order: deque[tuple[int, tuple[str, int]]] = deque()
        self._responses: dict[bytes, CacheResponse] = {}
        self._responses_order: deque[tuple[int, CacheResponse]] = deque()
        # All legacy responses (see `idempotency.py`) in any layer have expired by this time, which
        # is 0 if there are none. A response can enter the tables only through `append` or through
        # a snapshot. The time may be too late, which only causes needless lookups.
        self.legacy_responses_until_ms = find_legacy_expiry_ms(self._database)
        self._cache: OrderedDict[str, tuple[KeyState | None, bytes | None]] = OrderedDict()
        self._cache_bytes = 0
        self.tokens = self._database.load_tokens()
        self.head_tokens = self._database.load_tokens()
        self.policies, self.head_policies = PolicySet(), PolicySet()
        for policies in (self.policies, self.head_policies):
            policies.set_base_roles(self._base_roles or {})
            for policy in self._database.load_policies():
                policy.apply_to(policies)
        self.token_key = self._database.token_key()

    def set_base_roles(self, base_roles: dict[str, tuple[Rule, ...]] | None) -> None:
        """Replace the roles from the policies file."""
        self._base_roles = base_roles
        for policies in (self.policies, self.head_policies):
            policies.set_base_roles(base_roles or {})

    # The head view, for planning

    def head_state(self, key: str) -> KeyState | None:
        """Return a key's state after all appended records."""
        entry = self._head.states.get(key)
        return entry[0] if entry is not None else self.state(key)

    def due(self, now_ms: int, limit: int) -> list[tuple[str, int]]:
        """Return (key, version) of the expired values of up to `limit` keys, oldest first."""
        expired: list[tuple[str, int]] = []
        for key in self._database.due(now_ms, limit):
            try:
                state = self.head_state(key)
            except kv.CorruptDataError:
                continue  # The key's versions are unknown. A read of the key reports the error.
            if state is not None:
                expired += [(key, v.number) for v in state.versions if v.is_due(now_ms)]
        return expired

    def head_cached_response(self, scope_hash: bytes) -> CachedResponse | None:
        """Return the cached response for an idempotency scope, decided or not."""
        return self._responses.get(scope_hash) or self._database.cached_response(scope_hash)

    def has_room_for_response(self, scope_hash: bytes, now_ms: int) -> bool:
        """Return whether the limit on cached responses allows storing one under this hash."""
        index = self._database.row_index
        stored_count = 0 if index is None else index.response_count
        return (
            stored_count + len(self._responses) < MAX_CACHED_RESPONSES
            or self.head_cached_response(scope_hash) is not None
            or self._database.has_expired_responses(now_ms)  # Only a write removes them.
        )

    def append(self, changes: tuple[Change, ...], seq: int) -> None:
        """Apply an appended record to the head overlay."""
        for change in changes:
            if type(change) is AuditInfo:
                continue
            if type(change) is CacheResponse:
                self._responses[change.scope_hash] = change
                self._responses_order.append((seq, change))
                if not (change.action or change.number):
                    self.legacy_responses_until_ms = max(
                        self.legacy_responses_until_ms, change.expires_ms
                    )
            elif isinstance(change, kv.KeyChange):
                self._head.put(change.key, kv.apply(self.head_state(change.key), change), seq)
            elif isinstance(change, TokenChange):
                self.head_tokens.apply(change)
            elif isinstance(change, PutPolicy):
                change.apply_to(self.head_policies)

    def has_undecided(self, key: str, visible_seq: int) -> bool:
        """Return whether an undecided record changes this key."""
        entry = self._head.states.get(key)
        return entry is not None and entry[1] > visible_seq

    def has_undecided_under(self, prefix: str, visible_seq: int) -> bool:
        """Return whether an undecided record changes any key with this prefix."""
        states = self._head.states.items()
        return any(seq > visible_seq and key.startswith(prefix) for key, (_, seq) in states)

    def position(self, seq: int) -> Position | None:
        """Return the position of record `seq`, or None if it was trimmed."""
        return self._database.position(seq)

    def decided_after(
        self, seq: int, hash_digits: str, visible_seq: int
    ) -> list[tuple[tuple[Change, ...], Position]] | None:
        """Return the decided records after record `seq`, so that a watch can resume.

        `hash_digits` is the hex prefix of that record's hash. The result is None if the record is
        not in this history, or if the later records were trimmed or exceed the replay limits.
        The record need not be visible yet, because this node may lag or may have just restarted.
        """
        position = self._database.position(seq)
        if position is None or position.hash.hex()[:16] != hash_digits:
            return None
        records = self._database.read_log(seq, MAX_REPLAY_RECORDS, MAX_REPLAY_BYTES)
        if records is None or (records and records[-1].seq < visible_seq):
            return None
        return [(decode_changes(r.payload), r.position) for r in records if r.seq <= visible_seq]

    # The visible view, for reads

    def make_visible(self, changes: tuple[Change, ...], seq: int) -> None:
        """Apply a decided record to the visible overlay."""
        for change in changes:
            if type(change) in _INVISIBLE_CHANGES:
                continue
            if isinstance(change, kv.KeyChange):
                self._make_key_visible(change, seq)
            elif isinstance(change, TokenChange):
                self.tokens.apply(change)
            elif isinstance(change, PutPolicy):
                change.apply_to(self.policies)
            elif isinstance(change, Genesis):
                self.token_key = change.token_key

    def _make_key_visible(self, change: kv.KeyChange, seq: int) -> None:
        key = change.key
        head_entry = self._head.states.get(key)
        if head_entry is not None and head_entry[1] == seq:
            state = head_entry[0]  # This is the newest record for the key.
        else:
            state = kv.apply(self.state(key), change)
        self._visible.put(key, state, seq)
        if key in self._cache:
            self._drop_cached(key)
        if isinstance(change, PutValue):
            value_id = (key, change.version)
            self._values[value_id] = (change.value, seq)
            self._values_order.append((seq, value_id))

    def on_applied(self, seq: int) -> None:
        """Drop overlay entries up to record `seq`, which the tables now contain."""
        self._head.drop_applied(seq)
        self._visible.drop_applied(seq)
        while self._values_order and self._values_order[0][0] <= seq:
            value_seq, value_id = self._values_order.popleft()
            if value_id in self._values and self._values[value_id][1] == value_seq:
                del self._values[value_id]
        while self._responses_order and self._responses_order[0][0] <= seq:
            _, response = self._responses_order.popleft()
            # The session's next response may have replaced this one, and is not in the tables yet.
            if self._responses.get(response.scope_hash) is response:
                del self._responses[response.scope_hash]

    def state(self, key: str) -> KeyState | None:
        """Return a key's decided state. Raise `CorruptDataError` if its row is corrupt."""
        entry = self._visible.states.get(key)
        if entry is not None:
            return entry[0]
        cached = self._cache.get(key)
        return cached[0] if cached is not None else self._database.key_state(key)

    def value(self, key: str, version: int) -> bytes | None:
        """Return the JSON text of a decided version, or None if it does not exist.

        The version may be deleted or expired, so never send the result to a client.

        Raises:
            CorruptDataError: The value's row is corrupt, outdated or missing.
        """
        entry = self._values.get((key, version))
        if entry is not None:
            return entry[0]
        text = self._database.value(key, version)
        if text is None and (state := self.state(key)) is not None:
            metadata = state.find(version)
            if metadata is not None and not metadata.destroyed and not self._awaits_reset():
                # The installation of a snapshot may have finished since the first attempt.
                text = self._database.value(key, version)
                if text is None:
                    raise kv.CorruptDataError(f"version {version} of the key {key!r} is missing")
        return text

    def _awaits_reset(self) -> bool:
        """Return whether a snapshot may have replaced the tables under the overlays."""
        if not self._database.applied().seq:
            return True  # Any rows belong to a first snapshot that is being installed.
        index = self._database.row_index
        return index is not None and (
            index.is_replacing or index.replacements != self._replacements
        )

    def read(self, key: str, number: int | None, now_ms: int) -> tuple[int, bytes] | None:
        """Return the number and JSON text of a readable version, or None. This is the hot path."""
        state = self.state(key)
        version = kv.find_readable(state, number, now_ms)
        if state is None or version is None:
            return None
        is_cacheable = version is state.newest and key not in self._visible.states
        if is_cacheable and (cached := self._cache.get(key)) is not None:
            self._cache.move_to_end(key)
            text = cached[1]
        else:
            text = self.value(key, version.number)
            if is_cacheable and text is not None:
                self._add_to_cache(key, state, text)
        return None if text is None else (version.number, text)

    def _add_to_cache(self, key: str, state: KeyState, text: bytes) -> None:
        self._cache[key] = (state, text)
        self._cache_bytes += len(key) + len(text) + _ENTRY_BYTES
        while self._cache_bytes > CACHE_BYTES:
            self._drop_cached(next(iter(self._cache)))

    def _drop_cached(self, key: str) -> None:
        _, text = self._cache.pop(key)
        self._cache_bytes -= len(key) + len(text or b"") + _ENTRY_BYTES

    def scan(self, prefix: str, after: str) -> Iterator[tuple[str, KeyState]]:
        """Iterate over the keys with this prefix after `after`, including deleted ones.

        An empty prefix skips the store's internal keys.
        """
        start = max(prefix or FIRST_VALID_KEY, after + "\0" if after else prefix)
        overlay = self._visible.states
        visible = [
            (key, state)
            for key in sorted(k for k in overlay if k >= start and k.startswith(prefix))
            if (state := overlay[key][0]) is not None
        ]
        stored = takewhile(lambda row: row[0].startswith(prefix), self._stored_from(start))
        return heapq.merge(visible, (row for row in stored if row[0] not in overlay))

    def _stored_from(self, start: str) -> Iterator[tuple[str, KeyState]]:
        """Iterate over the stored keys. Pages start small, because many callers need few keys."""
        rows = _FIRST_PAGE_ROWS
        while page := self._database.keys_from(start, rows):
            yield from page
            start, rows = page[-1][0] + "\0", min(2 * rows, _MAX_PAGE_ROWS)
