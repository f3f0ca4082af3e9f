"""Logging of heartbeats and the election timer, for the slow timers of `--classroom`."""

from __future__ import annotations

from collections.abc import Callable

from lock_manager.core.raft import Role
from lock_manager.core.raft.core import RaftCore

LOOK_S = 0.25


class Countdown:
    """A poller that logs each heartbeat and counts down the seconds to an election."""

    def __init__(
        self,
        core: RaftCore,
        heartbeat_ms: int,
        name: Callable[[int], str],
        tell: Callable[[str], None],
    ) -> None:
        self._core = core
        self._late_ms = heartbeat_ms + heartbeat_ms // 2
        self._name = name
        self._tell = tell
        self._deadline_ms = 0
        self._since_ms = 0
        self._left_s = 0

    def look(self, now_ms: int) -> None:
        """Log any change in the core's timer since the previous call."""
        core = self._core
        if core.is_bootstrapping:
            return
        deadline_ms = core.next_deadline_ms
        left_s = max(0, deadline_ms - now_ms + 999) // 1000
        leader = None if core.leader_id is None else self._name(core.leader_id)
        if deadline_ms != self._deadline_ms:
            self._deadline_ms, self._since_ms, self._left_s = deadline_ms, now_ms, left_s
            if core.role is Role.LEADER:
                self._tell(f"sent heartbeats for term {core.term}")
            elif leader is not None:
                self._tell(f"heartbeat from {leader}: election timer reset to {left_s} s")
            else:
                self._tell(f"no leader: election timer set to {left_s} s")
        elif core.role is not Role.LEADER and left_s < self._left_s:
            self._left_s = left_s
            if leader is None:
                self._tell(f"no leader: election in {left_s} s")
            elif now_ms - self._since_ms >= self._late_ms:
                self._tell(f"no heartbeat from {leader}: election in {left_s} s")
