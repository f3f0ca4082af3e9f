"""The choice of the hold to which `held`, `release` and the end of a block refer.

Any thread may release a hold, even of a reentrant lock, because programs pass holds between
threads. A rejected release can leak a permit that the client keeps renewing. `release` therefore
fails only if its caller certainly has no hold, or if a wrong choice would free an exclusive lock
that is in use. `Lock.held` lists the steps.
"""

from typing import cast

from lock_manager.client.errors import AmbiguousHold, not_held
from lock_manager.client.ownership import contexts
from lock_manager.client.ownership.callers import Caller
from lock_manager.client.ownership.holds import MAX_VISITED_HOLDS, AnyHold, select_owned
from lock_manager.client.ownership.statements import Statement


class LockHolds[T: AnyHold]:
    """The holds that were acquired through one lock object."""

    def __init__(self) -> None:
        # Both are ordered sets. Their values are true, so only the first `pop` of a hold is true.
        self._all: dict[T, bool] = {}
        # The lost holds that their owner has replaced by acquiring again. It may have passed them
        # to workers, whose `release` must not end the new holds.
        self._replaced: dict[T, bool] = {}

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(self), ()  # A copy of a lock holds nothing.

    def add(self, hold: T) -> None:
        """Add a hold."""
        self._all[hold] = True

    def discard(self, hold: T) -> bool:
        """Remove a hold. Return false if another thread was faster."""
        was_present = self._all.pop(hold, False) or self._replaced.pop(hold, False)
        if not self._all:
            self._replaced.clear()
        return was_present

    def replace_lost(self, successor: T) -> None:
        """End the lost holds that a new hold's owner has from earlier calls of `acquire`."""
        for hold in self.owned_by(successor.owner):
            if hold.claim is not successor.claim and hold.claim.is_lost and not hold.is_block:
                hold.is_replaced = True
                hold.abandon()
                self._replaced[hold] = True

    def is_held(self) -> bool:
        """Return whether any hold is not lost."""
        return any(not hold.handle.lost for hold in list(self._all))

    def owned_by(self, caller: Caller) -> list[T]:
        """Return the caller's holds, oldest first."""
        holds = self._all
        if len(holds) > MAX_VISITED_HOLDS and caller.name is None:
            return select_owned((hold for hold in contexts.list_holds() if hold in holds), caller)
        return select_owned(list(holds), caller)

    def select(self, caller: Caller, *, is_reading: bool) -> T | None:
        """Return the hold for `held` or `release`, or raise `AmbiguousHold`."""
        if holds := self.owned_by(caller):
            return _select_own(holds, caller, is_reading=is_reading)
        if self in caller.requested_locks:
            return None
        holds = [*list(self._replaced), *list(self._all)]
        for hold in reversed(holds):
            if contexts.contains(hold) and (is_reading or not hold.is_block):
                return hold
        return select_any([hold for hold in holds if not hold.is_block], is_reading=is_reading)

    def select_only(self) -> T | None:
        """Return the only hold of any caller, or raise `AmbiguousHold`."""
        return select_any(list(self._all), is_reading=True)

    def select_block(self, caller: Caller, statement: Statement) -> T:
        """Return the hold that the exit of a block releases.

        That is the hold of its statement. A statement has none if the program calls `__enter__` and
        `__exit__` itself. Its hold has ended if the block has called `release` and `acquire`.
        """
        hold = cast("T | None", statement.hold)
        if hold is not None and (hold in self._all or hold.was_released_by_handle):
            return hold
        if holds := [each for each in self.owned_by(caller) if not each.has_statement]:
            blocks = [each for each in holds if each.is_block]
            return _select_own(blocks or holds, caller, is_reading=False)
        holds = [each for each in list(self._all) if not each.has_statement]
        if hold is not None or not holds:
            raise not_held()
        return cast("T", select_any(holds, is_reading=False))


def _select_own[T: AnyHold](holds: list[T], caller: Caller, *, is_reading: bool) -> T:
    """Return the caller's latest hold. Several workers may use one named owner at the same time."""
    for hold in reversed(holds):
        if caller.name is None or hold.owner.worker is caller.worker:
            return hold
    return cast("T", select_any(holds, is_reading=is_reading))


def select_any[T: AnyHold](holds: list[T], *, is_reading: bool) -> T | None:
    """Return one of several holds that a call could refer to, or raise `AmbiguousHold`.

    A release takes a lost permit first, so that it never frees one that another caller relies on.
    It spares the permits whose handles may be released later. Otherwise the holds must stand for
    one grant. A lost hold counts too, unless its own owner has acquired the lock again.
    """
    if not holds:
        return None
    latest = holds[-1]
    if not is_reading and latest.claim.spec.is_interchangeable:
        return min(holds, key=lambda hold: (hold.has_shared_handle, not hold.handle.lost))
    if any(hold.claim is not latest.claim and not hold.is_replaced for hold in holds):
        raise AmbiguousHold(
            f"this call could refer to {len(holds)} holds of {latest.claim.description}. "
            "Use the handle that acquire_handle() returns, or give each caller its own owner="
        )
    return latest
