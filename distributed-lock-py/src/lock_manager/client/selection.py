"""The choice of the hold to which `held`, `release` and the end of a block refer."""

from __future__ import annotations

import weakref
from types import CodeType
from typing import cast

from lock_manager.client.errors import AmbiguousHold, not_held
from lock_manager.client.holds import HoldIndex, T, select_owned
from lock_manager.client.owners import Caller
from lock_manager.client.statements import Statement

MIN_FORMER_HOLDERS = 64


class LockHolds(HoldIndex[T]):
    """The holds that were acquired through one lock object."""

    def __init__(self) -> None:
        super().__init__()
        self.all: dict[T, None] = {}  # An ordered set.
        self._transferable: dict[T, None] = {}  # Those that no `with` statement will end.
        # The workers whose hold has ended. A thread may go on to run other jobs, so it counts as a
        # former holder only inside the function that had the hold. A task has None instead.
        self._former_holders: dict[weakref.ref[object], CodeType | None] = {}
        self._max_former_holders = MIN_FORMER_HOLDERS  # Above this, ended workers are removed.

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(self), ()  # A copy of a lock holds nothing.

    def add(self, hold: T) -> None:
        """Add a hold."""
        self.all[hold] = None
        if not hold.is_direct:
            self._transferable[hold] = None
        super().add(hold)

    def discard(self, hold: T) -> None:
        """Remove a hold if it is present, and remember its owner as a former holder."""
        owner = hold.owner
        if hold in self.all and owner.scope is not None:
            if (lookup := owner.delegation) is not None and owner.requester:
                self._add_former_holder(lookup.worker, None if lookup.task else lookup.function)
            elif (function := owner.scope.function) is not None:
                self._add_former_holder(owner.worker, None if owner.task else function)
        self.all.pop(hold, None)
        self._transferable.pop(hold, None)
        super().discard(hold)

    def is_held(self) -> bool:
        """Return whether any hold is not lost."""
        try:
            return any(not hold.handle.lost for hold in self.all)
        except RuntimeError:  # Another thread has changed the set, so a copy is needed.
            return any(not hold.handle.lost for hold in list(self.all))

    def predecessors(self, caller: Caller) -> list[T]:
        """Return the holds that a caller of `acquire` already has, oldest first."""
        if not self.all:
            return []
        lookup = caller.delegation
        if lookup is not None and lookup.task and caller.name is None:
            return self._requested_by(caller.requester)
        return self.owned_by(caller)

    def select_own(self, caller: Caller, *, is_reading: bool) -> T | None:
        """Return the latest hold of the caller, or of the task on whose behalf it runs."""
        if not self.all:
            return None
        candidates = self.candidates(caller)
        if holds := select_owned(candidates, caller):
            if caller.name is None:
                return holds[-1]
            # Several workers may use one name at the same time.
            local_holds = [hold for hold in holds if hold.owner.worker is caller.worker]
            return local_holds[-1] if local_holds else select_only(holds)
        if holds := self._requested_by(caller.task or caller.requester):
            lookup = holds[-1].owner.delegation
            # A thread that submits several jobs may do so for unrelated callers.
            return holds[-1] if lookup and lookup.task else select_only(holds)
        if caller.task is not None:
            return None
        # `asyncio.to_thread` runs a function in a copy of its task's context.
        holds = [
            hold
            for hold, is_in_context in candidates.items()
            if is_in_context and hold.owner.task and (is_reading or not hold.is_block)
        ]
        return max(holds, key=lambda hold: hold.number, default=None)

    def select(self, caller: Caller, *, is_reading: bool) -> T | None:
        """Return the caller's hold or, as any thread may release a `threading.Lock`, the only one.

        Raises:
            AmbiguousHold: The caller has no hold, and could mean several.
        """
        if len(self.all) == 1 and not self._former_holders:
            for only_hold in list(self.all)[:1]:
                if not only_hold.is_block:
                    return only_hold  # The common case, in which the owner does not matter.
        hold = self.select_own(caller, is_reading=is_reading)
        if hold is not None or self._is_former_holder(caller):
            return hold
        return select_only([hold for hold in list(self._transferable) if not hold.is_block])

    def paired_with(self, statement: Statement | None) -> T | None:
        """Return the hold that a statement has acquired, unless `Lock.release` has ended it."""
        hold = cast("T | None", statement and statement.hold)
        return hold if hold and (hold in self.all or hold.was_released_by_handle) else None

    def select_block(self, caller: Caller, statement: Statement | None) -> T:
        """Return the hold for an exit that was called by hand, or whose block acquired again."""
        holds = [hold for hold in reversed(self.owned_by(caller)) if not hold.is_direct]
        # `max` returns the first block, or the first hold if there is no block.
        hold = max(holds, key=lambda hold: hold.is_block, default=None)
        hold = hold or self.select_own(caller, is_reading=False)
        if hold is None and not (statement and statement.hold):
            hold = select_only(list(self._transferable))
        if hold is None:
            raise not_held()
        return hold

    def _requested_by(self, worker: object) -> list[T]:
        return [hold for hold in list(self._buckets.get(worker, ())) if hold.owner.requester]

    def _add_former_holder(self, worker: object, function: CodeType | None) -> None:
        # Most lock objects are used once, and a `WeakKeyDictionary` is slow to create.
        holders = self._former_holders
        holders[weakref.ref(worker)] = function
        if len(holders) > self._max_former_holders:
            for reference in list(holders):
                if reference() is None:
                    holders.pop(reference, None)
            self._max_former_holders = MIN_FORMER_HOLDERS + 2 * len(holders)

    def _is_former_holder(self, caller: Caller) -> bool:
        worker = weakref.ref(caller.task or caller.requester)
        if worker not in self._former_holders:
            return False
        function = self._former_holders[worker]
        return (
            function is None
            or (caller.lookup is not None and caller.lookup.function is function)
            or any(frame.f_code is function for frame in caller.stack.values())
        )


def select_only(holds: list[T]) -> T | None:
    """Return the latest of holds that stand for one grant, or raise `AmbiguousHold`.

    A lost hold counts too, unless its own owner has acquired the lock again.
    """
    if not holds:
        return None
    latest = holds[-1]
    for hold in holds:
        is_replaced = hold.handle.lost and hold.first_number == latest.first_number
        if hold.claim is not latest.claim and not is_replaced:
            raise AmbiguousHold(
                f"this call could refer to {len(holds)} holds of {', '.join(hold.handle.names)}. "
                "Use the handle that acquire_handle() returns, or give each caller its own owner="
            )
    return latest


def succeed(hold: T, predecessors: list[T], *, is_reentrant: bool) -> list[T]:
    """Link a new hold to its owner's earlier ones, and return the lost holds that it replaces.

    Reentrant holds are not replaced, because each of them has its own `release`.
    """
    if not predecessors:
        return []
    hold.first_number = predecessors[0].first_number
    if is_reentrant:
        return []
    return [each for each in predecessors if not each.is_block and each.handle.lost]
