"""Configuration conflicts, during which a node must not serve because keys may have two homes."""

from math import inf

from mesi_cache.clock import now_ms

CONFLICT_TTL_MS = 2_000  # A conflict is cleared unless it is reported again.


class Conflicts(dict[str, float]):
    """The time at which each conflict was last reported, by its description.

    This is a dict so that a cache hit can test for conflicts without calling a method.
    """

    def report(self, reason: str) -> None:
        """Record that the conflict `reason` exists now."""
        self[reason] = now_ms()

    def set_lasting(self, reason: str | None) -> None:
        """Set or clear the one conflict that does not expire."""
        for previous in [previous for previous, seen_ms in self.items() if seen_ms == inf]:
            del self[previous]
        if reason is not None:
            self[reason] = inf

    def clear_reported(self) -> None:
        """Discard the conflicts of `report`."""
        self._discard_until(now_ms())

    def describe(self) -> str | None:
        """Discard the expired conflicts, and describe one of the others, if there is any."""
        if not self:
            return None
        self._discard_until(now_ms() - CONFLICT_TTL_MS)
        # A reported conflict comes first, because it can be the cause of the lasting one.
        return min(self, key=lambda reason: (self[reason] == inf, reason), default=None)

    def _discard_until(self, cutoff_ms: float) -> None:
        for reason in [reason for reason, seen_ms in self.items() if seen_ms <= cutoff_ms]:
            del self[reason]
