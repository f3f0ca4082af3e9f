"""The rule that lets the waves of several leaders share one sync.

Callers that use many queues keep all leaders busy, and the leaders start their waves (see
`batching.py`) at about the same time. A node that synced the first wave immediately would make the
others wait for that sync and then for their own. The node therefore waits briefly for the leaders
that have been sending regularly.
"""

import asyncio
from collections.abc import Callable
from typing import Final

MAX_WAIT_S: Final = 0.002
"""How long a sync waits for the missing leaders, which are then not awaited for two rounds."""


class SyncGatherer:
    """The scheduler that holds back a node's log until the expected waves have arrived.

    A *round* ends when one of this node's own waves commits.

    Args:
        position: This node's position.
        hold: Makes the log delay its writes, or stop delaying them.
    """

    def __init__(self, position: int, hold: Callable[[bool], None]) -> None:
        self._position = position
        self._hold = hold
        self._loop = asyncio.get_running_loop()
        self._present: set[int] = set()
        """The leaders whose records have arrived in this round, which may include this node."""
        self._previous: set[int] = set()
        """The same for the previous round."""
        self._missing: set[int] = set()
        """The leaders that were present in both of the last two rounds, but not yet in this one."""
        self._timer: asyncio.TimerHandle | None = None
        """Set while the log is held back."""

    def on_records(self, leader: int, count: int) -> None:
        """Handle `count` records that the node at position `leader` has caused in one step.

        A wave has one record for each partition. A single record never starts a wait, so neither a
        lone call nor the load on one queue is delayed.
        """
        self._present.add(leader)
        self._missing.discard(leader)
        if not self._missing:
            self._release()
        elif self._timer is None and count > 1:
            self._hold(True)
            self._timer = self._loop.call_later(MAX_WAIT_S, self._give_up)

    def on_commit(self) -> None:
        """Start the next round, unless the commit completes a wave of the previous one."""
        if self._position in self._present:
            self._missing = self._present & self._previous
            self._previous, self._present = self._present, set()

    def _give_up(self) -> None:
        self._previous -= self._missing
        self._missing.clear()
        self._release()

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._hold(False)
