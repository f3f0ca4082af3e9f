"""The supervision of this member's disk. `core/replication/disk_health.py` has the rules.

A node measures the speed of the disk of `--data_dir` only. A hung disk that holds nothing but the
file of `--store=sqlite:PATH` causes no failover.
"""

import asyncio
import logging

from msgspec.structs import replace

from mesi_cache.clock import now_ms
from mesi_cache.core.machine import Machine
from mesi_cache.core.replication.disk_health import (
    SLOW_SYNC_MS,
    STALLED_SYNC_MS,
    DiskFault,
    DiskPolicy,
)
from mesi_cache.core.replication_messages import DiskStatus, Withdrawal
from mesi_cache.node.executor import StepExecutor
from mesi_cache.node.failover import Failover
from mesi_cache.storage.directory.disk_probe import DiskProbe
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.vendor.nodekit.lifecycle.disk.condition import DiskReport
from mesi_cache.vendor.nodekit.system.polling import next_poll_s
from mesi_cache.vendor.nodekit.system.tasks import BackgroundTasks

log = logging.getLogger(__name__)

POLL_INTERVAL_MS = 250
RESULT_TTL_MS = 1_000  # An older probe is no evidence about the disk's present state.
IDLE_PROBE_INTERVAL_MS = 10_000
SPARE_PRECISION_BITS = 4


class SyncTimer:
    """The duration of the latest probes.

    The duration is limited by the number of polls, because a pause of the process would otherwise
    count as a slow disk.
    """

    def __init__(self, probe: DiskProbe, tasks: BackgroundTasks) -> None:
        self._probe = probe
        self._tasks = tasks
        self._pending_polls: int | None = None  # Since the current probe began. None without one.
        self._result_ms = 0  # The duration of the latest probe, or 0 if that is outdated.
        self._finished_ms = now_ms()

    def poll(self, *, is_needed: bool, are_all_peers_slow: bool, log_sync_ms: float) -> int:
        """Start a probe if one is needed or due, and return the value of `DiskStatus.sync_ms`.

        Args:
            is_needed: Whether this member or a peer needs a current result.
            are_all_peers_slow: Whether every peer that could take over reports a slow disk.
            log_sync_ms: The duration of the write log's fastest sync since the previous poll.
        """
        if self._pending_polls is not None:
            self._pending_polls += 1
            return max(self._result_ms, self._pending_polls * POLL_INTERVAL_MS)
        age_ms = now_ms() - self._finished_ms
        # If all disks are slow, no member can withdraw. Constant probes would only delay the real
        # work, and on a shared disk they would keep each other slow forever. A fast sync of the log
        # ends the pause, because an outdated result would keep a hung peer from withdrawing.
        are_all_slow = are_all_peers_slow and min(self._result_ms, log_sync_ms) >= SLOW_SYNC_MS
        if are_all_slow and age_ms <= IDLE_PROBE_INTERVAL_MS:
            return self._result_ms
        if age_ms > RESULT_TTL_MS:
            self._result_ms = 0
        if is_needed or self._result_ms >= SLOW_SYNC_MS or age_ms > IDLE_PROBE_INTERVAL_MS:
            self._pending_polls = 0
            self._tasks.spawn(self._measure())
        return self._result_ms

    async def _measure(self) -> None:
        started_ms = now_ms()
        await self._probe.sync()
        self._finished_ms = now_ms()
        limit_ms = ((self._pending_polls or 0) + 1) * POLL_INTERVAL_MS
        self._result_ms = int(min(self._finished_ms - started_ms + 1, limit_ms))
        self._pending_polls = None


