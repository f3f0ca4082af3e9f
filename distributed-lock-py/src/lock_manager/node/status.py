"""A node's status, metrics and readiness, for the monitoring routes."""

import asyncio
from collections.abc import Mapping
from typing import Literal

from msgspec import UNSET
from msgspec.structs import asdict

from lock_manager.config import Config
from lock_manager.core.raft import (
    Role,
)
from lock_manager.core.raft.core import RaftCore
from lock_manager.metrics import Metrics
from lock_manager.node.address_check import unlisted_member_warnings
from lock_manager.node.applied_state import AppliedState
from lock_manager.node.lifecycle.disk_monitor import DiskMonitor
from lock_manager.node.lifecycle.open_directory import OpenDirectory
from lock_manager.node.lifecycle.repair import RepairPhase, RepairProgress
from lock_manager.node.member_addresses import MemberDirectory
from lock_manager.node.service import NodeService
from lock_manager.node.stalls import SAMPLE_INTERVAL_S, StallDetector
from lock_manager.node.status_schemas import MemberStatus, NodeMetrics, NodeStatus
from lock_manager.storage import Store
from lock_manager.storage.snapshots import SnapshotManager
from lock_manager.transport.peers import PeerTransport
from lock_manager.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from lock_manager.vendor.nodekit.system.polling import next_poll_s

_STATE_NAMES: Mapping[Role, Literal["LEADER", "FOLLOWER", "CANDIDATE"]] = {
    Role.LEADER: "LEADER",
    Role.FOLLOWER: "FOLLOWER",
    Role.PRE_CANDIDATE: "CANDIDATE",
    Role.CANDIDATE: "CANDIDATE",
}


class NodeMonitor:
    """An observer of a node's parts, which implements nodekit's `MonitoredNode`."""

    def __init__(
        self,
        config: Config,
        core: RaftCore,
        state: AppliedState,
        *,
        service: NodeService,
        snapshots: SnapshotManager,
        store: Store,
        disk: DiskMonitor,
        repair: RepairProgress,
        lifecycle: Lifecycle,
        directory: MemberDirectory,
        data_directory: OpenDirectory,
        links: PeerTransport,
        metrics: Metrics,
    ) -> None:
        self._config = config
        self._core = core
        self._state = state
        self._service = service
        self._snapshots = snapshots
        self._store = store
        self._disk = disk
        self._repair = repair
        self._lifecycle = lifecycle
        self._directory = directory
        self._metrics = metrics
        self._data_directory = data_directory
        self._links = links
        self._stalls = StallDetector()

    async def watch_stalls(self) -> None:
        """Sample the wait queues until canceled."""
        while True:
            await asyncio.sleep(next_poll_s(SAMPLE_INTERVAL_S))
            self._stalls.sample(self._state.machine, self._state.cluster_ms())

    def status(self) -> NodeStatus:
        """Return the body of `GET /status`."""
        leader_id, leader = self._directory.leader(self._core.configuration, self._core.leader_id)
        connected = self._links.connected
        return NodeStatus(
            state=_STATE_NAMES[self._core.role],
            term=self._core.term,
            commit_index=self._core.commit_index,
            last_index=self._core.last_index,
            snapshot_index=self._core.state.log.snapshot.index,
            id=self._config.node_id,
            leader_id=leader_id,
            leader=leader,
            applied_index=self._state.index,
            cluster_time_ms=self._state.cluster_ms(),
            locks=len(self._state.machine.table.locks),
            waiters=len(self._state.machine.table.waiters),
            peers=peer_status(self._core, self._directory, connected | {self._config.position}),
            classroom=self._config.classroom,
            directory=self._lifecycle.status(),
            repair=self._repair.describe(),
            disk_warnings=self._disk.warnings(),
            stalled_seconds=self._stalls.longest(self._state.machine),
        )

    def peer_urls(self) -> dict[str, str]:
        """Return the URLs of the other members, by name."""
        urls = {}
        for member in self._directory.known_members(self._core.configuration):
            if member.node_id != self._config.position:
                name = self._directory.display_name(member.node_id)
                urls[name] = f"{self._config.scheme}://{self._directory.http_addr(member)}"
        return urls

    def metrics_json(self) -> dict[str, object]:
        """Return the metrics as a JSON object."""
        metrics = NodeMetrics(
            **self._metrics.counters(),
            **self._links.metrics(),
            disk_scans=self._store.scan_count,
            disk_damage_found=self._store.damage_count + self._store.replaces_damaged_store,
            is_leader=int(self._core.is_leader),
            term=self._core.term,
            applied_index=self._state.index,
            locks=len(self._state.machine.table.locks),
            waiters=len(self._state.machine.table.waiters),
            disk_slow=int(self._disk.is_slow),
            disk_full=int(self._disk.is_full),
            repairing=int(self._repair.phase is RepairPhase.ACTIVE or self._store.is_rewriting),
            stalled_seconds=self._stalls.longest(self._state.machine)
            if self._core.is_leader
            else {},
            latency_ms={"commit": self._metrics.commit_ms.percentiles()},
        )
        return asdict(metrics)

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return self._metrics.as_prometheus(self.metrics_json())

    def not_ready_reason(self) -> str | None:
        """Return the reason why the node is not ready, or `None` if it is ready."""
        if self._service.is_stopping:
            return "The node is stopping"
        if reason := self._lifecycle.not_ready_reason or self._disk.not_ready_reason():
            return reason
        if self._snapshots.is_reading:
            return "The node is reading a snapshot"
        if self._state.machine.partial_backup_id:
            return "A backup is only partly restored"
        if self._core.leader_id is not None:
            return "Waiting for restore" if self._service.awaits_restore else None
        reason = self._data_directory.describe_lost_majority() or explain_no_leader(
            self._core, self._directory, self._links, self._disk
        )
        return f"No leader: {reason}" if reason else "No leader"

    def warnings(self) -> list[str]:
        """Return the current problems that `/readyz` lists as warnings."""
        unlisted = unlisted_member_warnings(self._config, self._core.configuration)
        return [*self._disk.warnings(), *self._links.peer_warnings(), *unlisted]


