"""Heartbeats and the election timer, told as they pass: only in class, where they are slow."""

from __future__ import annotations

from collections.abc import Callable

from lock_manager.core.raft import Role
from lock_manager.core.raft.core import RaftCore

LOOK_S = 0.25


class Countdown:
    """Looks at the core now and then, and says what is new: a heartbeat, or another second of a
    leader's silence."""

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
        self._since_ms = 0  # when the timer was last set
        self._left_s = 0

    def look(self, now_ms: int) -> None:
        core = self._core
        if core.is_bootstrapping:
            return
        deadline_ms = core.next_deadline_ms
        left_s = max(0, deadline_ms - now_ms + 999) // 1000
        leader = None if core.leader_id is None else self._name(core.leader_id)
        if deadline_ms != self._deadline_ms:
            self._deadline_ms, self._since_ms, self._left_s = deadline_ms, now_ms, left_s
            if core.role is Role.LEADER:
                self._tell(f"heartbeat to all, term {core.term}")
            elif leader is not None:
                self._tell(f"heartbeat from {leader}: the election timer starts anew at {left_s} s")
            else:
                self._tell(f"no leader: the election timer starts at {left_s} s")
        elif core.role is not Role.LEADER and left_s < self._left_s:
            self._left_s = left_s
            if leader is None:
                self._tell(f"no leader: election in {left_s} s")
            elif now_ms - self._since_ms >= self._late_ms:
                self._tell(f"no heartbeat from {leader}: election in {left_s} s")
