"""Reads of values, key listings, version histories and past changes."""

import asyncio
import time

import msgspec

from secure_store.core.access.tokens import Principal
from secure_store.core.keyspace import kv, plan
from secure_store.core.keyspace.changes import (
    Change,
)
from secure_store.core.replication.pair import PairState
from secure_store.core.replication.records import Position
from secure_store.node.authorizer import Authorizer
from secure_store.node.cursor import decrypt_cursor, encrypt_cursor
from secure_store.node.results import (
    Listing,
    VersionInfo,
)
from secure_store.storage.view import StoreView
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock

UNCONFIRMED_READ_TIMEOUT_S = 1.0
MAX_SCANNED_KEYS = 2_000


class KeyReader:
    """The reader of decided data. Only `list_keys` checks permissions."""

    def __init__(
        self, state: PairState, view: StoreView, clock: ClusterClock, authorizer: Authorizer
    ) -> None:
        self._state = state
        self.view = view
        self.clock = clock
        self._authorizer = authorizer

    def read(self, key: str, version: int | None) -> tuple[int, bytes] | None:
        """Return a key's version and JSON text, or None. `version` defaults to the current one."""
        return self.view.read(key, version, self.clock.now_ms())

    def read_entry[T](self, key: str, entry_type: type[T]) -> tuple[T, int] | None:
        """Return the decoded value of an internal key and its version, or None."""
        if (stored := self.read(key, None)) is None:
            return None
        return msgspec.json.decode(stored[1], type=entry_type), stored[0]

    def entry_names(self, prefix: str) -> list[str]:
        """Return the internal keys that start with a prefix, sorted and without that prefix."""
        return [key.removeprefix(prefix) for key, _ in self.view.scan(prefix, "")]

    def is_readable(self, key: str, version: int, text: bytes, *, at_head: bool = False) -> bool:
        """Return whether `read` still returns a value that was read earlier or is in the log.

        The text is compared, because a key that is destroyed and created again reuses its version
        numbers. If `at_head` is true, no undecided record may have changed the version either.
        """
        view, now_ms = self.view, self.clock.now_ms()
        if at_head:
            head_version = kv.find_readable(view.head_state(key), version, now_ms)
            if head_version != kv.find_readable(view.state(key), version, now_ms):
                return False
        return view.read(key, version, now_ms) == (version, text)

    def is_unconfirmed(self, key: str) -> bool:
        """Return whether a write to this key from before a restart is still undecided."""
        state = self._state
        return state.has_unconfirmed_tail() and self.view.has_undecided(key, state.visible_seq)

    def has_unconfirmed_writes(self) -> bool:
        """Return whether writes from before a restart are still undecided."""
        return self._state.has_unconfirmed_tail()

    async def wait_until_decided(self, key: str, *, prefix: bool = False) -> None:
        """Wait until writes to this key or prefix from before a restart are decided.

        Raises:
            OutcomeUnknownError: They are still undecided after one second.
        """
        state = self._state
        if not state.has_unconfirmed_tail():
            return
        has_undecided = self.view.has_undecided_under if prefix else self.view.has_undecided
        deadline = time.monotonic() + UNCONFIRMED_READ_TIMEOUT_S
        while state.has_unconfirmed_tail() and has_undecided(key, state.visible_seq):
            if time.monotonic() >= deadline:
                raise plan.OutcomeUnknownError("The last write to this key is not decided yet")
            await asyncio.sleep(0.01)

    def list_keys(
        self, principal: Principal, prefix: str, after: str, limit: int, *, deleted: bool = False
    ) -> Listing:
        """Return a page of the keys that the principal may list.

        Keys without a readable value are included only if `deleted` is true. The `next` cursor
        never reveals a key that is not on the page.
        """
        keys: list[str] = []
        now_ms = self.clock.now_ms()
        for scanned, (key, state) in enumerate(self.view.scan(prefix, after), 1):
            is_listable = deleted or kv.find_readable(state, None, now_ms) is not None
            if is_listable and self._authorizer.allows(principal, "list", key):
                if len(keys) == limit:
                    return Listing(tuple(keys), keys[-1])
                keys.append(key)
            elif scanned >= MAX_SCANNED_KEYS:  # End the page after many deleted or hidden keys.
                return Listing(tuple(keys), encrypt_cursor(self.view.token_key or b"", key))
        return Listing(tuple(keys), None)

    def cursor_key(self, after: str) -> str | None:
        """Return the key in an encrypted cursor, or None if `after` is not one."""
        return decrypt_cursor(self.view.token_key or b"", after)

    def expired_versions(self, limit: int) -> list[tuple[str, int]]:
        """Return (key, version) of the values of up to `limit` keys that await their removal."""
        return self.view.due(self.clock.now_ms(), limit)

    def history(self, key: str) -> tuple[VersionInfo, ...] | None:
        """Return the retained versions of a key, or None if it was never written."""
        state = self.view.state(key)
        if state is None or not state.newest.number:  # Version 0 only carries settings.
            return None
        now_ms, to_unix_ms = self.clock.now_ms(), self.clock.to_unix_ms
        return tuple(
            VersionInfo(
                version.number,
                to_unix_ms(version.created_ms),
                to_unix_ms(version.expires_ms) or None,
                to_unix_ms(version.deleted_ms) or None,
                version.destroyed,
                kv.find_readable(state, version.number, now_ms) is not None,
            )
            for version in state.versions
        )

    def position(self) -> Position | None:
        """Return the position of the last decided record, or None if it is not known."""
        return self.view.position(self._state.visible_seq)

    def records_after(
        self, seq: int, hash_digits: str
    ) -> list[tuple[tuple[Change, ...], Position]] | None:
        """Return the records decided after a record, or None if they cannot be replayed.

        A value in them may be sent to a client only if it passes `is_readable`.
        """
        return self.view.decided_after(seq, hash_digits, self._state.visible_seq)
