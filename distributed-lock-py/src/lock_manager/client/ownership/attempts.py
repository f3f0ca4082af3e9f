"""`Attempt`, the steps of ownership that every acquire of either client takes."""

from functools import partial
from typing import Any

from lock_manager.client.claims import CallerClaim
from lock_manager.client.errors import LockHeld, LockTimeout
from lock_manager.client.ownership import contexts
from lock_manager.client.ownership.holds import AnyHold
from lock_manager.client.ownership.nesting import ClientHolds
from lock_manager.client.ownership.owners import Caller, Owner
from lock_manager.client.ownership.selection import LockHolds
from lock_manager.client.ownership.statements import take_statement
from lock_manager.client.specs import LockSpec


class Attempt:
    """One call of `acquire`, or the entry of one block.

    The lock shares the claim that `find_reentered` returns, or passes a new one to `prepare`. It
    then reports the outcome with `succeed` or `fail`.

    Args:
        lock_holds: The holds of the lock object.
        client_holds: The holds of its client.
        caller: The origin of the call.
        is_block: Whether the caller is entering a block.
        owner: The owner of an earlier hold that this attempt restores, if any.
    """

    _advice = ""  # The remedy for a reentrant request that may wait for its own thread or task.

    def __init__(
        self,
        lock_holds: LockHolds[Any],
        client_holds: ClientHolds,
        caller: Caller,
        *,
        is_block: bool,
        owner: Owner | None = None,
    ) -> None:
        self.lock_holds = lock_holds
        self.client_holds = client_holds
        self.is_block = is_block
        self.statement = take_statement(caller.frame) if is_block else None
        self.is_direct = self.statement is not None and self.statement.is_direct
        self.owner = owner or Owner(caller, is_statement=self.is_direct)
        self._caller = caller
        self._predecessors = [] if is_block else lock_holds.predecessors(caller)
        self._candidates: dict[AnyHold, bool] | None = None  # None if there are many.
        if not client_holds.has_many(caller):
            self._candidates = client_holds.candidates(caller)

    def find_reentered(self, spec: LockSpec, wait_ms: int | None) -> Any:
        """Return the caller's claim that the request shares. See `ClientHolds.find_reentered`."""
        return self.client_holds.find_reentered(
            self._candidates, self._caller, spec, wait_ms, is_block=self.is_block
        )

    def prepare(self, claim: CallerClaim) -> None:
        """Relate a new claim to the locks that its caller holds while it waits."""
        caller, holds = self._caller, self.client_holds
        if claim.spec.options.reentrant:
            self._advice = holds.warn_if_not_reentered(caller, claim.spec)
        if self._candidates is None:
            outer = holds.first_claim(caller)
            claim.find_holding = partial(holds.find_all_holding, caller, claim.spec)
        else:
            claim.holding, outer = holds.find_holding(self._candidates, caller, claim.spec)
            self._candidates = None
            if caller.is_async:
                caller.drop_frames()
        if outer is not None:
            claim.nest_in(outer)

    def succeed[T: AnyHold](self, hold: T) -> list[T]:
        """Activate a granted hold, and return the lost holds that the lock must end in its place.

        Reentrant holds are not replaced, because each of them has its own `release`.
        """
        hold.is_active, hold.claim.find_holding = True, None
        self.client_holds.add(hold)
        contexts.add(hold)
        self.lock_holds.add(hold)  # From here on, another thread can release the hold.
        if not self._predecessors:
            return []
        hold.first_number = self._predecessors[0].first_number
        if hold.claim.spec.options.reentrant:
            return []
        return self.lock_holds.replace(
            [each for each in self._predecessors if not each.is_block and each.handle.lost]
        )

    def fail(self, claim: CallerClaim, error: BaseException) -> None:
        """Record the caller unless it has an earlier hold, and add any advice to the error."""
        claim.find_holding = None  # It refers to the caller's frames.
        if not self._predecessors:
            self.lock_holds.add_failure(self.owner)
        if self._advice and isinstance(error, LockHeld | LockTimeout):
            error.args = (f"{error}: {self._advice}",)
