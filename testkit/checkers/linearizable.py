"""A linearizability checker.

A history is linearizable if its operations can be put in an order that respects real time and that
a sequential model allows. The checker uses the search of Wing & Gong (1993) with the memoization of
Lowe (2017): it never visits the same pair of linearized operations and model state twice. Keys are
checked independently, because linearizability is a local property (Herlihy & Wing, 1990).

An operation with an unknown outcome may take effect at any time after its invocation, or never. A
failed operation had no effect and is ignored.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from testkit.checkers.models import ILLEGAL, Lock, Model, Register, VersionedRegister, freeze
from testkit.checkers.verdict import Verdict
from testkit.history import History, Operation

__all__ = ["Lock", "Register", "VersionedRegister", "check"]

MAX_CONFIGURATIONS: Final = 2_000_000
MAX_REPORTED_OPERATIONS: Final = 25

# The two kinds of entry in the search list. At equal times, a call sorts before a return.
_CALL: Final = 0
_RETURN: Final = 1


def check(
    history: History | Iterable[Operation],
    model: Model,
    *,
    key_of: Callable[[Operation], str] = lambda operation: operation.key,
    max_configurations: int = MAX_CONFIGURATIONS,
) -> Verdict:
    """Check that the operations on every key are linearizable.

    For the first key that is not, the verdict contains a minimized counterexample.

    A *configuration* is a set of linearized operations together with the resulting model state. If
    the search visits more than `max_configurations` of them without finding an invalid key, the
    verdict is inconclusive and its `valid` attribute is None.
    """
    operations_by_key: dict[str, list[Operation]] = {}
    for operation in history:
        if operation.status != "fail":
            operations_by_key.setdefault(key_of(operation), []).append(operation)
    budget = max_configurations
    undecided_key: str | None = None
    for key, operations in operations_by_key.items():
        result = _search(operations, model, budget)
        budget -= result.visited
        if result.valid is False:
            counterexample = _minimize(operations, model, max_configurations)
            last_operation = max(counterexample, key=_completion_time)
            reason = f"key {key!r} is not linearizable: no order allows [{last_operation}]"
            return Verdict(
                False,
                reason,
                counterexample[-MAX_REPORTED_OPERATIONS:],
                {"operations": len(operations)},
            )
        if result.valid is None and undecided_key is None:
            undecided_key = key
    counts = {"keys": len(operations_by_key), "configurations": max_configurations - max(budget, 0)}
    if undecided_key is not None:
        return Verdict(
            None,
            f"key {undecided_key!r}: searched more than {max_configurations} configurations",
            (),
            counts,
        )
    return Verdict(True, "", (), counts)


@dataclass(frozen=True, slots=True)
class _SearchResult:
    """The result of one search.

    Attributes:
        valid: Whether a linearization exists, or None if the search used up its budget.
        visited: Number of configurations that the search visited.
    """

    valid: bool | None
    visited: int


def _relevant_operations(operations: Sequence[Operation], model: Model) -> list[Operation]:
    """Leave out the operations with an unknown outcome that cannot change the verdict.

    Such an operation is concurrent with all later ones, so each can double the search, and an
    outage produces dozens of them. A read without a result constrains nothing. In a register that
    is only read and overwritten, a value that no read has returned need never have been written.
    """
    relevant = [item for item in operations if item.status == "ok" or not model.is_read(item)]
    kinds = {item.kind for item in relevant}
    if not isinstance(model, Register) or not kinds <= {"read", "write", "delete"}:
        return relevant
    read_values = {freeze(item.result) for item in relevant if item.kind == "read"}
    return [
        item
        for item in relevant
        if item.status == "ok" or item.kind != "write" or freeze(item.argument) in read_values
    ]


def _search(operations: Sequence[Operation], model: Model, budget: int) -> _SearchResult:
    """Search depth-first for a valid linearization, visiting at most `budget` configurations.

    Calls and returns are kept in a doubly linked list in time order. Linearizing an operation
    removes its entries from the list, and backtracking restores them. Only calls that precede the
    first remaining return are candidates, because an operation that was invoked after that return
    cannot be ordered before it.
    """
    operations = _relevant_operations(operations, model)
    entries: list[tuple[int, int, int]] = []  # (time, _CALL or _RETURN, operation number)
    for number, operation in enumerate(operations):
        entries.append((operation.invoked_us, _CALL, number))
        if operation.status == "ok" and operation.completed_us is not None:
            entries.append((operation.completed_us, _RETURN, number))
    entries.sort()
    size = len(entries)
    # The list is stored as two arrays of indexes. The head and the tail are sentinel nodes whose
    # indexes follow those of the real entries.
    head, tail = size, size + 1
    next_entry = [*range(1, size), tail, 0 if size else tail, tail]
    previous_entry = [head, *range(size - 1), head, size - 1 if size else head]
    if size == 0:
        return _SearchResult(True, 0)
    # For each operation number, the indexes of its call and, if it completed, of its return.
    positions_of: dict[int, list[int]] = {}
    for cursor, (_, _, number) in enumerate(entries):
        positions_of.setdefault(number, []).append(cursor)
    # Only completed operations, which have both a call and a return, must be linearized.
    remaining_count = sum(1 for positions in positions_of.values() if len(positions) == 2)

    state: Any = model.initial()
    linearized = 0  # A bit set of operation numbers.
    seen_configurations = {(0, state)}
    stack: list[tuple[int, Any]] = []  # (position of the call, state before it)
    cursor = next_entry[head]
    while remaining_count:
        if cursor != tail and entries[cursor][1] == _CALL:
            number = entries[cursor][2]
            next_state = model.step(state, operations[number])
            if next_state is not ILLEGAL:
                configuration = (linearized | 1 << number, next_state)
                if configuration not in seen_configurations:
                    if len(seen_configurations) > budget:
                        return _SearchResult(None, len(seen_configurations))
                    seen_configurations.add(configuration)
                    stack.append((cursor, state))
                    linearized, state = configuration
                    # Unlink the operation's entries. They keep their own links, so backtracking
                    # can reinsert them.
                    for entry in positions_of[number]:
                        next_entry[previous_entry[entry]] = next_entry[entry]
                        previous_entry[next_entry[entry]] = previous_entry[entry]
                    remaining_count -= len(positions_of[number]) == 2
                    cursor = next_entry[head]
                    continue
            cursor = next_entry[cursor]
            continue
        # This is the end of the list or the return of an operation that has not been linearized, so
        # the last choice was wrong. Backtrack.
        if not stack:
            return _SearchResult(False, len(seen_configurations))
        cursor, state = stack.pop()
        number = entries[cursor][2]
        linearized &= ~(1 << number)
        for entry in reversed(positions_of[number]):
            next_entry[previous_entry[entry]] = entry
            previous_entry[next_entry[entry]] = entry
        remaining_count += len(positions_of[number]) == 2
        cursor = next_entry[cursor]
    return _SearchResult(True, len(seen_configurations))


def _completion_time(operation: Operation) -> int:
    """Return the completion time as a sort key. An incomplete operation gets -1 and sorts first."""
    return -1 if operation.completed_us is None else operation.completed_us


def _minimize(operations: Sequence[Operation], model: Model, budget: int) -> list[Operation]:
    """Return the shortest invalid prefix of a history, without the reads that it does not need.

    Linearizability is prefix-closed, so a binary search finds the prefix. Removing a read can make
    an invalid history valid, but never the reverse, so the result still proves the violation.
    """
    completion_times = sorted(
        candidate.completed_us for candidate in operations if candidate.completed_us is not None
    )
    low, high = 0, len(completion_times) - 1
    while low < high:
        middle = (low + high) // 2
        if (
            _search(_prefix_until(operations, completion_times[middle]), model, budget).valid
            is False
        ):
            high = middle
        else:
            low = middle + 1
    counterexample = _prefix_until(operations, completion_times[high])
    for operation in [candidate for candidate in counterexample if model.is_read(candidate)]:
        shorter = [candidate for candidate in counterexample if candidate is not operation]
        if _search(shorter, model, budget // 10).valid is False:
            counterexample = shorter
    return counterexample


def _prefix_until(operations: Sequence[Operation], end_us: int) -> list[Operation]:
    """Return the history as of `end_us`. Operations still in flight then become unknown."""
    prefix = []
    for operation in operations:
        if operation.invoked_us > end_us:
            continue
        if operation.completed_us is not None and operation.completed_us > end_us:
            operation = _as_incomplete(operation)
        prefix.append(operation)
    return prefix


def _as_incomplete(operation: Operation) -> Operation:
    return Operation(
        number=operation.number,
        process=operation.process,
        kind=operation.kind,
        key=operation.key,
        argument=operation.argument,
        invoked_us=operation.invoked_us,
    )
