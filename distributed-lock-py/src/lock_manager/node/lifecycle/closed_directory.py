"""The facts about a data directory whose store is closed, and the rule for a repair.

The store ID is the directory ID. A repair always begins with an empty store, so a node that turns
out to be outdated closes its store and returns to the gate.
"""

import logging
from collections.abc import Sequence
from enum import Enum

import msgspec

from lock_manager.config import Config
from lock_manager.core.log_report import LogReport, Rollback
from lock_manager.storage import Owner, Store, startup
from lock_manager.storage.directory import SALVAGED_FILE, WAL_FILE, store_paths
from lock_manager.storage.identity import SERVICE
from lock_manager.storage.integrity.inspection import REMOVED_REMEDY, StoreInspection
from lock_manager.storage.loading import startup_errors
from lock_manager.vendor.nodekit.config.errors import DirectoryError
from lock_manager.vendor.nodekit.lifecycle.directory import DirectoryFacts
from lock_manager.vendor.nodekit.lifecycle.facts import Condition, Inspection, Report
from lock_manager.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from lock_manager.vendor.nodekit.lifecycle.set_aside import set_aside
from lock_manager.vendor.nodekit.system import remedies
from lock_manager.vendor.nodekit.system.data_dir import locked

log = logging.getLogger(__name__)

_decode_report = msgspec.msgpack.Decoder(LogReport).decode


class Wait(Enum):
    """The lock manager's own reasons not to serve, with the templates of their messages."""

    REMOVED = REMOVED_REMEDY
    NO_MAJORITY = (
        "The node is waiting for the leader of an intact majority. Start the other nodes, or put "
        "this node's latest files back and restart it. If a majority has lost its data, follow the "
        "advice of an intact node. If there is none, stop this node and run {doctor}"
    )
    NO_PEERS = "{remedy_without_peers}"
    # The remaining reasons come from a peer's rejection, so they occur only with an open store.
    NOT_A_MEMBER = (
        "This node is not a member, because the cluster's stored member list applies instead of "
        "--peers. To add the node, replace its {peer_flags} with --join={address}"
    )
    REJECTED = "The member at {address} rejects this node: {rejection}"


