"""`Attempt`, the steps of ownership that every acquire of either client takes."""

from typing import Any

from lock_manager.client.claims import CallerClaim
from lock_manager.client.errors import DeadlockDetected, LockHeld, LockTimeout
from lock_manager.client.ownership import contexts
from lock_manager.client.ownership.callers import Caller
from lock_manager.client.ownership.holds import AnyHold
from lock_manager.client.ownership.nesting import ClientHolds
from lock_manager.client.ownership.selection import LockHolds
from lock_manager.client.ownership.statements import Statement


class Attempt:
    """One call of `acquire`, or the entry of one block.

    The lock creates a hold for the claim that `ClientHolds.find_reentered` returns, or for a new
    claim. It then reports the outcome with `succeed` or `fail`.

    Args:
        lock_holds: The holds of the lock object.
        client_holds: The holds of its client.
        caller: The origin of the call.
        statement: The statement that enters the block, if it is known.
        is_block: Whether the caller is entering a block.
    """

    def __init__(
        self,
        lock_holds: LockHolds[Any],
        client_holds: ClientHolds,
        caller: Caller,
        statement: Statement | None,
        *,
        is_block: bool,
    ) -> None:
        self._lock_holds = lock_holds
        self._client_holds = client_holds
        self._caller = caller
        self._statement = statement
        self._is_block = is_block
        caller.requested_locks.add(lock_holds)

    def create_hold[T: AnyHold](self, hold_class: type[T], claim: CallerClaim) -> T:
        """Return a hold that is not active yet."""
        hold = hold_class(self._caller, claim, self._lock_holds, self._client_holds, self._is_block)
        if self._statement is not None:
            self._statement.hold, hold.has_statement = hold, True
        return hold

    def succeed(self, hold: AnyHold) -> None:
        """Activate a granted hold, and end the lost holds that it replaces.

        A named owner's reentrant holds are not replaced, because each has its own `release`.
        """
        hold.is_active, hold.claim.find_holding = True, None
        self._client_holds.add(hold)
        contexts.add(hold)
        self._lock_holds.add(hold)  # From here on, another thread can release the hold.
        has_named_reentry = hold.claim.spec.options.reentrant and self._caller.name is not None
        if not (hold.is_block or has_named_reentry):
            self._lock_holds.replace_lost(hold)

    def fail(self, claim: CallerClaim, error: BaseException) -> None:
        """Add advice to an error that the default owner may have caused."""
        claim.find_holding = None  # It refers to the claim.
        if self._caller.name is not None:
            return
        if isinstance(error, DeadlockDetected):
            advice = "If a lock of this caller belongs to another job, give that job its own owner="
            error.args = (f"{error}. {advice}",)
        elif isinstance(error, LockHeld | LockTimeout) and claim.spec.options.reentrant:
            advice = "To reenter the hold of another thread or task, pass the same owner= to both"
            error.args = (f"{error}. {advice}",)
