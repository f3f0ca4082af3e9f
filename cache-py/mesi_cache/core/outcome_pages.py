"""The transfer of recorded outcomes to another member, in pages of limited size.

Both a membership change and the copy of keys to a learner start with this transfer. The sender
takes a snapshot of its rows, because its tables change between two requests. Outcomes that are
recorded later either do not concern the receiver, or reach it with their writes.
"""

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from mesi_cache.core.records import Outcome

PAGE_BYTES = 1 << 20  # A page ends at this size, because links drop oversized messages.

# Rows of (member, floor, operation ID, outcome).
type AppliedRows = tuple[tuple[str, int, int, Outcome | None], ...]
# Rows of (idempotency key, fingerprint, expiry time, outcome).
type IdempotencyRows = tuple[tuple[str, str, int, Outcome], ...]
type OutcomeRows = tuple[AppliedRows, IdempotencyRows]


class OutcomeCursor(msgspec.Struct, frozen=True, array_like=True):
    """A position in a sender's snapshot."""

    epoch: int  # The sender's epoch. In any other epoch, the transfer starts again.
    offset: int  # The number of rows that the receiver has, counted over both tables.


FIRST_CURSOR = OutcomeCursor(0, 0)


class OutcomePage(NamedTuple):
    """The rows that follow the cursor `after`. `next_cursor` is None for the last page."""

    applied: AppliedRows
    idempotency_rows: IdempotencyRows
    after: OutcomeCursor
    next_cursor: OutcomeCursor | None


class OutcomeTransfers:
    """One member's transfers in both directions, within one member list or view."""

    def __init__(self) -> None:
        # Receiver -> this member's epoch and its snapshot. A snapshot is never replaced within an
        # epoch, because a delayed page with a cursor into it may still arrive.
        self._snapshots: dict[str, tuple[int, OutcomeRows]] = {}
        self._cursors: dict[str, OutcomeCursor] = {}  # Sender -> the cursor of its next page.

    def read_page(
        self,
        receiver: str,
        after: OutcomeCursor,
        epoch: int,
        export: Callable[[], OutcomeRows],
    ) -> OutcomePage:
        """Return the page that `receiver` has requested. `export` returns the current rows."""
        snapshot = self._snapshots.get(receiver)
        if snapshot is None or snapshot[0] != epoch:
            snapshot = epoch, export()
        applied, idempotency_rows = snapshot[1]
        start = end = after.offset if after.epoch == epoch else 0
        split, total, size = len(applied), len(applied) + len(idempotency_rows), 0
        while end < total and size < PAGE_BYTES:
            row = applied[end] if end < split else idempotency_rows[end - split]
            end, size = end + 1, size + len(msgspec.msgpack.encode(row))
        if end < total:
            self._snapshots[receiver] = snapshot
        return OutcomePage(
            applied[start:end],
            idempotency_rows[max(0, start - split) : max(0, end - split)],
            after,
            OutcomeCursor(epoch, end) if end < total else None,
        )

    def cursor(self, sender: str) -> OutcomeCursor:
        """Return the cursor with which to request the next page from `sender`."""
        return self._cursors.get(sender, FIRST_CURSOR)

    def accept_page(
        self, sender: str, after: OutcomeCursor, next_cursor: OutcomeCursor | None
    ) -> bool:
        """Advance the cursor of `sender`. Return False if the page is not the next one."""
        if after != self.cursor(sender):
            return False
        if next_cursor is not None:
            self._cursors[sender] = next_cursor
        return True
