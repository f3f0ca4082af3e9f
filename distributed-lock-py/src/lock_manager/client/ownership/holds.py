"""`Hold`, one acquisition by one owner. Each client adds the means to release it."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, Protocol

from lock_manager.client.claims import CallerClaim
from lock_manager.client.ownership import contexts
from lock_manager.client.ownership.callers import Caller

MAX_VISITED_HOLDS = 16  # Above this, a search uses an index instead of visiting each hold.


class HoldIndex(Protocol):
    """A collection that lists a hold while it lasts: that of its lock object, or of its client."""

    def add(self, hold: Any) -> None:
        """Add a hold."""

    def discard(self, hold: Any) -> bool:
        """Remove a hold, and return whether it was present."""


class Hold[C: CallerClaim, H](ABC):
    """One successful acquisition through a lock object. Reentrant holds share a claim.

    Attributes:
        handle: The application's handle. It is set once the lock is granted.
        is_block: Whether the hold belongs to a block or a decorated call, and not to `acquire`.
        has_statement: Whether a `Statement` pairs the hold with the exit of its block.
        is_active: Whether the hold has been granted and has not ended.
        is_replaced: Whether the hold was lost, and its owner has acquired the lock again.
        has_shared_handle: Whether `acquire_handle` has returned the handle.
        was_released_by_handle: Whether the exit of the hold's block has nothing left to release.
    """

    handle: H
    has_statement = is_active = is_replaced = False
    has_shared_handle = was_released_by_handle = False

    def __init__(
        self,
        owner: Caller,
        claim: C,
        lock_holds: HoldIndex,
        client_holds: HoldIndex,
        is_block: bool,
    ) -> None:
        self.owner = owner
        self.claim = claim
        self.lock_holds = lock_holds
        self.client_holds = client_holds
        self.is_block = is_block

    def belongs_to(self, caller: Caller) -> bool:
        """Return whether the hold is active, and the caller is its owner."""
        is_in_context = caller.name is not None or contexts.contains(self)
        return self.is_active and self.owner.key in caller.keys and is_in_context

    def pass_to(self, caller: Caller) -> None:
        """Give the hold of a decorated generator to the caller that resumes the generator."""
        if self.is_active and not self.belongs_to(caller) and self.client_holds.discard(self):
            self.owner = caller
            self.client_holds.add(self)
            contexts.add(self)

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

    @abstractmethod
    def abandon(self) -> None:
        """End the hold in any state. Its locks are released in the background."""


type AnyHold = Hold[Any, Any]


def select_owned[T: AnyHold](holds: Iterable[T], caller: Caller) -> list[T]:
    """Return the caller's holds, oldest first."""
    own_holds = [hold for hold in holds if hold.belongs_to(caller)]
    return sorted(own_holds, key=lambda hold: hold.owner.number)
