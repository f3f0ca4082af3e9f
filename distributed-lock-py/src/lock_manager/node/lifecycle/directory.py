"""The lock manager's side of the lifecycle of a data directory.

The store ID is the directory ID. A repair always begins with an empty store, so a node that turns
out to be outdated closes its store and returns to the gate.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import msgspec

from lock_manager.config import Config
from lock_manager.core.log_report import LACKS_ENTRIES, LogReport
from lock_manager.core.raft import Configuration
from lock_manager.storage import Owner, Store, startup
from lock_manager.storage.directory import SALVAGED_FILE, WAL_FILE, store_paths
from lock_manager.storage.identity import SERVICE
from lock_manager.storage.integrity.inspection import REMOVED, REMOVED_REMEDY
from lock_manager.storage.loading import startup_errors
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.lifecycle.facts import Condition, Inspection, Report
from lock_manager.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from lock_manager.vendor.nodekit.lifecycle.set_aside import set_aside
from lock_manager.vendor.nodekit.system.data_dir import locked

log = logging.getLogger("lock_manager.node.directory")

NEEDS_MAJORITY = (
    "The node is waiting for the leader of an intact majority. Start the other nodes, or put this "
    "node's latest files back and restart it. If a majority has lost its data, run "
    "`lock-manager recover` on an intact node, or `lock-manager doctor` if there is none"
)
_decode_report = msgspec.msgpack.Decoder(LogReport).decode


class NodeDirectory:
    """The data directory of a node process, which outlives the stores that are opened in it.

    Attributes:
        lifecycle: The state of the directory.
        log_report: Returns the facts about this node's log.
        has_leader: Whether the node follows a leader, whose report may not have arrived yet. It is
            false at the gate, where only a report can justify setting the store aside.
    """

    def __init__(self, config: Config) -> None:
        self.lifecycle = Lifecycle(
            config.data_dir,
            SERVICE,
            config.node_id,
            find_missing_proof=self._find_missing_proof,
            may_bootstrap=not config.join,
            require_prepared=config.require_prepared_dir,
        )
        self.lifecycle.find_rollback = self._find_rollback
        self.lifecycle.detail = lambda: msgspec.msgpack.encode(self.log_report())
        self.log_report: Callable[[], LogReport] = LogReport
        self.has_leader = False
        self._config = config
        self._owner = Owner(
            config.node_id,
            config.position,
            str(config.public_raft_addr),
            str(config.public_http_addr),
        )
        self._configuration = Configuration()  # From the last inspection.
        self._has_stray_wal = False
        # The store that a leader has found to lack entries. The finding outlasts that leader.
        self._rolled_back_store_id: str | None = None
        self._remedy = NEEDS_MAJORITY

    def inspect(self) -> Inspection:
        """Examine the closed store. This method blocks."""
        path = self._config.data_dir
        result = startup.inspect_for(path, self._owner)
        inspection, _, term, self._configuration, self._has_stray_wal = result
        self.log_report = lambda: LogReport(term=term)
        self.has_leader = False
        self.lifecycle.members = lambda: [member.name for member in self._configuration.members]
        self._remedy = NEEDS_MAJORITY
        if len(self._config.peers) == 1 and inspection.condition is not Condition.INTACT:
            self._remedy = startup.remedy_without_peers(path, self._owner)
        if inspection.condition is Condition.INTACT and not self._config.has_peers_flag:
            self._require_stored_addresses()
        return inspection

    def _require_stored_addresses(self) -> None:
        for member in self._configuration.members:
            if member.node_id != self._config.position and not member.raft_addr:
                raise ConfigError(
                    f"--peers is required, because {self._config.data_dir} belongs to a cluster "
                    f"with {member.name}, whose address it does not contain"
                )

    def assign_position(self, position: int) -> None:
        """Set the position at which the store is opened."""
        self._config = self._config.at_position(position)
        self._owner = msgspec.structs.replace(self._owner, position=position)

    def reported_position(self) -> int:
        """Return this node's position according to the running peer with the latest log, or 0.

        The result is always 0 for a node with data, which is bound to its stored position.
        """
        logs = () if self.lifecycle.condition.is_current else self.peer_logs().values()
        latest = max(logs, key=lambda report: report.last_entry, default=LogReport())
        return latest.positions.get(self._config.node_id, 0)

    def peer_urls(self) -> set[str]:
        """Return the Raft URLs of the other nodes, from the flags and from the inspected log."""
        config, own = self._config, (self._config.public_raft_addr, self._config.raft_addr)
        addresses = [
            *((0, str(addr)) for addr in (*config.peers, *config.join_addrs) if addr not in own),
            *((member.node_id, member.raft_addr) for member in self._configuration.members),
        ]
        return {
            f"{config.scheme}://{address}"
            for position, address in addresses
            if address and position != config.position
        }

    def open_store(self) -> Store:
        """Open the store, after setting it aside if the gate has allowed a repair."""
        lifecycle, path = self.lifecycle, self._config.data_dir
        if lifecycle.condition in (Condition.DAMAGED, Condition.OUTDATED):
            reason = lifecycle.not_ready_reason
            with startup_errors(path), locked(path):
                old_files = lifecycle.set_aside([*store_paths(path), path / SALVAGED_FILE])
            log.error("%s. The store was moved to %s", reason, old_files)
        elif self._has_stray_wal:
            with startup_errors(path), locked(path):
                old_files = set_aside(path, [path / WAL_FILE])
            log.warning("%s does not belong to the database, and is now in %s", WAL_FILE, old_files)
        self._remedy = NEEDS_MAJORITY
        return Store.open(path, self._owner)

    def has_lost_data(self) -> bool:
        """Return whether the directory is empty, although a peer has seen this node with data."""
        return self.lifecycle.condition is Condition.EMPTY and any(
            self._config.node_id in peer.sightings for peer in self.lifecycle.running_peers()
        )

    def peer_logs(self) -> dict[str, LogReport]:
        """Return the log reports of this cluster's running nodes, by name."""
        return {
            peer.member: _decode_report(peer.detail)
            for peer in self.lifecycle.running_peers()
            if not peer.is_foreign_to(self.lifecycle.record.cluster_id)
        }

    def _find_missing_proof(self, peers: Sequence[Report]) -> str | None:
        if (
            self.lifecycle.condition is Condition.INCOMPLETE
            and self.lifecycle.inspection.problem == REMOVED
        ):
            return REMOVED_REMEDY
        me = self._config.node_id
        has_proof = any(_decode_report(peer.detail).proves_data_of(me) for peer in peers)
        if has_proof or self.has_leader:
            return None
        # The first node of a grown cluster has peers, although its flags list none.
        return NEEDS_MAJORITY if self.lifecycle.record.sightings else self._remedy

    def _find_rollback(self, peer: Report) -> str | None:
        record = self.lifecycle.record
        store_id = record.history.directory_id
        problem = _decode_report(peer.detail).find_rollback(
            record.member,
            store_id,
            self.log_report().term,
            is_of_this_cluster=peer.cluster_id == record.cluster_id,
        )
        if problem == LACKS_ENTRIES:
            self._rolled_back_store_id = store_id
        return LACKS_ENTRIES if store_id == self._rolled_back_store_id else problem
