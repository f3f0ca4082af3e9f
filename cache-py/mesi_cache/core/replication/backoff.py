"""The timer that keeps Paxos proposers from outbidding each other forever.

A new round cancels the one in progress, which needs two round trips and two saves at a majority.
No fixed pause is long enough for every disk and network. The pause therefore starts again with
each vote, lasts at least as long as storing that vote did, and doubles with each round.

The first round of a failover starts without a pause.
"""

from mesi_cache.core.step import NEVER

MAX_DOUBLINGS = 5  # The resulting maximum also applies after a very slow save.


class ProposalBackoff:
    """The timer for this member's next round. Each view number has its own timer."""

    def __init__(self, base_ms: float) -> None:
        self._base_ms = base_ms
        self._needed_since_ms = NEVER  # Since when a new view is needed. `NEVER` while none is.
        self._saving_since_ms = NEVER  # The start of the save in progress. `NEVER` without one.
        self._save_ms = 0.0  # How long the latest save has taken.
        self._active_ms = -NEVER  # When this member was last seen proposing or saving.

    def observe(self, now_ms: float, *, is_proposing: bool, is_saving: bool) -> None:
        """Record what this member's proposer and acceptor are doing."""
        was_saving = self._saving_since_ms != NEVER
        if was_saving:
            self._save_ms = now_ms - self._saving_since_ms
        if is_proposing or is_saving or was_saving:
            self._active_ms = now_ms
        self._saving_since_ms = min(self._saving_since_ms, now_ms) if is_saving else NEVER

    def cancel(self) -> None:
        """Record that no new view is needed."""
        self._needed_since_ms = NEVER

    def schedule(self, now_ms: float, rank: int, highest_round: int) -> float:
        """Record that a new view is needed, and return the time at which to propose it.

        Args:
            now_ms: The current time.
            rank: The number of members that should propose before this one.
            highest_round: The highest round that any member is known to have started, or 0.
        """
        self._needed_since_ms = min(self._needed_since_ms, now_ms)
        turn_ms = self._needed_since_ms + rank * self._base_ms
        if not highest_round:
            return turn_ms
        doubled_ms = self._base_ms * (1 << min(highest_round - 1, MAX_DOUBLINGS))
        pause_ms = min(max(doubled_ms, self._save_ms), self._base_ms * (1 << MAX_DOUBLINGS))
        return max(turn_ms, self._active_ms + (1 + rank) * pause_ms)
