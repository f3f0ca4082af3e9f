"""The holds of a lock object, and the rules for nesting them. Both clients use this module."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, Generic, Protocol, TypeVar, cast

from lock_manager.client.callers import Caller, CallStack
from lock_manager.client.errors import InvalidArgument, LockError, LockHeld, LockTimeout, NestedLock
from lock_manager.client.leases import Lease
from lock_manager.client.specs import LockSpec
from lock_manager.client.statements import Statement
from lock_manager.vendor.nodekit.client.arguments import Duration, to_milliseconds


class CallerClaim(Protocol):
    """A request for locks by one caller.

    Attributes:
        holds: The holds that share this claim. There are several if the lock was reentered.
        is_block: Whether the claim belongs to a `with` block. No other caller can release it.
    """

    spec: LockSpec
    client_id: str
    holds: set[Any]
    is_block: bool
    lease: Lease | None


C = TypeVar("C", bound=CallerClaim)
H = TypeVar("H")


class Hold(Generic[C, H]):
    """One successful acquisition through a lock object. Reentrant holds share a claim.

    Attributes:
        is_block: Whether the hold began with entering a block, and not with `acquire`.
        is_direct: Whether that block is a `with` statement on the lock itself.
    """

    def __init__(self, claim: C, handle: H, caller: Caller, *, is_block: bool) -> None:
        self.claim = claim
        self.handle = handle
        self.caller = caller
        self.is_block = is_block
        self.is_direct = False

    def pair_with(self, statement: Statement | None) -> None:
        """Make the exit of `statement` end this hold."""
        if statement is not None:
            statement.hold, self.is_direct = self, statement.is_direct


T = TypeVar("T", bound=Hold[Any, Any])


def is_held_by(claim: CallerClaim, stack: CallStack) -> bool:
    """Return whether the calls on `stack` are nested in one of the claim's holds."""
    return any(hold.caller.encloses(stack) for hold in list(claim.holds))


def find_reentered(
    claims: Iterable[C], stack: CallStack, spec: LockSpec, wait_ms: int | None, *, is_block: bool
) -> C | None:
    """Return the caller's claim that a reentrant request shares, or None if it needs its own.

    Raises:
        NestedLock: An enclosing block holds a conflicting lock, so waiting would be futile.
        LockHeld: The same, if the caller chose not to wait.
        InvalidArgument: The request has an option that the shared hold would silently ignore.
    """
    is_unrelated = frozenset(spec.names).isdisjoint
    own_claims = [
        claim for claim in claims if not is_unrelated(claim.spec.names) and is_held_by(claim, stack)
    ]
    for claim in sorted(own_claims, key=_is_lost):
        if not is_block and not claim.is_block and _is_lost(claim):
            continue  # After a loss, `acquire` starts again.
        if spec.options.reentrant and claim.spec.covers(spec) and _is_sole_user(claim, stack):
            if (field := spec.option_beyond(claim.spec)) is not None:
                raise InvalidArgument(field, "must also be given where the lock is first acquired")
            return claim
        if claim.is_block and (name := claim.spec.conflict_with(spec)) is not None:
            raise LockHeld([]) if wait_ms == 0 else NestedLock(name, claim.client_id)
    return None


def _is_sole_user(claim: CallerClaim, stack: CallStack) -> bool:
    """Return whether no generator that another thread or task could resume shares the claim."""
    callers = [hold.caller for hold in list(claim.holds)]
    return all(caller.encloses(stack) for caller in callers if caller.can_be_abandoned)


def find_superseded(holds: Sequence[T], stack: CallStack, spec: LockSpec) -> list[T]:
    """Return the lost holds that the caller's new hold replaces, so that they need no release.

    The holds of other callers remain, because their `release` must not end the new hold. So do
    reentrant holds, each of which has its own `release`.
    """
    if spec.options.reentrant:
        return []
    return [
        hold
        for hold in list(holds)
        if not hold.is_block and hold.handle.lost and hold.caller.encloses(stack)
    ]


def require_hold(holds: Sequence[T], stack: CallStack) -> T:
    """Return the hold that `release` ends. Raise `RuntimeError` if there is none."""
    hold = select_hold(holds, stack)
    if hold is None:
        raise RuntimeError("cannot release a lock that is not held")
    return hold


def select_own_hold(holds: Sequence[T], stack: CallStack) -> T | None:
    """Return the caller's latest hold."""
    return next((hold for hold in reversed(list(holds)) if hold.caller.encloses(stack)), None)


def select_hold(holds: Sequence[T], stack: CallStack) -> T | None:
    """Return the caller's latest hold or, as any thread may release a `threading.Lock`, another."""
    if (own_hold := select_own_hold(holds, stack)) is not None:
        return own_hold
    others = [hold for hold in list(holds) if not hold.is_block]
    # An earlier job of the same thread or task may have acquired the lock.
    same_worker = [hold for hold in reversed(others) if hold.caller.worker == stack.worker]
    return min(same_worker or others, key=lambda hold: hold.handle.lost, default=None)


def select_block(holds: Sequence[T], stack: CallStack, statement: Statement | None) -> T:
    """Return the hold that ends with a block. Raise `RuntimeError` if there is none."""
    if statement is not None and statement.hold in holds:
        return cast("T", statement.hold)
    # The exit method was called by hand, or the block has released the lock and acquired it again.
    candidates = [hold for hold in list(holds) if not hold.is_direct]
    own_holds = [hold for hold in reversed(candidates) if hold.caller.encloses(stack)]
    # `max` returns the first block, or the first hold if there is no block.
    hold = max(own_holds or candidates, key=lambda hold: hold.is_block, default=None)
    return hold or require_hold(holds, stack)


def _is_lost(claim: CallerClaim) -> bool:
    return claim.lease is not None and claim.lease.lost


def is_busy(error: LockError) -> bool:
    """Return whether `acquire` reports this error by returning false instead of raising it."""
    return isinstance(error, LockHeld | LockTimeout) and not isinstance(error, NestedLock)


def acquire_wait_ms(spec: LockSpec, blocking: bool, timeout: Duration | None) -> int | None:
    """Return the wait for the arguments of `acquire`, which follow `threading.Lock.acquire`."""
    has_timeout = timeout is not None and timeout != -1
    if not blocking:
        if has_timeout:
            raise InvalidArgument("timeout", "cannot be given for a non-blocking call")
        return 0
    if timeout is None or not has_timeout:
        return spec.options.wait_ms if spec.options.has_explicit_wait else None
    try:
        return None if timeout == math.inf else to_milliseconds(timeout, "timeout")
    except (TypeError, ValueError) as error:
        raise InvalidArgument("timeout", str(error)) from None
