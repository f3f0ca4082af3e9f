"""The holds that were acquired in the current context, or in one that it was copied from.

A context's value must not change when a copy adds a hold, but copying all holds for each new one
would take quadratic time. Contexts therefore share a dictionary that only grows, and each of them
sees only its first entries.
"""

import weakref
from contextvars import ContextVar
from threading import get_ident
from typing import Any

MIN_COMPACTED_COUNT = 4

# The position of each hold, how many positions are visible, the count at which to compact them, and
# the only thread that may add one.
type _Record = tuple[dict[weakref.ref[Any], int], int, int, int | None]
_record: ContextVar[_Record] = ContextVar("holds", default=({}, 0, 0, None))


def add(hold: Any) -> None:
    """Record a hold in the current context."""
    positions, count, limit, thread_id = _record.get()
    if count != len(positions) or count >= limit or thread_id != get_ident():
        positions, count, limit, thread_id = _compact(_read_holds())
    positions[weakref.ref(hold)] = count
    _record.set((positions, count + 1, limit, thread_id))


def contains(hold: Any) -> bool:
    """Return whether a hold is in the current context."""
    positions, count, _, _ = _record.get()
    return positions.get(weakref.ref(hold), count) < count


def list_holds() -> list[Any]:
    """Return the holds in the current context that still matter, oldest first."""
    holds = _read_holds()
    if _record.get()[1] > MIN_COMPACTED_COUNT + 2 * len(holds):  # Many holds have ended.
        _record.set(_compact(holds))
    return holds


def _read_holds() -> list[Any]:
    positions, count, _, _ = _record.get()
    return [
        hold
        for reference in list(positions)[:count]
        if (hold := reference()) is not None and (hold.is_active or hold.is_replaced)
    ]


def _compact(holds: list[Any]) -> _Record:
    positions = {weakref.ref(hold): position for position, hold in enumerate(holds)}
    return positions, len(holds), MIN_COMPACTED_COUNT + 2 * len(holds), get_ident()
