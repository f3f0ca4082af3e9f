"""The description of a running node's log, for its own lifecycle and for those of its peers."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from lock_manager.core.log_report import LogReport, may_link_after_salvage
from lock_manager.core.peer_registry import Hello, PeerRegistry
from lock_manager.core.raft.core import RaftCore
from lock_manager.core.raft.tracker import PeerState
from lock_manager.node.lifecycle.directory import NodeDirectory
from lock_manager.storage import Store
from lock_manager.storage.integrity.inspection import REMOVED
from lock_manager.vendor.nodekit.lifecycle.facts import Condition, Inspection, State


class LogMonitor:
    """The connection between a node's Raft core and its `NodeDirectory`.

    Args:
        directory: The node's data directory.
        store: The store that is open in it.
        core: The node's Raft core.
        registry: The identities of the members.
        hello: The node's handshake, which this class keeps current.
        max_silence_ms: How long a voter may have been silent and still count as active.
        on_unusable: Called with the reason when the node must stop using the store.
    """

    def __init__(
        self,
        directory: NodeDirectory,
        store: Store,
        core: RaftCore,
        registry: PeerRegistry,
        hello: Hello,
        *,
        max_silence_ms: int,
        on_unusable: Callable[[str], None],
    ) -> None:
        self._directory = directory
        self._lifecycle = directory.lifecycle
        self._store = store
        self._core = core
        self._registry = registry
        self._hello = hello
        self._max_silence_ms = max_silence_ms
        self._on_unusable = on_unusable
        directory.log_report = self._report
        self._lifecycle.members = self._member_names
        self._lifecycle.on_change = self._on_change

    def update(self, repair: str | None) -> None:
        """Pass any change of the log's condition on. `repair` describes a repair in progress."""
        core, lifecycle = self._core, self._lifecycle
        if self._directory.log_report != self._report:
            return  # The store is closed, and the directory has been inspected again.
        if not core.term and self._directory.reported_position() not in (0, self._hello.position):
            self._on_unusable("the cluster knows this node at another position")
        if not (core.durable_index or lifecycle.inspection.condition.is_current):
            condition = Condition.EMPTY
        else:
            condition = Condition.INCOMPLETE if self._registry.is_catching_up else Condition.INTACT
        previous, has_leader = lifecycle.inspection, core.leader_id is not None
        problem = REMOVED if core.has_removed(self._store.store_id) else repair or ""
        inspection = Inspection(condition, previous.position, problem, self._store.store_id)
        if (inspection, has_leader) != (previous, self._directory.has_leader):
            self._directory.has_leader = has_leader
            lifecycle.may_bootstrap = lifecycle.may_bootstrap and repair is None
            lifecycle.update(replace(inspection, position=self._store.position))
        self._hello.last_entry = core.last_entry
        self._hello.cluster_id = lifecycle.record.cluster_id
        # A term's first entry is empty, and its second one raises the tokens.
        if self._store.token_floor and core.entry_term(core.commit_index - 1) == core.term:
            self._store.end_salvage()

    def token_floor(self) -> int:
        """Return the number above which a new leader must continue because of a salvage, or 0."""
        floors = (report.token_floor for report in self._directory.peer_logs().values())
        return max((self._store.token_floor, *floors))

    def check_peer(self, name: str) -> str | None:
        """Return why a salvaged store must not be linked to a peer yet, or `None`."""
        me = self._hello.node_id
        if not self._store.token_floor or may_link_after_salvage(
            self._report(), name, self._directory.peer_logs(), set(self._member_names()) - {me}
        ):
            return None
        return (
            f"{me!r} was salvaged, and waits for the member with the longest log: start all "
            "members, with an empty data directory if necessary"
        )

    def _on_change(self) -> None:
        lifecycle = self._lifecycle
        if lifecycle.state is State.REFUSED or lifecycle.condition is Condition.OUTDATED:
            self._on_unusable(lifecycle.not_ready_reason or "")

    def _member_names(self) -> list[str]:
        return [self._registry.name(member.node_id) for member in self._core.configuration.members]

    def _report(self) -> LogReport:
        core, name = self._core, self._registry.name
        report = LogReport(
            term=core.term,
            last_entry=core.last_entry,
            token_floor=self._store.token_floor,
            positions={member.name: member.node_id for member in core.configuration.members},
        )
        if not core.is_leader or self._lifecycle.state is not State.SERVING:
            return report
        positions = [member.node_id for member in core.configuration.members]
        identities = filter(None, map(self._registry.expected_identity, positions))
        followers = [
            name(peer.node_id)
            for peer in core.progress()
            if peer.voter
            and peer.state is PeerState.REPLICATE
            and peer.silent_ms <= self._max_silence_ms
        ]
        return replace(
            report,
            stores={identity.node_id: identity.store_id for identity in identities},
            voter_count=len(core.configuration.voters),
            active_voters=(self._hello.node_id, *followers),
            rolled_back=tuple(
                name(peer.node_id) for peer in core.progress() if peer.is_rolled_back
            ),
        )
