"""The holds of a lock object, and the rules for nesting them. Both clients use this module."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, Generic, Protocol, TypeVar

from lock_manager.client.errors import InvalidArgument, LockError, LockHeld, LockTimeout, NestedLock
from lock_manager.client.specs import LockSpec
from lock_manager.vendor.nodekit.client.arguments import Duration, to_milliseconds


class CallerClaim(Protocol):
    """A request for locks by one thread or task.

    Attributes:
        caller: Identifies the thread or task.
        is_block: Whether the claim belongs to a `with` block. No other caller can release it.
    """

    spec: LockSpec
    client_id: str
    caller: object
    is_block: bool


C = TypeVar("C", bound=CallerClaim)
H = TypeVar("H")


class Hold(Generic[C, H]):
    """One successful acquisition through a lock object. Reentrant holds share a claim."""

    def __init__(self, claim: C, handle: H, caller: object, *, is_block: bool) -> None:
        self.claim = claim
        self.handle = handle
        self.caller = caller
        self.is_block = is_block


T = TypeVar("T", bound=Hold[Any, Any])


def find_reentered(own_claims: Iterable[C], spec: LockSpec, wait_ms: int | None) -> C | None:
    """Return the caller's claim that a reentrant request shares, or None if it needs its own.

    Raises:
        NestedLock: An enclosing block holds a conflicting lock, so waiting would be futile.
        LockHeld: The same, if the caller chose not to wait.
        InvalidArgument: The request has an option that the shared hold would silently ignore.
    """
    for claim in own_claims:
        if spec.options.reentrant and claim.spec.covers(spec):
            if (field := spec.option_beyond(claim.spec)) is not None:
                raise InvalidArgument(field, "must also be given where the lock is first acquired")
            return claim
        if claim.is_block and (name := claim.spec.conflict_with(spec)) is not None:
            raise LockHeld([]) if wait_ms == 0 else NestedLock(name, claim.client_id)
    return None


def require_hold(holds: Sequence[T], caller: object) -> T:
    """Return the hold that `release` ends. Raise `RuntimeError` if there is none."""
    hold = select_hold(holds, caller)
    if hold is None:
        raise RuntimeError("cannot release a lock that is not held")
    return hold


def select_hold(holds: Sequence[T], caller: object) -> T | None:
    """Return the caller's latest hold or, as any thread may release a `threading.Lock`, another."""
    candidates = list(holds)
    own_holds = [hold for hold in candidates if hold.caller == caller]
    others = [hold for hold in candidates if not hold.is_block]
    return own_holds[-1] if own_holds else others[0] if others else None


def select_block(holds: Sequence[T], caller: object) -> T | None:
    """Return the hold that the caller ends by exiting a block.

    The caller's own holds come first, because it may have released the lock inside the block and
    acquired it again. It exits another caller's block if it closes a generator or an exit stack.
    """
    candidates = list(holds)
    own_holds = [hold for hold in reversed(candidates) if hold.caller == caller]
    # `max` returns the first block, or the first hold if there is no block.
    return max(own_holds or candidates, key=lambda hold: hold.is_block, default=None)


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
