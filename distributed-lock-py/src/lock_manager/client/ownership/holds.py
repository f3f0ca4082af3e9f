"""`Hold`, one acquisition by one owner. Each client adds the means to release it."""

from collections.abc import Hashable, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any

from lock_manager.client.claims import CallerClaim
from lock_manager.client.ownership.owners import Caller, serial_numbers

if TYPE_CHECKING:
    from lock_manager.client.ownership.attempts import Attempt

MAX_VISITED_HOLDS = 16  # Above this, a search uses an index instead of visiting each hold.


class Hold[C: CallerClaim, H]:
    """One successful acquisition through a lock object. Reentrant holds share a claim.

    Attributes:
        handle: The application's handle. It is set once the lock is granted.
        is_block: Whether the hold began with entering a block, and not with `acquire`.
        is_direct: Whether that block is a `with` statement on the lock itself.
        number: A serial number, which is higher for later holds.
        first_number: The number of the first of the holds that the owner has through this object.
        is_active: Whether the hold has been granted and has not ended.
        is_listed: Whether requests through other lock objects can find the hold.
        has_shared_handle: Whether `acquire_handle` has returned the handle.
        is_exchanged: Whether another caller has chosen this permit among several to release.
        is_replaced: Whether the hold was lost, and its owner has acquired the lock again.
        was_released_by_handle: Whether the exit of the hold's block has nothing left to release.
        keys: The keys under which `client_holds` stores the hold.
    """

    handle: H
    is_active = is_listed = is_exchanged = is_replaced = False
    has_shared_handle = was_released_by_handle = False
    keys: Sequence[Hashable] = ()

    def __init__(self, attempt: Attempt, claim: C) -> None:
        self.claim = claim
        self.owner = attempt.owner
        self.lock_holds = attempt.lock_holds
        self.client_holds = attempt.client_holds
        self.is_block = attempt.is_block
        self.is_direct = attempt.is_direct
        self.number = self.first_number = next(serial_numbers)
        if attempt.statement is not None:
            attempt.statement.hold = self

    @property
    def needs_context(self) -> bool:
        """Whether later code in the hold's context may have to find the hold there."""
        scope = self.owner.scope
        if not self.is_listed:
            return self.is_replaced
        return self.is_direct if scope is None else not scope.has_left_context

    def add_block(self, frame: FrameType | None) -> None:
        """Share the hold with a generator that ends before the hold does."""
        if frame is not None and self.owner.scope is not None:
            self.owner.scope.add_block(frame)
            if self.is_listed:
                self.client_holds.add(self)

    def join_claim(self) -> bool:
        """Add the hold to its claim. Return false if the claim's last hold has already ended."""
        claim = self.claim
        with claim.holds_mutex:
            if claim.is_joinable:
                claim.holds.add(self)
            return claim.is_joinable

    def end(self) -> bool:
        """End the hold, and return whether its claim has no other. This can be repeated."""
        self.is_active = False
        self.lock_holds.discard(self)
        self.client_holds.discard(self)
        claim = self.claim
        with claim.holds_mutex:
            claim.holds.discard(self)
            claim.is_joinable = bool(claim.holds)
            return not claim.is_joinable


type AnyHold = Hold[Any, Any]


def select_owned[T: AnyHold](candidates: dict[T, bool], caller: Caller) -> list[T]:
    """Return the caller's holds, oldest first. See `nesting.Candidates` for the values."""
    holds = [
        hold
        for hold, is_in_context in candidates.items()
        if hold.owner.matches(caller, is_in_context=is_in_context) and hold.is_active
    ]
    return sorted(holds, key=lambda hold: hold.number)
