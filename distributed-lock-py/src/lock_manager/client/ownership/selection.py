"""The choice of the hold to which `held`, `release` and the end of a block refer.

The first of these steps that finds a hold decides:

1. The caller's own hold. The call stack separates the jobs and generators of one worker.
2. The latest hold of the caller's thread or task, whichever function has acquired it.
3. The latest hold that `acquire` has taken in the caller's context, as for a child task.
4. Any hold that `acquire` has taken, if there is only one, or if a permit is being released.

A former holder stops after step 2 if it is a task, and otherwise after step 1.

Any thread may release a hold, even of a reentrant lock, because programs pass holds between
threads. A rejected release can leak a permit that the client keeps renewing. `release` therefore
fails only if its caller certainly has no hold, or if a wrong choice would free an exclusive lock
that is in use.
"""

import asyncio
from collections.abc import Iterable
from typing import cast

from lock_manager.client.errors import AmbiguousHold, not_held
from lock_manager.client.ownership import contexts
from lock_manager.client.ownership.former_holders import FormerHolders
from lock_manager.client.ownership.holds import MAX_VISITED_HOLDS, AnyHold, select_owned
from lock_manager.client.ownership.owners import Caller, Owner
from lock_manager.client.ownership.statements import Statement


class LockHolds[T: AnyHold]:
    """The holds that were acquired through one lock object."""

    def __init__(self) -> None:
        self.former_holders = FormerHolders()
        # Both are ordered sets. Their values are true, so only the first `pop` of a hold is true.
        self._all: dict[T, bool] = {}
        # The lost holds that their owner has replaced by acquiring again. It may have passed them
        # to workers, whose `release` must not end the new holds.
        self._replaced: dict[T, bool] = {}

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(self), ()  # A copy of a lock holds nothing.

    def add(self, hold: T) -> None:
        """Add a hold."""
        self._client_holds = hold.client_holds  # It changes when the client is opened again.
        self._all[hold] = True
        if self.former_holders:
            self.former_holders.discard(hold.owner)

    def discard(self, hold: T) -> bool:
        """Remove a hold, and remember its owner as a former holder. Return whether it was here."""
        if not self._all.pop(hold, False):
            return False
        if hold.is_exchanged:  # Its owner may still release one of the other permits.
            self.former_holders.discard(hold.owner)
        else:
            self.former_holders.add(hold.owner)
        if not self._all:
            self._replaced.clear()
            self.former_holders.drop_frames()
        return True

    def take(self, hold: T) -> bool:
        """Reserve a selected hold for release. Return false if another thread was faster."""
        hold.client_holds.discard(hold)
        return self.discard(hold) or self._replaced.pop(hold, False)

    def add_failure(self, owner: Owner) -> None:
        """Remember an owner whose acquire has failed or was canceled."""
        self.former_holders.add_failure(owner)
        if not self._all:
            self.former_holders.drop_frames()

    def replace(self, lost_holds: list[T]) -> list[T]:
        """Keep lost holds only for workers that may release them. Return those that must end."""
        holds = [hold for hold in lost_holds if self._all.pop(hold, False)]
        for hold in holds:
            self._replaced[hold] = hold.is_replaced = True
        return holds

    def is_held(self) -> bool:
        """Return whether any hold is not lost."""
        try:
            return any(not hold.handle.lost for hold in self._all)
        except RuntimeError:  # Another thread has changed the set, so a copy is needed.
            return any(not hold.handle.lost for hold in list(self._all))

    def owned_by(self, caller: Caller) -> list[T]:
        """Return the caller's holds, oldest first."""
        return select_owned(self._candidates(caller), caller)

    def predecessors(self, caller: Caller) -> list[T]:
        """Return the holds that a caller of `acquire` already has, oldest first."""
        if not self._all:
            return []
        lookup = caller.delegation
        if lookup is not None and lookup.task and caller.name is None:
            return _requested_by(self._candidates(caller), caller.requester)
        return self.owned_by(caller)

    def select(self, caller: Caller, *, is_reading: bool) -> T | None:
        """Return the hold for `held` or `release`.

        Raises:
            AmbiguousHold: The caller has no hold, and could mean several that are not equivalent.
        """
        if len(self._all) == 1 and not (self.former_holders or self._replaced):
            for only_hold in list(self._all)[:1]:
                if not only_hold.is_block:
                    return only_hold  # The common case, in which the owner does not matter.
        if (hold := self.select_own(caller, is_reading=is_reading)) is not None:
            return hold
        is_former = self.former_holders.includes(caller)
        if not is_former or asyncio.isfuture(caller.task or caller.requester):
            hold = _latest(
                each
                for each in self._of_same_worker(caller)
                if not each.is_block or (is_reading and _is_visible(each))
            )
        if hold is not None or is_former:
            return hold
        holds = [each for each in list(self._all) if not each.is_block]
        hold = _latest(filter(contexts.contains, (*self._replaced, *holds)))
        hold = hold or self._choose(holds, is_reading=is_reading)
        if hold is not None and not is_reading:
            hold.is_exchanged = len(holds) > 1 and hold.claim.spec.is_interchangeable
        return hold

    def select_own(self, caller: Caller, *, is_reading: bool) -> T | None:
        """Return the latest hold of the caller, or of the task on whose behalf it runs."""
        if not self._all:
            return None
        candidates = self._candidates(caller)
        if holds := select_owned(candidates, caller):
            if caller.name is None:
                return holds[-1]
            # Several workers may use one name at the same time.
            hold = _latest(each for each in holds if each.owner.worker is caller.worker)
            return hold or self._choose(holds, is_reading=is_reading)
        if holds := _requested_by(candidates, caller.task or caller.requester):
            lookup = holds[-1].owner.delegation
            # A thread that submits several jobs may do so for unrelated callers.
            if lookup and lookup.task:
                return holds[-1]
            return self._choose(holds, is_reading=is_reading)
        if caller.task is not None:
            return None
        # `asyncio.to_thread` runs a function in a copy of its task's context.
        return _latest(
            hold
            for hold, is_in_context in candidates.items()
            if is_in_context and hold.owner.task and (is_reading or not hold.is_block)
        )

    def select_only(self) -> T | None:
        """Return the only hold of any caller, or raise `AmbiguousHold`."""
        return select_any(list(self._all), is_reading=True)

    def paired_with(self, statement: Statement | None) -> T | None:
        """Return the hold that a statement has acquired, unless `Lock.release` has ended it."""
        hold = cast("T | None", statement and statement.hold)
        return hold if hold and (hold in self._all or hold.was_released_by_handle) else None

    def select_block(self, caller: Caller, statement: Statement | None) -> T:
        """Return the hold for an exit that was called by hand, or whose block acquired again."""
        holds = [hold for hold in reversed(self.owned_by(caller)) if not hold.is_direct]
        # `max` returns the first block, or the first hold if there is no block.
        hold = max(holds, key=lambda hold: hold.is_block, default=None)
        hold = hold or self.select_own(caller, is_reading=False)
        if hold is None and caller.task is not None:
            hold = _latest(each for each in self._of_same_worker(caller) if not each.is_direct)
        if hold is None and not (statement and statement.hold):
            holds = [each for each in list(self._all) if not each.is_direct]
            hold = _latest(filter(contexts.contains, holds)) or select_any(holds, is_reading=False)
        if hold is None:
            raise not_held()
        return hold

    def _candidates(self, caller: Caller) -> dict[T, bool]:
        """Return the holds that may concern a caller, and whether each is in its context."""
        holds = self._all
        if len(holds) > MAX_VISITED_HOLDS:
            candidates = cast("dict[T, bool]", self._client_holds.candidates(caller))
            return {hold: candidates[hold] for hold in candidates if hold in holds}
        return {hold: contexts.contains(hold) for hold in list(holds)}

    def _of_same_worker(self, caller: Caller) -> list[T]:
        worker = caller.task or caller.requester
        holds = self._candidates(caller)
        return [hold for hold in holds if (hold.owner.requester or hold.owner.worker) is worker]

    def _choose(self, holds: list[T], *, is_reading: bool) -> T | None:
        """Apply `select_any`. A permit that was lost and replaced is released before the others."""
        if holds and not is_reading and holds[0].claim.spec.is_interchangeable:
            holds = list(self._replaced) or holds
        return select_any(holds, is_reading=is_reading)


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
    for hold in holds:
        is_replaced = hold.handle.lost and hold.first_number == latest.first_number
        if hold.claim is not latest.claim and not is_replaced:
            raise AmbiguousHold(
                f"this call could refer to {len(holds)} holds of {', '.join(hold.handle.names)}. "
                "Use the handle that acquire_handle() returns, or give each caller its own owner="
            )
    return latest


def _latest[T: AnyHold](holds: Iterable[T]) -> T | None:
    return max(holds, key=lambda hold: hold.number, default=None)


def _requested_by[T: AnyHold](holds: Iterable[T], worker: object) -> list[T]:
    return [hold for hold in holds if hold.owner.requester is worker]


def _is_visible[T: AnyHold](hold: T) -> bool:
    """Return whether a block continues around other functions of its thread or task."""
    return contexts.contains(hold) and hold.needs_context and not hold.owner.is_in_generator
