"""The node's view of its own disk: slow syncs, free space and damaged data.

On each tick, the monitor passes a `DiskCondition` to the state machine, which decides whether the
roles change (see `core/replication/step_down.py`). The monitor also starts the repair or the rescue
of a running node, and the release of unused space.

The monitor times the commits that happen anyway. A node whose own syncs are slow waits longer
before it treats its peer as failed. With a witness, a requested promotion also waits longer for a
slow replica.

The background scan reads about 1,000 rows per second, and pauses for 60 s between passes.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator
from functools import partial

from secure_store.config import Config, ConfigError
from secure_store.core.replication.effects import DiskCondition
from secure_store.core.replication.messages import DISK_FULL, DISK_SLOW, Mode, Role
from secure_store.core.replication.pair import Phase
from secure_store.node.engine import TICK_INTERVAL_S, Engine
from secure_store.node.lifecycle.proof import LogFacts, find_peer
from secure_store.node.outcome import Outcome
from secure_store.node.write_gate import WriteGate
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.data_dir import mark_original
from secure_store.storage.database.damage import is_damage_error
from secure_store.storage.database.row_index import RowIndex
from secure_store.storage.integrity.rescue import OpenFiles
from secure_store.storage.integrity.scan import Scan, is_unreadable
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.lifecycle.disk.condition import DiskReport
from secure_store.vendor.nodekit.lifecycle.disk.latency import RecentLatency, StallTimer
from secure_store.vendor.nodekit.lifecycle.disk.scan import ScanSchedule
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from secure_store.vendor.nodekit.lifecycle.set_aside import SET_ASIDE_PREFIX

log = logging.getLogger(__name__)

TICK_MS = round(TICK_INTERVAL_S * 1000)
SLOW_SYNC_MS = 150  # A shorter sync does not affect any timeout.
PROBED_SYNC_MS = 500  # After a sync this long, the node keeps measuring its disk while idle.
STALL_MS = 1_000  # A commit that takes this long is a fault.
AUDIT_FAULT_MS = 300  # How long the audit log must stay unavailable to count as a fault.
RECOVERY_MS = 3_000  # A slow disk counts as healthy again after this long without a slow sync.
PEAK_WINDOW_MS = 10_000  # The window from which the longest recent sync is taken.
OUTLIER_FACTOR = 4  # A replica rejects links only if its disk is this many times slower.
MARKER_SYNC_INTERVAL_MS = 1_000
FILE_CHECK_INTERVAL_MS = 250
RESCUE_DELAY_MS = 1_000  # How long a primary that has lost its files waits for a takeover.
SCAN_INTERVAL_S = 60.0  # The pause before each pass of the scan.
SCAN_PAUSE_S = 0.25  # The pause between two batches, each of which takes about 2 ms.


class DiskMonitor:
    """The source of the node's `DiskCondition`. Use it only on the event loop.

    Stalls are counted in ticks, so that a suspended process does not blame its disk.

    Attributes:
        damage: A description of the damaged data, or "" if none is known. It may contain a key's
            name, so only the log shows it.
        files: The watch of the database's open files.
    """

    def __init__(
        self,
        config: Config,
        engine: Engine,
        lifecycle: Lifecycle,
        writes: WriteGate,
        audit: AuditLog,
        outcome: Outcome,
    ) -> None:
        self._config = config
        self._path = config.data_dir / "store.db"
        self._engine = engine
        self._lifecycle = lifecycle
        self._writes = writes
        self._audit = audit
        self._outcome = outcome
        self.files = OpenFiles(config.data_dir)
        self._lost_at_ms: int | None = None  # When one of those files was found to be lost.
        self._is_data_verified = asyncio.Event()  # Clear while the node may be an outdated copy.
        self.damage = ""
        self._scans = ScanSchedule(config.data_dir, SCAN_INTERVAL_S)
        self._slow_at_ms = 0
        self._next_file_check_ms = 0
        self._stall = StallTimer(TICK_MS)
        self._latency = RecentLatency(SLOW_SYNC_MS, RECOVERY_MS, PEAK_WINDOW_MS)
        self._report = DiskReport(
            config.data_dir, slow_ms=STALL_MS, when_full="rejecting new values"
        )
        self._audit_failure_ms = 0  # For how long the audit log has been unavailable.
        self._next_marker_sync_ms = 0

    # Ticks

    def check(self, now_ms: int) -> DiskCondition:
        """Measure the disk, start the work that is due, and return the disk's condition."""
        writer, state = self._engine.writer, self._engine.state
        self._measure_syncs(now_ms)
        self._check_files(now_ms)
        if not state.is_unverified_copy:
            self._is_data_verified.set()
        is_audit_failing = self._audit.unavailable_reason() is not None
        self._audit_failure_ms = self._audit_failure_ms + TICK_MS if is_audit_failing else 0
        if now_ms >= self._next_marker_sync_ms:
            self._next_marker_sync_ms = now_ms + MARKER_SYNC_INTERVAL_MS
            # A node without a link commits nothing, so only this shows that its disk has recovered.
            links = self._engine.links
            needs_probe = self._latency.peak_ms >= PROBED_SYNC_MS or links.needs_sync_delay
            links.needs_sync_delay = False
            writer.sync_marker(even_if_unchanged=needs_probe)
        if state.session is None or state.session.phase is not Phase.INSTALLING:
            writer.discard_staged_rows()
        self._report.set_full(self._writes.is_disk_full())
        has_spare_space = self._writes.has_spare_space()
        writer.release_space(is_space_low=not has_spare_space)
        # Until a primary has shown that it has all of this node's records, the damaged copy is
        # better than none.
        if self.damage and self._follows_intact_primary():
            self._outcome.request_repair(self.damage)
        return DiskCondition(
            self._fault(),
            self._latency.peak_ms,
            has_spare_space,
            bool(self.damage),
            self._slow_at_ms,
        )

    def _follows_intact_primary(self) -> bool:
        session, peer = self._engine.state.session, find_peer(self._lifecycle.running_peers())
        is_peer_damaged = peer is not None and peer.decode_detail(LogFacts).has_damaged_rows
        return session is not None and session.primary_durable_seq > 0 and not is_peer_damaged

    def _check_files(self, now_ms: int) -> None:
        """Stop the node if a file of its database is lost, after a handover if one is possible."""
        if self._lost_at_ms is None:
            if now_ms < self._next_file_check_ms:
                return
            self._next_file_check_ms = now_ms + FILE_CHECK_INTERVAL_MS
            if (path := self.files.find_lost()) is None:
                return
            self._lost_at_ms = now_ms
            if self.files.has_moved():
                log.error("%s was moved or unmounted. This node stops", path.parent)
            else:
                log.error("%s was deleted or replaced. This node saves its open database", path)
        session = self._engine.state.session
        is_live = session is not None and session.phase is Phase.LIVE
        if not is_live or now_ms >= self._lost_at_ms + RESCUE_DELAY_MS:
            self._outcome.request_rescue()

    def _measure_syncs(self, now_ms: int) -> None:
        timer = self._engine.writer.timer
        stall_ms = self._stall.tick(now_ms, timer.finished_count if timer.is_running else None)
        delay_ms = max(stall_ms, timer.take_longest_inline_ms())
        if delay_ms >= SLOW_SYNC_MS:
            self._slow_at_ms = now_ms
            self._engine.writer.prefer_thread()
        peak_ms = self._latency.record(now_ms, delay_ms)
        self._engine.links.announce_sync_delay(peak_ms)
        self._report.set_latency(peak_ms)

    def _fault(self) -> str:
        if self._stall.duration_ms >= STALL_MS:
            return DISK_SLOW
        if self._writes.is_disk_full():
            return DISK_FULL
        if self._audit_failure_ms >= AUDIT_FAULT_MS:
            return "Audit log unavailable"
        return "Stored data is damaged" if self.damage or self._lost_at_ms is not None else ""

    def rejects_links(self) -> bool:
        """Return whether this is a replica whose disk is too slow to accept a new link.

        Each link makes the primary's writes wait for the replica again, for up to a second. If the
        primary's disk is about as slow, rejecting the link would only prevent a failover.
        """
        desired = self._engine.state.desired
        # In `strict` mode, a slow replica is better than none.
        is_optional = desired.role is Role.REPLICA and desired.mode is Mode.AVAILABLE
        is_outlier = self._latency.peak_ms > OUTLIER_FACTOR * self._engine.links.peer_sync_delay_ms
        return self._report.is_slow and is_optional and is_outlier

    # Damage

    def report_error(self, error: Exception) -> bool:
        """Record the damage that an error of a read shows. Return False if it shows none."""
        if not is_damage_error(error):
            return False
        self.report_damage(str(error))
        return True

    def report_damage(self, description: str) -> None:
        """Record that some stored data is damaged, although the node can keep running."""
        damage = f"{self._path} is damaged: {description}"
        if not self.damage:
            log.error("%s. %s", damage, self._describe_remedy())
        self.damage = damage

    def is_unreadable(self, keyring: Keyring) -> bool:
        """Return whether known damage makes the whole database unreadable."""
        return bool(self.damage) and is_unreadable(self._path, keyring)

    def can_repair(self) -> bool:
        """Return whether the other node is connected and has every write."""
        session = self._engine.state.session
        return session is not None and session.phase in (Phase.LIVE, Phase.FOLLOWING)

    async def mark_original_when_verified(self) -> None:
        """Mark the data directory as the original, as soon as its data is known to be current."""
        await self._is_data_verified.wait()
        await asyncio.to_thread(mark_original, self._path.parent)

    def _describe_remedy(self) -> str:
        peer_id = self._engine.state.desired.peer_id
        if peer_id:
            return f"This node repairs itself as soon as {peer_id} is connected and has every write"
        return f"Run {self._config.doctor_command()}, and see docs/data-directories.md"

    async def scan_forever(self, keyring: Keyring, row_index: RowIndex | None) -> None:
        """Verify all stored rows slowly and repeatedly, until canceled."""
        await self._scans.run(partial(self._scan, keyring, row_index), ConfigError)

    async def _scan(self, keyring: Keyring, row_index: RowIndex | None) -> AsyncGenerator[float]:
        scan, previous_damage = Scan(self._path, keyring, row_index), self.damage
        await asyncio.to_thread(scan.run_batch)
        while not scan.is_finished:
            yield SCAN_PAUSE_S
            await asyncio.to_thread(scan.run_batch)
        if scan.damage:
            self.report_damage(scan.damage)
        elif self.damage and self.damage is previous_damage:
            self.damage = ""  # The damaged rows have been deleted.
            log.warning("%s no longer contains damaged rows", self._path)

    # Reports

    def problem(self) -> str | None:
        """Return a description of the disk's problem that reveals no key, or None."""
        state = self._engine.state
        if shortage := self._writes.copy_shortage():
            return shortage
        if state.desired.repair is not None:
            peer_id, target_seq = state.desired.peer_id, state.desired.first_copy_seq
            if state.session is None:
                return (
                    f"Repairing store.db: waiting for {peer_id}. If that node is lost or is being "
                    f"repaired too, see docs/data-directories.md{self._lifecycle.fresh_start}."
                )
            if state.session.phase is Phase.INSTALLING:
                return (
                    f"Repairing store.db: {state.session.rows_staged} rows copied from {peer_id}."
                )
            return (
                f"Repairing store.db: {state.visible_seq} of {target_seq} records copied from "
                f"{peer_id}."
            )
        if self.damage:
            return f"store.db is damaged. {self._describe_remedy()}."
        if self._report.is_slow:
            return "The disk is slow or hung: a sync takes over 1 s."
        return "The disk is full." if self._writes.is_disk_full() else None

    def gauges(self) -> dict[str, int]:
        """Return the metrics of the disk."""
        return {
            "disk_slow": int(self._report.is_slow),
            "disk_full": int(self._writes.is_disk_full()),
            "disk_damaged": int(bool(self.damage) or self._engine.state.desired.repair is not None),
            "disk_scans": self._scans.pass_count,
            "damaged_copies": len(list(self._path.parent.glob(f"{SET_ASIDE_PREFIX}*"))),
        }