def peer_status(
    core: RaftCore, directory: MemberDirectory, connected: frozenset[int]
) -> list[MemberStatus]:
    """Return one row per member. On the leader, rows include the replication progress.

    `connected` holds the Raft IDs (positions in `--peers`) of the reachable members.
    """
    progress = {peer.node_id: peer for peer in core.progress()}
    rows: list[MemberStatus] = []
    for member in core.configuration.members:
        peer = progress.get(member.node_id)
        row = MemberStatus(
            id=directory.name(member.node_id),
            position=member.node_id,
            voter=member.voter,
            raft_addr=directory.raft_addr(member),
            http_addr=directory.http_addr(member),
            connected=member.node_id in connected,
            match_index=UNSET if peer is None else peer.match_index,
            next_index=UNSET if peer is None else peer.next_index,
            replication=UNSET if peer is None else peer.state.value,
            silent_ms=UNSET if peer is None else peer.silent_ms,
        )
        rows.append(row)
    return rows


def no_leader_reason(core: RaftCore, directory: MemberDirectory, links: PeerTransport) -> str:
    """Return the likely reason why there is no leader, or an empty string."""
    unreachable = ", ".join(
        f"{directory.display_name(position)} at {links.address(position)} ({failure.text})"
        for position, failure in links.failures.items()
    )
    if core.is_bootstrapping:
        reason = "a new cluster needs all of its nodes to bootstrap"
        return f"{reason}; missing: {unreachable}" if unreachable else reason
    return f"cannot reach {unreachable}" if unreachable else ""


def explain_no_leader(
    core: RaftCore, directory: MemberDirectory, links: PeerTransport, disk: DiskMonitor
) -> str:
    """Return the problem with the peers or the disk that prevents an election, if one is known."""
    reason = no_leader_reason(core, directory, links)
    return reason or ("this node's disk is full" if disk.is_full else "")
