"""Logging of heartbeats and the election timer, for the slow timers of `--classroom`."""

from collections.abc import Callable

from lock_manager.core.raft import Role
from lock_manager.core.raft.core import RaftCore

TRACE_INTERVAL_S = 0.25


class TimerTrace:
    """A poller that logs each heartbeat and counts down the seconds to an election."""

    def __init__(
        self,
        core: RaftCore,
        heartbeat_ms: int,
        name_of: Callable[[int], str],
        emit: Callable[[str], None],
    ) -> None:
        self._core = core
        self._heartbeat_overdue_ms = heartbeat_ms + heartbeat_ms // 2
        self._name_of = name_of
        self._emit = emit
        self._deadline_ms = 0
        self._timer_set_ms = 0
        self._remaining_s = 0

    def poll(self, now_ms: int) -> None:
        """Log any change in the core's timer since the previous call."""
        core = self._core
        if core.is_bootstrapping:
            return
        deadline_ms = core.next_deadline_ms
        remaining_s = max(0, deadline_ms - now_ms + 999) // 1000  # Round up to whole seconds.
        leader = None if core.leader_id is None else self._name_of(core.leader_id)
        # The deadline moves whenever a heartbeat is sent or the election timer is restarted.
        if deadline_ms != self._deadline_ms:
            self._deadline_ms = deadline_ms
            self._timer_set_ms = now_ms
            self._remaining_s = remaining_s
            if core.role is Role.LEADER:
                self._emit(f"sent heartbeats for term {core.term}")
            elif leader is not None:
                self._emit(f"heartbeat from {leader}: election timer reset to {remaining_s} s")
            else:
                self._emit(f"no leader: election timer set to {remaining_s} s")
        elif core.role is not Role.LEADER and remaining_s < self._remaining_s:
            self._remaining_s = remaining_s
            if leader is None:
                self._emit(f"no leader: election in {remaining_s} s")
            elif now_ms - self._timer_set_ms >= self._heartbeat_overdue_ms:
                self._emit(f"no heartbeat from {leader}: election in {remaining_s} s")
