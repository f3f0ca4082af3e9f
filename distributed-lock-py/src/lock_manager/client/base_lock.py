"""The selection of a hold, which the locks of the asyncio client and the blocking client share."""

from collections.abc import Callable, Hashable
from typing import Any, Protocol

from lock_manager.client.base import SpecSource
from lock_manager.client.errors import not_held
from lock_manager.client.ownership import Caller, ClientHolds, Hold, LockHolds
from lock_manager.client.specs import LockSpec


class _Session(Protocol):
    """The part of a client's session that lists the holds of all its lock objects."""

    holds: ClientHolds


class BaseLock[S: _Session, T: Hold[Any, Any]]:
    """The part of a lock that performs no I/O. `S` and `T` are its types of session and hold."""

    def __init__(
        self, get_session: Callable[[], S], source: SpecSource, owner: Hashable = None
    ) -> None:
        self._get_session = get_session
        self._source = source
        self._owner = owner
        self._holds: LockHolds[T] = LockHolds()

    def _select(self, *, is_reading: bool) -> T | None:
        """Return the hold for `held` or `release`. A named owner may have used another object."""
        caller = Caller(self._owner)
        hold = self._holds.select(caller, is_reading=is_reading)
        if hold is None and self._owner is not None and isinstance(self._source, LockSpec):
            try:
                session = self._get_session()
            except RuntimeError:  # A closed asyncio client holds nothing.
                return None
            hold = session.holds.select_named(caller, self._source, is_reading=is_reading)
        return hold

    def _take_hold(self) -> T:
        """Return the hold that `release` ends. Concurrent callers get different holds."""
        while (hold := self._select(is_reading=False)) is not None:
            if hold.lock_holds.discard(hold):
                return hold
        raise not_held()