class ClosedDirectory(DirectoryFacts):
    """The data directory of a node process, which outlives the stores that are opened in it.

    Attributes:
        lifecycle: The state of the directory.
        config: The node's settings, with the position at which the store is opened.
    """

    def __init__(self, config: Config) -> None:
        self.lifecycle = Lifecycle(
            config.data_dir,
            SERVICE,
            config.node_id,
            self,
            fresh_start=remedies.fresh_start(
                config.data_dir,
                is_loopback=config.raft_addr.is_loopback and config.http_addr.is_loopback,
            ),
            require_prepared=config.require_prepared_dir,
        )
        self.config = config
        self._stored = StoreInspection(Inspection(Condition.UNREADABLE))
        self._may_bootstrap = not config.join
        # The store that a leader has found to lack entries. The finding outlasts that leader.
        self._rolled_back_store_id: str | None = None
        self._remedy_without_peers = ""  # Set if a node without peers in its flags is damaged.

    @property
    def _owner(self) -> Owner:
        config = self.config
        return Owner(
            config.node_id,
            config.position,
            str(config.public_raft_addr),
            str(config.public_http_addr),
        )

    def inspect(self) -> Inspection:
        """Examine the closed store. This method blocks."""
        path = self.config.data_dir
        self._stored = startup.inspect_for(path, self._owner)
        inspection = self._stored.inspection
        if len(self.config.peers) == 1 and inspection.condition is not Condition.INTACT:
            self._remedy_without_peers = startup.remedy_without_peers(path, self._owner)
        if inspection.condition is Condition.INTACT and not self.config.has_peers_flag:
            self._require_stored_addresses()
        return inspection

    def _require_stored_addresses(self) -> None:
        for member in self._stored.configuration.members:
            if member.node_id != self.config.position and not member.raft_addr:
                raise DirectoryError(
                    f"--peers is required, because {self.config.data_dir} belongs to a cluster "
                    f"with {member.name}, whose address it does not contain"
                )

    def assign_position(self, position: int) -> Config:
        """Set the position at which the store is opened, and return the resulting settings."""
        self.config = self.config.at_position(position)
        return self.config

    def reported_position(self) -> int:
        """Return this node's position according to the running peer with the latest log, or 0.

        The result is always 0 for a node with data, which is bound to its stored position.
        """
        logs = () if self.lifecycle.condition.is_current else self.peer_logs().values()
        latest = max(logs, key=lambda report: report.last_entry, default=LogReport())
        return latest.positions.get(self.config.node_id, 0)

    def peer_urls(self) -> set[str]:
        """Return the Raft URLs of the other nodes, from the flags and from the inspected log."""
        config, own = self.config, (self.config.public_raft_addr, self.config.raft_addr)
        addresses = [
            *((0, str(addr)) for addr in (*config.peers, *config.join_addrs) if addr not in own),
            *((member.node_id, member.raft_addr) for member in self._stored.configuration.members),
        ]
        return {
            f"{config.scheme}://{address}"
            for position, address in addresses
            if address and position != config.position
        }

    def open_store(self) -> Store:
        """Open the store, after setting it aside if the gate has allowed a repair."""
        lifecycle, path = self.lifecycle, self.config.data_dir
        if lifecycle.condition in (Condition.DAMAGED, Condition.OUTDATED):
            reason = lifecycle.not_ready_reason
            with startup_errors(path), locked(path):
                old_files = lifecycle.set_aside([*store_paths(path), path / SALVAGED_FILE])
            log.error("%s. The store was moved to %s", reason, old_files)
        elif self._stored.has_stray_wal:
            with startup_errors(path), locked(path):
                old_files = set_aside(path, [path / WAL_FILE])
            log.warning("%s does not belong to the database, and is now in %s", WAL_FILE, old_files)
        self._remedy_without_peers = ""
        return Store.open(path, self._owner)

    def forbid_bootstrap(self) -> None:
        """Note that this node has had data, which proves that its cluster already exists."""
        self._may_bootstrap = False

    def has_lost_data(self) -> bool:
        """Return whether the directory is empty, although a peer has seen this node with data."""
        return self.lifecycle.condition is Condition.EMPTY and any(
            self.config.node_id in peer.sightings for peer in self.lifecycle.running_peers()
        )

    def peer_logs(self) -> dict[str, LogReport]:
        """Return the log reports of this cluster's running nodes, by name."""
        return {
            peer.member: _decode_report(peer.detail)
            for peer in self.lifecycle.running_peers()
            if not peer.is_foreign_to(self.lifecycle.record.cluster_id)
        }

    # Facts for the lifecycle

    def may_bootstrap(self) -> bool:
        """Return whether the node has neither `--join` nor a sign of an existing cluster."""
        return self._may_bootstrap

    def members(self) -> list[str]:
        """Return the names in the inspected log's last configuration."""
        return [member.name for member in self._stored.configuration.members]

    def detail(self) -> bytes:
        """Return the inspected term, as a `LogReport`."""
        return msgspec.msgpack.encode(LogReport(term=self._stored.term))

    def find_missing_proof(self, peers: Sequence[Report]) -> Wait | None:
        """Require the report of a leader that has a majority without this node."""
        if self.lifecycle.condition is Condition.INCOMPLETE and self._stored.is_removed:
            return Wait.REMOVED
        if self.has_proof(peers):
            return None
        # The first node of a grown cluster has peers, although its flags list none.
        is_alone = self._remedy_without_peers and not self.lifecycle.record.sightings
        return Wait.NO_PEERS if is_alone else Wait.NO_MAJORITY

    def has_proof(self, peers: Sequence[Report]) -> bool:
        """Return whether one of the peers has all commits without this node."""
        return any(
            _decode_report(peer.detail).proves_data_of(self.config.node_id) for peer in peers
        )

    def find_rollback(self, peer: Report, term: int | None = None) -> str | None:
        """Describe why a leader cannot use this store. `term` defaults to the inspected one."""
        record, report = self.lifecycle.record, _decode_report(peer.detail)
        store_id = record.history.directory_id
        # A joining node that started empty has received its whole log since it was added. A
        # leader's report from before the first link does not list the node's store yet.
        has_joined = bool(self.config.join) and self._stored.inspection.condition is Condition.EMPTY
        rollback = report.find_rollback(
            record.member,
            store_id,
            self._stored.term if term is None else term,
            is_of_this_cluster=has_joined or peer.cluster_id == record.cluster_id,
        )
        if rollback is Rollback.LACKS_ENTRIES or store_id == self._rolled_back_store_id:
            self._rolled_back_store_id, rollback = store_id, Rollback.LACKS_ENTRIES
        return (
            str(rollback.value).format(expected=report.stores.get(record.member))
            if rollback
            else None
        )

    def explain(self, reason: Enum, **values: str) -> str:
        """Fill in the template of a `Wait`. `values` describe a peer's rejection."""
        return str(reason.value).format(
            doctor=remedies.command("doctor", "--data_dir", self.config.data_dir),
            remedy_without_peers=self._remedy_without_peers,
            peer_flags="--peers" if self.config.has_one_port else "--peers and --peer_http_addrs",
            **values,
        )
