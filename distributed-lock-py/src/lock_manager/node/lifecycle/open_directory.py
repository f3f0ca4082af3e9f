"""The description of a running node's log, for its own lifecycle and for those of its peers."""

from collections.abc import Callable, Sequence
from enum import Enum

import msgspec
from msgspec.structs import replace

from lock_manager.core.log_report import LogReport, may_link_after_salvage
from lock_manager.core.peer_registry import Hello, PeerRegistry, Rejection
from lock_manager.core.raft.core import RaftCore
from lock_manager.core.raft.tracker import PeerState
from lock_manager.node.lifecycle.closed_directory import ClosedDirectory, Wait
from lock_manager.node.lifecycle.repair import RepairProgress
from lock_manager.storage import Store
from lock_manager.storage.integrity.inspection import REMOVED
from lock_manager.transport.peers import PeerTransport
from lock_manager.vendor.nodekit.lifecycle.directory import OpenDirectoryFacts
from lock_manager.vendor.nodekit.lifecycle.facts import Condition, Inspection, Reason, Report, State


class OpenDirectory(OpenDirectoryFacts):
    """The facts about a data directory, taken from the Raft core that runs on its store.

    Args:
        directory: The node's data directory.
        store: The store that is open in it.
        core: The node's Raft core.
        registry: The identities of the members.
        hello: The node's handshake, which this class keeps current.
        links: The connections to the peers.
        repair: The progress of this node's repair.
        max_silence_ms: How long a voter may have been silent and still count as active.
        on_unusable: Called with the reason when the node must stop using the store.
    """

    def __init__(
        self,
        directory: ClosedDirectory,
        store: Store,
        core: RaftCore,
        registry: PeerRegistry,
        hello: Hello,
        *,
        links: PeerTransport,
        repair: RepairProgress,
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
        self._links = links
        self._repair = repair
        # These two are as of the last `update`, so that they match the lifecycle's inspection.
        self._has_leader = self._is_removed = False

    def update(self) -> None:
        """Pass any change of the log's condition on to the lifecycle."""
        core, lifecycle, repair = self._core, self._lifecycle, self._repair.describe()
        if not core.term and self._directory.reported_position() not in (0, self._hello.position):
            self._on_unusable("the cluster knows this node at another position")
        if not (core.state.log.durable_index or lifecycle.inspection.condition.is_current):
            condition = Condition.EMPTY
        else:
            condition = Condition.INCOMPLETE if self._registry.is_catching_up else Condition.INTACT
        previous, has_leader = lifecycle.inspection, core.leader_id is not None
        self._is_removed = core.has_removed(self._store.store_id)
        if repair is not None:
            self._directory.forbid_bootstrap()
            repair = "The node has lost its data" if isinstance(lifecycle.reason, Wait) else repair
        problem = REMOVED if self._is_removed else repair or ""
        inspection = Inspection(condition, previous.position, problem, self._store.store_id)
        if (inspection, has_leader) != (previous, self._has_leader):
            self._has_leader = has_leader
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
            self._report(), name, self._directory.peer_logs(), set(self.members()) - {me}
        ):
            return None
        return (
            f"{me!r} was salvaged, and waits for the member with the longest log: start all "
            "members, with an empty data directory if necessary"
        )

    def describe_lost_majority(self) -> str:
        """Return the cause and the remedy if too many voters have lost their data, or else "".

        Only the running node with the longest log offers to recover, because that loses the least.
        """
        voters = {self._registry.name(position) for position in self._core.configuration.voters}
        peers, logs = self._lifecycle.running_peers(), self._directory.peer_logs().values()
        lost = sorted(voters & {peer.member for peer in peers if peer.condition.is_lost})
        is_behind = any(log.last_entry > self._core.last_entry for log in logs)
        if not lost or 2 * len(lost) < len(voters) or is_behind:
            return ""
        return (
            f"the data of {' and '.join(lost)} is lost or outdated. Put the latest files back. If "
            f"they are gone, run {self._directory.config.admin_command('recover', *lost)}, which "
            f"may lose recent grants{self._lifecycle.fresh_start}"
        )

    # Facts for the lifecycle

    def may_bootstrap(self) -> bool:
        """Apply the rule of the closed directory."""
        return self._directory.may_bootstrap()

    def detail(self) -> bytes:
        """Return the current `LogReport`."""
        return msgspec.msgpack.encode(self._report())

    def position(self) -> int:
        """Return the number of the store's commits."""
        return self._store.position

    def has_moved(self) -> bool:
        """Return whether the store's directory was renamed or unmounted."""
        return self._store.has_moved()

    def find_rollback(self, peer: Report) -> str | None:
        """Apply the rule of the closed directory to the current term."""
        return self._directory.find_rollback(peer, self._core.term)

    def find_missing_proof(self, peers: Sequence[Report]) -> Wait | None:
        """Require a leader as proof. A leader that this node follows needs no report."""
        if self._lifecycle.condition is Condition.INCOMPLETE and self._is_removed:
            return Wait.REMOVED
        if self._has_leader or self._directory.has_proof(peers):
            return None
        return Wait.NO_MAJORITY

    def repair_status(self) -> Enum:
        """Report copying only while a link to the leader is open."""
        if self._repair.is_copying and self._lifecycle.condition is not Condition.OUTDATED:
            return Reason.COPYING
        return self._find_rejection()[0] or Reason.AWAITING_COPY

    def explain(self, reason: Enum) -> str:
        """Fill in the template of a `Wait`. `NOT_A_MEMBER` overrides `NO_MAJORITY`."""
        cause, address, rejection = self._find_rejection()
        if reason is Wait.NO_MAJORITY and cause is Wait.NOT_A_MEMBER:
            reason = cause
        return self._directory.explain(reason, address=address, rejection=rejection)

    def _find_rejection(self) -> tuple[Wait | None, str, str]:
        """Return the reason, the peer's address and the text of a rejection that no repair ends."""
        for position, failure in self._links.failures.items():
            if failure.is_from_peer and failure.cause is not Rejection.LOST_DISK:
                needs_join = (
                    failure.cause is Rejection.NOT_A_MEMBER and not self._directory.config.join
                )
                reason = Wait.NOT_A_MEMBER if needs_join else Wait.REJECTED
                return reason, self._links.address(position), failure.text
        return None, "", ""

    def on_change(self) -> None:
        """Stop using a store that is refused or outdated."""
        lifecycle = self._lifecycle
        if lifecycle.state is State.REFUSED or lifecycle.condition is Condition.OUTDATED:
            self._on_unusable(lifecycle.not_ready_reason or "")

    def members(self) -> list[str]:
        """Return the names in the current configuration."""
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
