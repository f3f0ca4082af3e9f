"""Operations on all recorded outcomes of a member, for moving them along with their keys.

`applied.py` holds the outcomes by operation ID, and `idempotency.py` holds them by idempotency key.
An outcome without a key was recorded while keys had no backups. It is valid on any member, so it is
always copied and never discarded.
"""

from collections.abc import Callable, Iterable

from mesi_cache.core.directory.applied import AppliedOperations
from mesi_cache.core.directory.idempotency import IdempotencyRow, IdempotencyTable
from mesi_cache.core.records import IdempotencyKey, LogEntry, Outcome
from mesi_cache.core.step import Step

# Member, lowest operation ID that it still waits for, operation ID, outcome.
type AppliedRow = tuple[str, int, int, Outcome | None]
type KeyFilter = Callable[[str], bool]


def outcome_filter(key_filter: KeyFilter) -> Callable[[Outcome], bool]:
    """Return a filter that selects the outcomes of the keys that `key_filter` selects."""
    return lambda outcome: not outcome.key or key_filter(outcome.key)


class RecordedOutcomes:
    """Both tables of outcomes."""

    def __init__(self, applied: AppliedOperations, idempotency: IdempotencyTable) -> None:
        self._applied = applied
        self._idempotency = idempotency

    def export(
        self, should_include: KeyFilter
    ) -> tuple[tuple[AppliedRow, ...], tuple[IdempotencyRow, ...]]:
        """Return the rows of both tables for the selected keys."""
        is_selected = outcome_filter(should_include)
        return (
            tuple(row for row in self._applied.rows() if row[3] is None or is_selected(row[3])),
            tuple(row for row in self._idempotency.rows() if is_selected(row[3])),
        )

    def restore(
        self, applied: Iterable[AppliedRow], idempotency_rows: Iterable[IdempotencyRow]
    ) -> list[LogEntry]:
        """Add another member's rows, and return log entries that make them durable.

        These entries change no record, so their key is empty.
        """
        entries: list[LogEntry] = []
        for member, floor, operation_id, outcome in applied:
            self._applied.restore(member, floor, operation_id, outcome)
            entries.append(LogEntry("", None, member, operation_id, floor, outcome))
        for name, fingerprint, until_ms, outcome in idempotency_rows:
            if not self._idempotency.restore(name, fingerprint, until_ms, outcome):
                continue
            entries.append(
                LogEntry(
                    "",
                    None,
                    outcome=outcome,
                    idempotency_key=IdempotencyKey(name, fingerprint),
                    idempotency_expires_ms=until_ms,
                )
            )
        return entries

    def record(self, step: Step, entries: Iterable[LogEntry]) -> None:
        """Record the outcomes of writes that another home has applied."""
        for entry in entries:
            if entry.outcome is None:
                continue
            self._applied.restore(entry.source, entry.floor, entry.operation_id, entry.outcome)
            if entry.idempotency_key is not None:
                self._idempotency.add(
                    entry.idempotency_key, step.now_ms, step.cluster_ms, entry.outcome
                )

    def retain(self, should_keep: KeyFilter) -> None:
        """Discard the outcomes of other keys. They may describe unconfirmed writes."""
        is_selected = outcome_filter(should_keep)
        self._applied.retain(is_selected)
        self._idempotency.retain(is_selected)

    def clear(self) -> None:
        """Discard all outcomes, because the records that they describe are gone."""
        self._applied.retain(lambda _: False)
        self._idempotency.retain(lambda _: False)
