"""Reads of values, key listings, version histories and past changes."""

from __future__ import annotations

import asyncio
import time

from secure_store.api.service import (
    Listing,
    VersionInfo,
)
from secure_store.api.watch import event_id, parse_event_id
from secure_store.core import plan
from secure_store.core.changes import (
    Change,
)
from secure_store.core.pair import PairState
from secure_store.core.records import Position
from secure_store.core.tokens import Principal
from secure_store.node.authorizer import Authorizer
from secure_store.node.cursor import decrypt_cursor, encrypt_cursor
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
        self._view = view
        self._clock = clock
        self._authorizer = authorizer

    def read(self, key: str, version: int | None) -> tuple[int, bytes] | None:
        """Return a key's version and JSON text, or None. `version` defaults to the current one."""
        if version is None:
            return self._view.current(key, self._clock.now_ms())
        state = self._view.state(key)
        metadata = state.find(version) if state is not None else None
        if metadata is None or not metadata.is_readable(self._clock.now_ms()):
            return None
        text = self._view.value(key, version)
        return None if text is None else (version, text)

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
        has_undecided = self._view.has_undecided_under if prefix else self._view.has_undecided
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
        now_ms = self._clock.now_ms()
        for scanned, (key, state) in enumerate(self._view.scan(prefix, after), 1):
            is_listable = deleted or state.newest.is_readable(now_ms)
            if is_listable and self._authorizer.allows(principal, "list", key):
                if len(keys) == limit:
                    return Listing(tuple(keys), keys[-1])
                keys.append(key)
            elif scanned >= MAX_SCANNED_KEYS:  # End the page after many deleted or hidden keys.
                return Listing(tuple(keys), encrypt_cursor(self._view.token_key or b"", key))
        return Listing(tuple(keys), None)

    def cursor_key(self, after: str) -> str | None:
        """Return the key in an encrypted cursor, or None if `after` is not one."""
        return decrypt_cursor(self._view.token_key or b"", after)

    def history(self, key: str) -> tuple[VersionInfo, ...] | None:
        """Return the retained versions of a key, or None if it was never written."""
        state = self._view.state(key)
        if state is None or not state.newest.number:  # Version 0 only carries settings.
            return None
        now_ms, to_unix_ms = self._clock.now_ms(), self._clock.to_unix_ms
        return tuple(
            VersionInfo(
                version.number,
                to_unix_ms(version.created_ms),
                to_unix_ms(version.expires_ms) or None,
                to_unix_ms(version.deleted_ms) or None,
                version.destroyed,
                version.is_readable(now_ms),
            )
            for version in state.versions
        )

    def watch_position(self) -> bytes:
        """Return an `id:` event with the current position, so that a new watch can resume."""
        position = self._view.position(self._state.visible_seq)
        return b"" if position is None else b"id: %s\n\n" % event_id(position)

    def changes_after(self, last_id: str) -> list[tuple[tuple[Change, ...], Position]] | None:
        """Return the records decided after an event ID, or None if they cannot be replayed."""
        parsed = parse_event_id(last_id)
        if parsed is None:
            return None
        return self._view.decided_after(*parsed, self._state.visible_seq)
