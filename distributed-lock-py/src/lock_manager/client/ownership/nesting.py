"""The relation of a new request to the locks that its caller already holds.

A waiting request lists those locks for deadlock detection. Listing them for each of n locks would
take quadratic time. A caller with more than `MAX_VISITED_HOLDS` holds therefore tries without
waiting first, and lists its locks only if that fails.
"""

import logging
from collections.abc import Hashable
from typing import Any, cast

from lock_manager.client.claims import CallerClaim
from lock_manager.client.errors import LockHeld, NestedLock, invalid_argument
from lock_manager.client.ownership import contexts
from lock_manager.client.ownership.holds import MAX_VISITED_HOLDS, AnyHold, select_owned
from lock_manager.client.ownership.owners import Caller
from lock_manager.client.ownership.selection import select_any
from lock_manager.client.protocol import MAX_LISTED_LOCKS, Holding
from lock_manager.client.specs import LockSpec

MAX_REMEMBERED_WARNINGS = 1000

log = logging.getLogger(__name__)

type Candidates = dict[AnyHold, bool]
"""The holds that may concern a caller, and whether each is in its context."""


class ClientHolds:
    """The holds of one client, in which a caller finds its own without visiting all of them.

    Threads, signal handlers and finalizers use this index concurrently, so it has no mutex.
    """

    def __init__(self) -> None:
        # Ordered sets of holds by owner name, worker, frame and lock name.
        self._buckets: dict[Hashable, dict[AnyHold, None]] = {}
        self._warnings: set[object] = set()  # The lock names and source lines that were logged.

    def add(self, hold: AnyHold) -> None:
        """Add a hold, or update it after its scope has grown."""
        owner, buckets = hold.owner, self._buckets
        keys: list[Hashable] = [("owner", owner.name)]
        if owner.scope is not None:
            keys = [owner.requester or owner.worker, *owner.scope.keys]
        keys += hold.claim.spec.names
        hold.keys, hold.is_listed = keys, True
        for key in keys:
            bucket = {hold: None}
            if buckets.setdefault(key, bucket) is not bucket:
                self._link(key, hold)

    def discard(self, hold: AnyHold) -> None:
        """Remove a hold if it is present."""
        hold.is_listed = False
        self.unlink(hold)

    def unlink(self, hold: AnyHold) -> None:
        """Stop keeping a hold alive. It can then be found only through its context."""
        for key in hold.keys:
            bucket = self._buckets.get(key, {})
            bucket.pop(hold, None)
            if not bucket:
                for added_meanwhile in list(self._buckets.pop(key, ())):
                    self._link(key, added_meanwhile)

    def candidates(self, caller: Caller) -> Candidates:
        """Return the holds that may concern a caller, and whether each is in its context."""
        holds: Candidates = {}
        if buckets := self._buckets:
            keys: list[Hashable] = [("owner", caller.name)]
            if caller.name is None:
                keys = [caller.worker, caller.requester, *caller.stack]
            for bucket in filter(None, map(buckets.get, keys)):
                holds.update(dict.fromkeys(bucket, False))
        for hold in contexts.list_holds():
            if hold.is_listed and hold.client_holds is self:
                holds[hold] = True
        return holds

    def has_many(self, caller: Caller) -> bool:
        """Return whether a caller has too many holds to visit them for each request."""
        return len(self._own_bucket(caller)) > MAX_VISITED_HOLDS

    def first_claim(self, caller: Caller) -> CallerClaim | None:
        """Return the oldest claim of the caller's thread or task, or of its named owner."""
        for hold in self._own_bucket(caller):  # Unlike `next(iter(...))`, this is atomic.
            return cast("CallerClaim", hold.claim)
        return None

    def owned_by(self, caller: Caller) -> list[AnyHold]:
        """Return the caller's holds, oldest first."""
        return select_owned(self.candidates(caller), caller)

    def select_named(self, caller: Caller, spec: LockSpec, *, is_reading: bool) -> AnyHold | None:
        """Return the hold that a named owner has acquired through any object for these locks."""
        holds = [hold for hold in self.owned_by(caller) if hold.handle.names == spec.names]
        are_equal = all(hold.claim.spec.fields == holds[0].claim.spec.fields for hold in holds)
        return select_any(holds, is_reading=is_reading or not are_equal)

    def find_reentered(
        self,
        candidates: Candidates | None,
        caller: Caller,
        spec: LockSpec,
        wait_ms: int | None,
        *,
        is_block: bool,
    ) -> Any:
        """Return the caller's claim that a reentrant request shares, or None if it needs its own.

        `candidates` is None if `has_many` is true.

        Raises:
            NestedLock: An enclosing block holds a conflicting lock, so waiting would be futile.
            LockHeld: The same, if the caller chose not to wait.
            InvalidArgument: The request has an option that the shared hold would silently ignore.
        """
        if candidates is None:
            candidates = {hold: contexts.contains(hold) for hold in self._holds_of(spec)}
        if not candidates:
            return None
        is_unrelated = frozenset(spec.names).isdisjoint
        related = {
            hold: candidates[hold] for hold in candidates if not is_unrelated(hold.claim.spec.names)
        }
        own_holds = select_owned(related, caller)
        claims = dict.fromkeys(hold.claim for hold in own_holds)
        for claim in sorted(claims, key=lambda claim: claim.is_lost):
            if not is_block and not claim.is_block and claim.is_lost:
                continue  # After a loss, `acquire` starts again.
            may_share = spec.options.reentrant and claim.spec.covers(spec)
            if may_share and _is_sole_user(claim, own_holds):
                if (field := spec.option_beyond(claim.spec)) is not None:
                    detail = "must also be given where the lock is first acquired"
                    raise invalid_argument(detail, field=field)
                return claim
            if claim.is_block and (name := claim.spec.conflict_with(spec)) is not None:
                raise LockHeld([], name) if wait_ms == 0 else NestedLock(name, claim.client_id)
        return None

    def find_all_holding(self, caller: Caller, spec: LockSpec) -> Holding | None:
        """Return the first result of `find_holding` for the caller's current holds."""
        return self.find_holding(self.candidates(caller), caller, spec)[0]

    def find_holding(
        self, candidates: Candidates, caller: Caller, spec: LockSpec
    ) -> tuple[Holding | None, Any]:
        """Return the locks that stay held while the caller waits, and the first of their claims.

        The first result is None if there are too many to list. A hold of a requested lock is left
        out, because a caller may wait for another thread to release it, as with a `threading.Lock`.
        """
        if len(candidates) > MAX_LISTED_LOCKS:
            return None, next(iter(candidates)).claim
        holding, first_claim, requester = Holding({}, {}), None, caller.requester
        if not candidates:
            return holding, None
        for hold in sorted(candidates, key=lambda hold: hold.number):
            owner, is_in_context = hold.owner, candidates[hold]
            if (
                (is_in_context and owner.occupies_worker and owner.worker is requester)
                or (owner.delegation and owner.delegation.task and owner.requester is requester)
                or owner.matches(caller, is_in_context=is_in_context, is_exact=False)
            ):
                holding.own.update(hold.claim.lease.tokens)
            elif is_in_context and caller.name is None and owner.task not in (None, caller.task):
                holding.inherited.update(hold.claim.lease.tokens)
            else:
                continue
            first_claim = first_claim or hold.claim
        for name in spec.names:
            holding.own.pop(name, None)
            holding.inherited.pop(name, None)
        is_listable = len(holding.own) + len(holding.inherited) <= MAX_LISTED_LOCKS
        return holding if is_listable else None, first_claim

    def warn_if_not_reentered(self, caller: Caller, spec: LockSpec) -> str:
        """Log and return advice if a reentrant request may wait for its own thread or task."""
        blocked_names = (
            name
            for name in spec.names
            if caller.name is None and len(self._buckets.get(name, ())) <= MAX_LISTED_LOCKS
            for hold in list(self._buckets.get(name, ()))
            if hold.owner.runner is caller.runner
            and hold.claim.spec.types[name] != "shared"
            and not hold.handle.lost
        )
        name = next(blocked_names, None)
        if name is None:
            return ""
        advice = (
            f"{name!r} was acquired on this thread or task, but by another job, generator or "
            "owner, so this request cannot reenter it. To share the hold, pass the same owner= to "
            "both locks"
        )
        frame = caller.frame
        place = f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "unknown caller"
        if (name, place) not in self._warnings:
            if len(self._warnings) >= MAX_REMEMBERED_WARNINGS:
                self._warnings.clear()
            self._warnings.add((name, place))
            log.warning("%s: %s", place, advice)
        return advice

    def _own_bucket(self, caller: Caller) -> dict[AnyHold, None]:
        key = caller.requester if caller.name is None else ("owner", caller.name)
        return self._buckets.get(key, {})

    def _holds_of(self, spec: LockSpec) -> list[AnyHold]:
        return [hold for name in spec.names for hold in list(self._buckets.get(name, ()))]

    def _link(self, key: Hashable, hold: AnyHold) -> None:
        while hold not in self._buckets.get(key, ()):  # `unlink` may remove the empty bucket.
            self._buckets.setdefault(key, {})[hold] = None


def _is_sole_user(claim: CallerClaim, own_holds: list[AnyHold]) -> bool:
    """Return whether no generator that another thread or task could resume shares the claim."""
    scopes = [hold.owner.scope for hold in claim.holds.difference(own_holds)]
    return not any(scope and scope.stream for scope in scopes)
