"""The relation of a new request to the locks that its caller already holds."""

from __future__ import annotations

import logging
from collections.abc import Hashable
from typing import Any

from lock_manager.client.errors import InvalidArgument, LockHeld, LockTimeout, NestedLock
from lock_manager.client.holds import CallerClaim, Hold, HoldIndex, select_owned
from lock_manager.client.owners import Caller
from lock_manager.client.protocol import MAX_LISTED_LOCKS, Holding
from lock_manager.client.selection import select_only
from lock_manager.client.specs import LockSpec

MAX_REMEMBERED_WARNINGS = 1000

log = logging.getLogger(__name__)

AnyHold = Hold[Any, Any]


class ClientHolds(HoldIndex[AnyHold]):
    """The holds of one client."""

    def __init__(self) -> None:
        super().__init__()
        self._warnings: set[object] = set()  # The lock names and source lines that were logged.

    def _keys_of(self, hold: AnyHold) -> list[Hashable]:
        keys = super()._keys_of(hold)
        for name, lock_type in hold.claim.spec.types.items():
            if lock_type != "shared":
                keys.append((hold.owner.runner, name))
        return keys

    def select_named(self, caller: Caller, spec: LockSpec) -> AnyHold | None:
        """Return the hold that a named owner has acquired through any object for these locks."""
        return select_only(
            [hold for hold in self.owned_by(caller) if hold.handle.names == spec.names]
        )

    def warn_if_not_reentered(self, caller: Caller, spec: LockSpec) -> str:
        """Log and return advice if a reentrant request may wait for its own thread or task."""
        if not spec.options.reentrant or caller.name is not None:
            return ""
        blocked_names = (
            name
            for name in spec.names
            for hold in list(self._buckets.get((caller.runner, name), ()))
            if not hold.handle.lost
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


def add_advice(error: BaseException, advice: str) -> None:
    """Append the result of `warn_if_not_reentered` to the message of a failed wait."""
    if advice and isinstance(error, LockHeld | LockTimeout):
        error.args = (f"{error}: {advice}",)


def find_reentered(
    candidates: dict[AnyHold, bool],
    caller: Caller,
    spec: LockSpec,
    wait_ms: int | None,
    *,
    is_block: bool,
) -> Any:
    """Return the caller's claim that a reentrant request shares, or None if it needs its own.

    Raises:
        NestedLock: An enclosing block holds a conflicting lock, so waiting would be futile.
        LockHeld: The same, if the caller chose not to wait.
        InvalidArgument: The request has an option that the shared hold would silently ignore.
    """
    if not candidates:
        return None
    is_unrelated = frozenset(spec.names).isdisjoint
    related = {
        hold: candidates[hold] for hold in candidates if not is_unrelated(hold.claim.spec.names)
    }
    own_holds = select_owned(related, caller)
    for claim in sorted(dict.fromkeys(hold.claim for hold in own_holds), key=_is_lost):
        if not is_block and not claim.is_block and _is_lost(claim):
            continue  # After a loss, `acquire` starts again.
        if spec.options.reentrant and claim.spec.covers(spec) and _is_sole_user(claim, own_holds):
            if (field := spec.option_beyond(claim.spec)) is not None:
                raise InvalidArgument(field, "must also be given where the lock is first acquired")
            return claim
        if claim.is_block and (name := claim.spec.conflict_with(spec)) is not None:
            raise LockHeld([]) if wait_ms == 0 else NestedLock(name, claim.client_id)
    return None


def find_holding(
    candidates: dict[AnyHold, bool], caller: Caller, spec: LockSpec
) -> tuple[Holding | None, Any]:
    """Return the locks that stay held while the caller waits, and the first of their claims.

    The first result is None if there are too many to list. A hold of a requested lock is left out,
    because a caller may wait for another thread to release it, as with a `threading.Lock`.
    """
    holding = Holding({}, {})
    if not candidates:
        return holding, None
    if len(candidates) > MAX_LISTED_LOCKS:
        return None, next(iter(candidates)).claim
    first_claim = None
    for hold in sorted(candidates, key=lambda hold: hold.number):
        owner, is_in_context = hold.owner, candidates[hold]
        if (
            (is_in_context and owner.occupies_worker and owner.worker is caller.requester)
            or (owner.requester is caller.requester and owner.delegation and owner.delegation.task)
            or owner.matches(caller, is_in_context=is_in_context, is_exact=False)
        ):
            tokens = holding.own
        elif is_in_context and caller.name is None and owner.task not in (None, caller.task):
            tokens = holding.inherited
        else:
            continue
        first_claim = first_claim or hold.claim
        tokens.update(item for item in hold.claim.lease.tokens.items() if item[0] not in spec.types)
    is_listable = len(holding.own) + len(holding.inherited) <= MAX_LISTED_LOCKS
    return holding if is_listable else None, first_claim


def _is_sole_user(claim: CallerClaim, own_holds: list[AnyHold]) -> bool:
    """Return whether no generator that another thread or task could resume shares the claim."""
    scopes = [hold.owner.scope for hold in claim.holds.difference(own_holds)]
    return not any(scope and scope.stream for scope in scopes)


def _is_lost(claim: CallerClaim) -> bool:
    return claim.lease is not None and claim.lease.lost
