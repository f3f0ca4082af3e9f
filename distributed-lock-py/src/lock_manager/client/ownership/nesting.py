"""The relation of a new request to the locks that its owner already holds.

A waiting request lists those locks for deadlock detection. Listing them for each of n locks would
take quadratic time. An owner with more than `MAX_VISITED_HOLDS` holds therefore tries without
waiting first, and lists its locks only if that fails.
"""

from collections.abc import Hashable, Iterable
from operator import attrgetter
from typing import Any

from lock_manager.client.claims import CallerClaim
from lock_manager.client.errors import AmbiguousHold, LockHeld, NestedLock, invalid_argument
from lock_manager.client.ownership import contexts
from lock_manager.client.ownership.callers import Caller
from lock_manager.client.ownership.holds import MAX_VISITED_HOLDS, AnyHold, select_owned
from lock_manager.client.ownership.selection import select_any
from lock_manager.client.protocol import MAX_LISTED_LOCKS, Holding
from lock_manager.client.specs import LockSpec


class ClientHolds:
    """The holds of one client, in which a caller finds its own without visiting all of them.

    Threads, signal handlers and finalizers use this index concurrently, so it has no mutex.
    """

    def __init__(self) -> None:
        # Ordered sets of holds, by an owner's key and by the pair of that key and a lock name.
        self._buckets: dict[Hashable, dict[AnyHold, bool]] = {}

    def add(self, hold: AnyHold) -> None:
        """Add a hold."""
        for key in _list_keys(hold):
            self._link(key, hold)

    def discard(self, hold: AnyHold) -> bool:
        """Remove a hold, and return whether it was present."""
        was_present = False
        for key in _list_keys(hold):
            bucket = self._buckets.get(key, {})
            was_present |= bucket.pop(hold, False)
            if not bucket:
                for added_meanwhile in list(self._buckets.pop(key, ())):
                    self._link(key, added_meanwhile)
        return was_present

    def owned_by(self, caller: Caller) -> list[AnyHold]:
        """Return the caller's holds, oldest first."""
        return select_owned(self._find(caller.keys), caller)

    def select_named(self, caller: Caller, spec: LockSpec, *, is_reading: bool) -> Any:
        """Return the hold that a named owner has acquired through any object for these locks."""
        holds = [hold for hold in self._related(caller, spec) if hold.handle.names == spec.names]
        are_equal = all(hold.claim.spec.fields == holds[0].claim.spec.fields for hold in holds)
        return select_any(holds, is_reading=is_reading or not are_equal)

    def find_reentered(self, caller: Caller, spec: LockSpec, wait_ms: int | None) -> Any:
        """Return the owner's claim that a reentrant request shares, or None if it needs its own.

        Raises:
            NestedLock: The owner holds a conflicting lock, so the request would wait for itself.
            LockHeld: The same, if the caller chose not to wait.
            AmbiguousHold: The request would share a hold that an earlier job may have left.
            InvalidArgument: The request has an option that the shared hold would silently ignore.
        """
        holds = self._related(caller, spec)
        for hold in sorted(holds, key=lambda hold: (hold.claim.is_lost, not hold.is_block)):
            claim = hold.claim
            if claim.is_lost and not claim.is_block:
                continue  # After a loss, the owner of an `acquire` starts again.
            if spec.options.reentrant and claim.spec.covers(spec):
                if not hold.is_block and caller.name is None:
                    raise AmbiguousHold(
                        f"this thread or task has acquired {claim.description} with acquire(), "
                        "possibly for another job. To reenter the hold, pass the same owner= to "
                        "both locks. To wait for it, give each job its own owner="
                    )
                if (field := spec.option_beyond(claim.spec)) is not None:
                    detail = "must also be given where the lock is first acquired"
                    raise invalid_argument(detail, field=field)
                return claim
            if (name := claim.spec.conflict_with(spec)) is not None:
                raise LockHeld([], name) if wait_ms == 0 else NestedLock(name, claim.client_id)
        return None

    def relate(self, claim: CallerClaim, caller: Caller) -> None:
        """Record in a new claim which locks stay held while its caller waits."""
        if len(bucket := self._buckets.get(caller.key, {})) > MAX_VISITED_HOLDS:
            claim.find_holding = lambda: self._find_holding(caller, claim.spec)[0]
            outer = next(map(attrgetter("claim"), bucket), None)  # Unlike a loop, this is atomic.
        else:
            claim.holding, outer = self._find_holding(caller, claim.spec)
        if outer is not None:
            claim.nest_in(outer)

    def _find_holding(self, caller: Caller, spec: LockSpec) -> tuple[Holding | None, Any]:
        """Return the locks that stay held while the caller waits, and the first of their claims.

        The first result is None if there are too many to list. A hold of a requested lock is left
        out, because an owner may wait for other code to release one of its permits.
        """
        holding, first_claim = Holding({}, {}), None
        in_context = [hold for hold in contexts.list_holds() if hold.client_holds is self]
        holds = {*self.owned_by(caller), *in_context}
        for hold in sorted(holds, key=lambda hold: hold.owner.number):
            owner = hold.owner
            if not hold.is_active or hold.claim.is_released:
                continue
            # A block cannot end while its worker waits, whichever owner the block has.
            if owner.key in caller.keys or (hold.is_block and owner.worker is caller.worker):
                holding.own.update(hold.claim.lease.tokens)
            elif caller.name is None and owner.task not in (None, caller.task):
                holding.inherited.update(hold.claim.lease.tokens)
            else:
                continue
            first_claim = first_claim or hold.claim
        for name in spec.names:
            holding.own.pop(name, None)
            holding.inherited.pop(name, None)
        is_listable = len(holding.own) + len(holding.inherited) <= MAX_LISTED_LOCKS
        return holding if is_listable else None, first_claim

    def _related(self, caller: Caller, spec: LockSpec) -> list[AnyHold]:
        """Return the caller's holds that include one of the requested locks, oldest first."""
        keys = [(key, name) for key in caller.keys for name in spec.names]
        return select_owned(self._find(keys), caller)

    def _find(self, keys: Iterable[Hashable]) -> set[AnyHold]:
        return {hold for key in keys for hold in list(self._buckets.get(key, ()))}

    def _link(self, key: Hashable, hold: AnyHold) -> None:
        while hold not in self._buckets.get(key, ()):  # `discard` may remove the empty bucket.
            self._buckets.setdefault(key, {})[hold] = True


def _list_keys(hold: AnyHold) -> list[Hashable]:
    return [hold.owner.key, *((hold.owner.key, name) for name in hold.claim.spec.names)]
