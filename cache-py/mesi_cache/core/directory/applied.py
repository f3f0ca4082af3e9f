"""Outcomes of applied operations, used to deduplicate retries between nodes.

This follows RIFL (Lee et al., SOSP 2015). Every message with an operation ID also carries a
*floor*: the sender is no longer waiting for any operation below it. Outcomes below the floor are
discarded, so memory use is bounded by the operations in flight, without relying on a clock.
"""

from collections.abc import Callable, Iterator

from mesi_cache.core.records import Outcome


class AppliedOperations:
    """Each member's floor, and the outcomes of its operations at or above that floor."""

    def __init__(self) -> None:
        self._floors: dict[str, int] = {}  # By member. A floor starts at 0 and never decreases.
        # By member and operation ID. Outcomes below the floor remain until the next sweep.
        self._outcomes: dict[str, dict[int, Outcome]] = {}
        self._size_after_sweep: dict[str, int] = {}  # The number of outcomes that it left.

    def outcome(self, source: str, operation_id: int) -> Outcome | None:
        """Return the outcome of an operation, or None if none is recorded."""
        outcomes = self._outcomes.get(source)
        return outcomes.get(operation_id) if outcomes else None

    def is_below_floor(self, source: str, operation_id: int) -> bool:
        """Return whether the operation's outcome may already have been discarded.

        Such an operation must not be applied, because it may be a duplicate. Its sender is no
        longer waiting for it.
        """
        return operation_id < self._floors.get(source, 0)

    def raise_floor(self, source: str, floor: int) -> None:
        """Raise the floor of `source` to `floor`, if that is higher."""
        if floor > self._floors.get(source, 0):
            self._floors[source] = floor

    def add(self, source: str, operation_id: int, outcome: Outcome) -> None:
        """Record the outcome of an operation."""
        outcomes = self._outcomes.setdefault(source, {})
        outcomes[operation_id] = outcome
        # A sweep takes linear time. Sweeping only when the size has doubled makes it amortized
        # O(1).
        if len(outcomes) > 2 * self._size_after_sweep.get(source, 0) + 64:
            floor = self._floors.get(source, 0)
            retained = {id: outcome for id, outcome in outcomes.items() if id >= floor}
            self._outcomes[source] = retained
            self._size_after_sweep[source] = len(retained)

    def rows(self) -> Iterator[tuple[str, int, int, Outcome | None]]:
        """Yield the state to persist, as (member, floor, operation ID, outcome) rows.

        A row with operation ID 0 and no outcome carries only the member's floor.
        """
        for source, floor in self._floors.items():
            yield source, floor, 0, None
        for source, outcomes in self._outcomes.items():
            floor = self._floors.get(source, 0)
            for operation_id, outcome in outcomes.items():
                if operation_id >= floor:
                    yield source, floor, operation_id, outcome

    def restore(self, source: str, floor: int, operation_id: int, outcome: Outcome | None) -> None:
        """Restore one row that was produced by `rows` or read from the write log."""
        self.raise_floor(source, floor)
        if outcome is not None:
            self.add(source, operation_id, outcome)

    def retain(self, should_keep: Callable[[Outcome], bool]) -> None:
        """Discard the outcomes for which `should_keep` returns False."""
        for source, outcomes in self._outcomes.items():
            self._outcomes[source] = {
                id: outcome for id, outcome in outcomes.items() if should_keep(outcome)
            }
