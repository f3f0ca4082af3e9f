"""Holds, and the lookup of a caller's holds. Both clients use this module."""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Hashable, Iterable
from contextvars import ContextVar
from itertools import count
from types import FrameType
from typing import Any, Generic, TypeVar

from lock_manager.client._inspection import sweeper
from lock_manager.client.errors import InvalidArgument, LockError, LockHeld, LockTimeout, NestedLock
from lock_manager.client.owners import Caller, Owner
from lock_manager.client.protocol import Acquisition
from lock_manager.client.specs import LockSpec
from lock_manager.client.statements import Statement
from lock_manager.vendor.nodekit.client.arguments import Duration, to_milliseconds

_serial_numbers = count()
_context_holds: ContextVar[tuple[weakref.ref[Any], ...]] = ContextVar("holds", default=())
"""The holds that were acquired in this context, or in one that it was copied from."""


class CallerClaim(Acquisition):
    """A request for locks by one caller.

    Attributes:
        is_block: Whether the claim belongs to a `with` block. No other caller can release it.
        holds: The holds that share this claim. There are several if the lock was reentered.
        is_closed: Whether the last hold has ended, so that no hold can join.
        holds_mutex: Guards `holds` and `is_closed`, because the threads of one owner may reenter
            and release concurrently. It is reentrant for signal handlers and finalizers.
    """

    def __init__(self, spec: LockSpec, client_id: str, *, is_block: bool) -> None:
        super().__init__(spec, client_id)
        self.is_block = is_block
        self.holds: set[Any] = set()
        self.is_closed = False
        self.holds_mutex = threading.RLock()


C = TypeVar("C", bound=CallerClaim)
H = TypeVar("H")


class Hold(Generic[C, H]):
    """One successful acquisition through a lock object. Reentrant holds share a claim.

    Attributes:
        is_block: Whether the hold began with entering a block, and not with `acquire`.
        is_direct: Whether that block is a `with` statement on the lock itself.
        number: A serial number, which is higher for later holds.
        first_number: The number of the first of the holds that the owner has through this object.
        was_released_by_handle: Whether the exit of the hold's block has nothing left to release.
        indexes: The indexes that contain the hold, with its keys. Empty once the hold has ended.
    """

    def __init__(self, claim: C, handle: H, owner: Owner, *, is_block: bool) -> None:
        self.claim = claim
        self.handle = handle
        self.owner = owner
        self.is_block = is_block
        self.is_direct = False
        self.number = self.first_number = next(_serial_numbers)
        self.was_released_by_handle = False
        self.indexes: dict[HoldIndex[Any], list[Hashable]] = {}

    def enter_context(self) -> None:
        """Record the hold in the current context, and drop the records that no longer matter."""
        others = [
            reference
            for reference in _context_holds.get()
            if (hold := reference()) is not None and hold.indexes and hold.needs_context
        ]
        _context_holds.set((*others, weakref.ref(self)))

    def add_block(self, frame: FrameType | None) -> None:
        """Share the hold with a generator that ends before the hold does."""
        if frame is not None and self.owner.scope is not None:
            self.owner.scope.add_block(frame)
            for index in list(self.indexes):
                index.add(self)

    def join_claim(self) -> bool:
        """Add the hold to its claim. Return false if the claim's last hold has already ended."""
        claim = self.claim
        with claim.holds_mutex:
            if not claim.is_closed:
                claim.holds.add(self)
            return not claim.is_closed

    def end(self) -> bool:
        """End the hold, and return whether its claim has no other. This can be repeated."""
        for index in list(self.indexes):
            index.discard(self)
        claim = self.claim
        with claim.holds_mutex:
            claim.holds.discard(self)
            claim.is_closed = not claim.holds
            return claim.is_closed

    @property
    def needs_context(self) -> bool:
        """Whether later code in the hold's context may have to find the hold there."""
        scope = self.owner.scope
        return self.is_direct if scope is None else not scope.has_left_context

    def pair_with(self, statement: Statement | None) -> None:
        """Make the exit of `statement` end this hold."""
        if statement is not None:
            statement.hold, self.is_direct = self, statement.is_direct


T = TypeVar("T", bound=Hold[Any, Any])


class HoldIndex(Generic[T]):
    """A set of holds, in which a caller finds its own without visiting those of other callers.

    Threads, signal handlers and finalizers use an index concurrently, so it has no mutex.
    """

    def __init__(self) -> None:
        self._buckets: dict[Hashable, dict[T, None]] = {}

    def add(self, hold: T) -> None:
        """Add a hold, or update it after its scope has grown."""
        keys = hold.indexes[self] = self._keys_of(hold)
        for key in keys:
            bucket = {hold: None}
            if self._buckets.setdefault(key, bucket) is not bucket:
                self._link(key, hold)

    def discard(self, hold: T) -> None:
        """Remove a hold if it is present."""
        self.unlink(hold)
        hold.indexes.pop(self, None)

    def unlink(self, hold: T) -> None:
        """Stop keeping a hold alive. It can then be found only through its context."""
        for key in hold.indexes.get(self, ()):
            bucket = self._buckets.get(key, {})
            bucket.pop(hold, None)
            if not bucket:
                for added_meanwhile in list(self._buckets.pop(key, ())):
                    self._link(key, added_meanwhile)

    def candidates(self, caller: Caller) -> dict[T, bool]:
        """Return the holds that may concern a caller, and whether each is in its context."""
        holds: dict[T, bool] = {}
        if buckets := self._buckets:
            keys: list[Hashable] = [("owner", caller.name)]
            if caller.name is None:
                keys = [caller.worker, caller.requester, *caller.stack]
            for bucket in filter(None, map(buckets.get, keys)):
                holds.update(dict.fromkeys(bucket, False))
        for reference in _context_holds.get():
            if (hold := reference()) is not None and self in hold.indexes:
                holds[hold] = True
        return holds

    def owned_by(self, caller: Caller) -> list[T]:
        """Return the caller's holds, oldest first."""
        return select_owned(self.candidates(caller), caller)

    def _keys_of(self, hold: T) -> list[Hashable]:
        owner = hold.owner
        if owner.scope is None:
            return [("owner", owner.name)]
        return [*owner.scope.keys, owner.requester] if owner.requester else [*owner.scope.keys]

    def _link(self, key: Hashable, hold: T) -> None:
        while hold not in self._buckets.get(key, ()):  # `unlink` may remove the empty bucket.
            self._buckets.setdefault(key, {})[hold] = None


def select_owned(candidates: dict[T, bool], caller: Caller) -> list[T]:
    """Return the caller's holds among the result of `HoldIndex.candidates`, oldest first."""
    holds = [
        hold
        for hold, is_in_context in candidates.items()
        if hold.owner.matches(caller, is_in_context=is_in_context) and hold.indexes
    ]
    return sorted(holds, key=lambda hold: hold.number)


def sweep(claims: Iterable[CallerClaim], *, may_collect: bool) -> None:
    """Run `Sweeper` for the holds of these claims."""
    scopes = [hold.owner.scope for claim in list(claims) for hold in list(claim.holds)]
    sweeper.sweep(filter(None, scopes), may_collect=may_collect)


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