class DiskMonitor:
    """The task that measures the disk, reports it to the peers, and withdraws the member."""

    def __init__(
        self, machine: Machine, memory: MainMemory, executor: StepExecutor, failover: Failover
    ) -> None:
        self._machine = machine
        self._memory = memory
        self._executor = executor
        self._failover = failover
        self._timer = SyncTimer(memory.probe, executor.tasks)
        self._policy = DiskPolicy()
        self._status = DiskStatus()
        self._awaited_work: object = None  # What waited for the disk at the previous poll.
        self.report = DiskReport(
            memory.directory, slow_ms=STALLED_SYNC_MS, when_full="accepting only deletes"
        )

    async def run(self) -> None:
        """Poll until canceled."""
        while True:
            await asyncio.sleep(next_poll_s(POLL_INTERVAL_MS / 1000))
            self._poll()

    def _poll(self) -> None:
        machine, previous_fault = self._machine, self._policy.fault
        replication, at_ms = machine.replication, now_ms()
        heartbeats = replication.detector.live_heartbeats(at_ms).values()
        slow_count = sum(item.disk.sync_ms >= SLOW_SYNC_MS for item in heartbeats if item.disk)
        has_backups = replication.is_running and replication.view.has_backups
        self._status = self._measure(
            needs_probe=slow_count > 0 or previous_fault is DiskFault.SLOW,
            are_all_peers_slow=not has_backups or 0 < slow_count == len(heartbeats),
        )
        peers = [item.disk for item in heartbeats if item.disk and not item.is_leaving]
        majority = len(machine.membership.members.names) // 2 + 1
        own = self._status_for_policy()
        self._policy.update(at_ms, own, peers if has_backups else (), majority)
        self._update_eviction(own, peers, majority)
        self._log_changes(previous_fault)
        withdrawal = Withdrawal.NONE
        if has_backups and (self._memory.damage or self._policy.fault):
            withdrawal = Withdrawal.DAMAGE if self._memory.damage else Withdrawal.DISK
        if (self._status, withdrawal) != (replication.disk, replication.withdrawal):
            self._executor.run(replication.report_disk, self._status, withdrawal)
        self._failover.install_unsaved_view()
        if self._policy.fault is DiskFault.FULL:
            self._failover.discard_keys_if_replaced()

    def _status_for_policy(self) -> DiskStatus:
        """Return this disk's status, with the space of `RESTART_MARGIN` counted as unavailable.

        A node with `--store_bytes` thereby hands over or evicts before the disk rejects writes.
        It takes its keys back only if that space then remains free.
        """
        status, usage = self._status, self._memory.unsaved.usage
        if usage is None:
            return status
        room_mb = (usage.restart_disk_limit_bytes - usage.total_bytes) / (1 << 20)
        spare_mb = int(min(status.spare_mb, max(0, room_mb)))
        return replace(status, is_full=status.is_full or room_mb < 0, spare_mb=spare_mb)

    def _update_eviction(self, own: DiskStatus, peers: list[DiskStatus], majority: int) -> None:
        replication, usage = self._machine.replication, self._memory.unsaved.usage
        if usage is None:
            return
        view, heartbeats = replication.view, replication.detector.live_heartbeats(now_ms())
        has_reports = any(item.disk for item in heartbeats.values())
        if view.has_backups and not (has_reports and replication.is_in_view):
            # This member is starting, is cut off, or has handed over its keys.
            usage.disk_eviction.suspend(now_ms())
        else:
            has_only_copies = bool(view.failed) and self._machine.settings.me in view.homes
            is_replaceable = view.has_backups and len(peers) >= majority and not has_only_copies
            usage.disk_eviction.update(now_ms(), own, peers, is_replaceable=is_replaceable)

    def _measure(self, *, needs_probe: bool, are_all_peers_slow: bool) -> DiskStatus:
        commit_log, agreement = self._memory.log, self._machine.replication.agreement
        work = commit_log.awaited_position or agreement.is_saving or None
        is_waiting, self._awaited_work = work is not None and work == self._awaited_work, work
        sync_ms = self._timer.poll(
            is_needed=needs_probe or is_waiting,
            are_all_peers_slow=are_all_peers_slow,
            log_sync_ms=commit_log.take_fastest_sync_ms(),
        )
        # A byte of headroom stands for three bytes of space. See `free_space.py`.
        spare_mb = max(0, 3 * commit_log.headroom_bytes) >> 20
        # Each change of the status causes a heartbeat, so keep only the leading bits.
        spare_mb -= spare_mb % (1 << max(0, spare_mb.bit_length() - SPARE_PRECISION_BITS))
        return DiskStatus(sync_ms, commit_log.is_full, commit_log.used_bytes >> 20, spare_mb)

    def _log_changes(self, previous_fault: DiskFault | None) -> None:
        directory = self._memory.directory
        self.report.set_latency(self._status.sync_ms)
        self.report.set_full(self._status.is_full)
        if self._policy.fault and not previous_fault:
            log.warning("%s", self.withdrawal_reason)
        elif previous_fault and not self._policy.fault:
            log.info("the disk of %s has recovered: taking back this node's keys", directory)

    @property
    def withdrawal_reason(self) -> str:
        """The message that explains this member's withdrawal, or "" if its disk is in use."""
        if self._policy.fault is None:
            return ""
        is_full = self._policy.fault is DiskFault.FULL
        state = "full" if is_full else "slow or hung"
        end = (
            "this disk has room for them. Enlarge the disk, or delete values"
            if is_full
            else "it has recovered"
        )
        return (
            f"The disk of {self._memory.directory} is {state}: the other members store this "
            f"node's keys until {end}"
        )

    def warnings(self) -> list[str]:
        """Return the problems of this member's disk and of its peers' disks."""
        warnings = [self.report.describe_slowness()] if self.report.is_slow else []
        for name, status in self._machine.replication.detector.live_heartbeats(now_ms()).items():
            disk = status.disk
            if disk is not None and (disk.is_full or disk.sync_ms >= STALLED_SYNC_MS):
                state = "full" if disk.is_full else "slow or hung"
                warnings.append(f"the disk of {self._machine.id_of(name)} is {state}")
        return warnings
