"""The store's facts about a node's data directory, while the database is closed and open.

A directory's position is its last decided record. Suppose that `b` starts once without its volume,
and copies the data. Both `a` and the witness record the new directory. When the volume returns, the
report of either shows that it is outdated, so `b` is suspended. Once `a` has proved that it has the
data, `b` catches up and takes a new directory ID. It sets nothing aside, because the hash chain
shows whether its log is a prefix of the other.

If the volume returns while `a` is down and the witness has not recorded the repair, the rollback
cannot be detected. `b` then continues alone, and waits as outdated once `a` returns. The operator
must accept the loss on the node with the most data.
"""

import socket
from collections.abc import Sequence
from enum import Enum

import msgspec

from secure_store.config import Config
from secure_store.core.replication.effects import DurableState, Standing, StandingChanged
from secure_store.core.replication.messages import Conflict, Role
from secure_store.core.replication.pair import Phase
from secure_store.core.replication.unverified_copy import OUTDATED
from secure_store.node.engine import Engine
from secure_store.node.lifecycle.proof import (
    Gap,
    LogFacts,
    find_gap,
    find_partner,
    find_peer,
)
from secure_store.storage.data_dir import SERVICE, WITNESS_MEMBER
from secure_store.storage.integrity.inspection import StoredData, describe_log
from secure_store.storage.integrity.rescue import OpenFiles
from secure_store.vendor.nodekit.config.addresses import parse_address
from secure_store.vendor.nodekit.lifecycle.decision import find_duplicate
from secure_store.vendor.nodekit.lifecycle.directory import DirectoryFacts, OpenDirectoryFacts
from secure_store.vendor.nodekit.lifecycle.facts import Condition, Inspection, Reason, Report, State
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle

DUPLICATE = "Another process runs as this node"


class Obstacle(Enum):
    """The problems of the pair's setup for which a node waits. See `Gap` for those of its data."""

    UNCONFIRMED_ORDER = (
        "The node is waiting for {url}{failure}. Start that node, and check that the two trust "
        "each other's certificates"
    )
    DIFFERENT_ORDER = (
        "The flags of {name} give it the same role: --peers must have the same order on both "
        "nodes, and only one node may have --replica or --primary"
    )
    NOT_THE_REPLICA = (
        "{name} is already a primary, and does not replicate to this node. To make this node its "
        "only replica, restart {name} with --replica={own_url} and without --peers or --primary"
    )


class Directory(DirectoryFacts):
    """The facts from the latest inspection, and what the process has learned about its peer.

    Attributes:
        lifecycle: The directory's state.
        stored: The latest inspection.
        has_met_peer: Whether the peer has responded to an inquiry of the running node.
        sighted_seq: The last decided record with which any process has seen this node while it is
            not intact.
    """

    def __init__(self, config: Config) -> None:
        self.config = config
        self.lifecycle = Lifecycle(
            config.data_dir,
            SERVICE,
            config.node_id,
            self,
            fresh_start=config.fresh_start,
            require_prepared=config.require_prepared_dir,
            chooses_cluster_id=False,
        )
        self.stored = StoredData(Inspection(Condition.UNREADABLE))
        self.has_met_peer = False
        self.sighted_seq = 0
        self._order_problem: Obstacle | None = None  # See `confirm_peer_order`.
        self._failure = ""  # The detail for that problem's message.
        # The state, the peer's report and the required record in the latest call of `compare`.
        self._comparison: tuple[DurableState, Report | None, int] = DurableState(), None, 0

    @property
    def peer(self) -> Report | None:
        """The report of the other node, if that node is running."""
        return find_peer(self.lifecycle.running_peers())

    def may_bootstrap(self) -> bool:
        """Return whether the flags and the peer allow a new cluster."""
        return self.config.is_single or bool(self.config.replica and not self._order_problem)

    def members(self) -> list[str]:
        """Return the members according to the commit marker."""
        return _list_members(self.config, self.stored.marker.state)

    def detail(self) -> bytes:
        """Return the encoded `LogFacts`."""
        return msgspec.msgpack.encode(self._log_facts())

    def find_missing_proof(self, peers: Sequence[Report]) -> Enum | None:
        """Compare the inspected data with the peer's."""
        return self.compare(self.stored.marker.state, self._log_facts(), peers)

    def _log_facts(self) -> LogFacts:
        state, position = self.stored.marker.state, self.stored.inspection.position
        return LogFacts(
            state.role,
            state.epoch,
            position,
            state.confirmed_in_step,
            initial_role=self.config.initial_role,
        )

    def compare(
        self, state: DurableState, own: LogFacts, reports: Sequence[Report]
    ) -> Gap | Obstacle | None:
        """Return why a node with this state and log cannot be repaired now, or None if it can."""
        peer = find_peer(reports)
        if self._order_problem:
            self._comparison = state, peer, 0
            return self._order_problem
        for report in reports:
            if (sighting := report.sightings.get(self.config.node_id)) is not None:
                self.sighted_seq = max(self.sighted_seq, sighting.position)
        # A former primary may have been seen with records that a forced promotion gave up.
        sighted_seq = self.sighted_seq if state.role is Role.PRIMARY else 0
        required_seq = max(sighted_seq, self.stored.acknowledged_seq)
        self._comparison = state, peer, required_seq
        if peer is None:
            return Gap.PEER_DOWN if self.peer_urls(state) else Gap.NO_PEER
        condition = self.lifecycle.condition
        return find_gap(
            condition,
            state,
            peer,
            own=own,
            required_seq=required_seq,
            is_replicated=condition is Condition.DAMAGED and self.stored.marker.is_replicated,
        )

    def peer_urls(self, state: DurableState) -> list[str]:
        """Return the other node's URL, if that is known."""
        url = self.config.replica or state.peer_url or self.config.primary
        return [url] if url else []

    def standing(self) -> Standing:
        """Return what the lifecycle's state means for the state machine."""
        lifecycle, suspension = self.lifecycle, ""
        is_outdated = lifecycle.condition is Condition.OUTDATED
        if lifecycle.state is State.REFUSED:
            duplicate = find_duplicate(lifecycle.report(), lifecycle.running_peers())
            suspension = DUPLICATE if duplicate else Conflict.FOREIGN_CLUSTER
        elif is_outdated and lifecycle.state is State.WAITING:
            suspension = OUTDATED
        return Standing(suspension, is_outdated, is_new=lifecycle.state is State.BOOTSTRAPPING)

    def confirm_peer_order(self, failure: str) -> bool:
        """Return whether the peer's report allows an empty node to open, and update the lifecycle.

        The initial primary may have lost its disk, and two nodes that are each first in their own
        list would form two clusters. It therefore waits for the report of its replica.

        `failure` describes why the latest attempt to reach the peer has failed, if that is known.
        """
        self._failure = failure and f": {failure}"
        peer, self._order_problem = self.peer, None
        if self.lifecycle.condition is Condition.EMPTY:
            if peer is None:
                self._order_problem = Obstacle.UNCONFIRMED_ORDER if self.config.replica else None
            elif (
                not peer.cluster_id
                and peer.decode_detail(LogFacts).initial_role is self.config.initial_role
            ):
                self._order_problem = Obstacle.DIFFERENT_ORDER
        self.lifecycle.refresh()
        return self._order_problem is None

    # Messages

    def explain(self, reason: Enum) -> str:
        """Return the message for a `Gap` or an `Obstacle`."""
        config, (state, peer, required_seq) = self.config, self._comparison
        is_wildcard = parse_address(config.url).is_wildcard
        text: str = reason.value.format(
            name=peer.member if peer else state.peer_id or "the other node",
            peer=peer,
            facts=peer and peer.decode_detail(LogFacts),
            epoch=state.epoch,
            seq=required_seq,
            url=config.replica,
            failure=self._failure,
            own_url=f"{socket.gethostname()}:{config.addr.port}" if is_wildcard else config.url,
        )
        return f"{text}. {self._describe_remedy(state, peer)}" if isinstance(reason, Gap) else text

    def _describe_remedy(self, state: DurableState, peer: Report | None) -> str:
        config, condition, urls = self.config, self.lifecycle.condition, self.peer_urls(state)
        remedy = "restore a backup"
        can_salvage = condition is not Condition.EMPTY and (config.data_dir / "store.db").exists()
        if (
            peer
            and peer.condition is Condition.INTACT
            and peer.decode_detail(LogFacts).role is not Role.PRIMARY
        ):
            can_salvage &= condition is not Condition.INCOMPLETE
            remedy = (
                f"run {config.online_command('promote', '--force', peer_url=urls[0])}"
                if urls
                else f"restart this node with --primary and the address of {peer.member}"
            )
        if can_salvage:
            command = config.offline_command("doctor", "--accept_data_loss")
            remedy += f". Or, if this node has the most data, stop it and run {command}"
        first_step = self.describe_rename() or "Put the latest files back, and start all nodes"
        return f"{first_step}. If the files are lost, {remedy}"

    def describe_rename(self) -> str:
        """Return the advice for a node whose peer is paired with another name, or ""."""
        if (peer := self.peer) is None or (name := find_partner(peer)) in ("", self.config.node_id):
            return ""
        return (
            f"{peer.member} is paired with {name}, so if you have renamed this node, restart it "
            f"with --id={name} and its earlier data directory"
        )


class OpenDirectory(OpenDirectoryFacts):
    """The facts from the state machine, which receives the lifecycle's decisions in return."""

    def __init__(self, directory: Directory, engine: Engine, files: OpenFiles) -> None:
        self.lifecycle = directory.lifecycle
        self._directory = directory
        self._engine = engine
        self._state = engine.state
        self._files = files
        self._is_closed = False  # The engine still commits its last writes after `close`.

    async def close(self) -> None:
        """Save the directory's record, and stop following the engine."""
        await self.lifecycle.close()
        self._is_closed = True

    def may_bootstrap(self) -> bool:
        """Apply the same rule as before the database was opened."""
        return self._directory.may_bootstrap()

    def members(self) -> list[str]:
        """Return the members according to the durable state."""
        return _list_members(self._directory.config, self._state.durable)

    def detail(self) -> bytes:
        """Return the encoded `LogFacts`."""
        return msgspec.msgpack.encode(self._log_facts())

    def position(self) -> int:
        """Return the last decided record."""
        return self._state.visible_seq

    def has_moved(self) -> bool:
        """Return whether a file of the open database is no longer at its path."""
        return bool(self._files.find_lost())

    def find_missing_proof(self, peers: Sequence[Report]) -> Enum | None:
        """Compare the running node's log with the peer's."""
        return self._directory.compare(self._state.durable, self._log_facts(), peers)

    def _log_facts(self) -> LogFacts:
        state = self._state
        return LogFacts(
            state.durable.role,
            state.durable.epoch,
            state.durable_seq,
            state.durable.confirmed_in_step,
            has_damaged_rows=state.disk.is_damaged,
            last_record_epoch=state.last.epoch,
            initial_role=self._directory.config.initial_role,
        )

    def inquiry_urls(self) -> list[str]:
        """Return the peer's URL while no link would bring the report that this node needs."""
        directory, state = self._directory, self._state
        if self._is_closed or state.needs_link or state.session:
            return []
        directory.has_met_peer |= directory.peer is not None
        is_settled = directory.has_met_peer or state.last_contact_ms is not None
        is_waiting = self.lifecycle.condition is Condition.EMPTY or directory.standing().suspension
        return directory.peer_urls(state.durable) if is_waiting or not is_settled else []

    # Events

    def on_change(self) -> None:
        """Pass the lifecycle's decision to the state machine."""
        self._engine.feed(StandingChanged(self._directory.standing()))

    def update(self, *, is_log_replaced: bool = False) -> None:
        """Pass the state machine's new state to the lifecycle."""
        if self._is_closed:
            return
        state = self._state
        inspection = describe_log(state.durable, state.durable_seq)
        # An outdated node is verified once it has caught up, or an operator has promoted it.
        if is_log_replaced or (state.standing.is_outdated and not state.is_unverified_copy):
            self._directory.sighted_seq = 0
            self.lifecycle.renew(inspection)
        else:
            self.lifecycle.update(inspection)

    # Messages

    def repair_status(self) -> Enum:
        """Return whether the peer is sending data, is about to, or will never connect."""
        session, peer = self._state.session, self._directory.peer
        if session and session.phase in (Phase.FOLLOWING, Phase.INSTALLING, Phase.TAIL):
            return Reason.COPYING
        if (
            session is None
            and peer
            and (facts := peer.decode_detail(LogFacts)).role is Role.PRIMARY
        ):
            is_single = not find_partner(peer) and facts.initial_role is not Role.PRIMARY
            if is_single or peer.processes.keys() - {self._state.node_id, WITNESS_MEMBER}:
                return Obstacle.NOT_THE_REPLICA
        return Reason.AWAITING_COPY

    def explain(self, reason: Enum) -> str:
        """Return the message for a `Gap` or an `Obstacle`."""
        return self._directory.explain(reason)

    def not_ready_reason(self) -> str | None:
        """Return the lifecycle's reason, unless the node only waits for its first primary."""
        lifecycle = self.lifecycle
        is_new = lifecycle.condition is Condition.EMPTY and lifecycle.state is State.WAITING
        has_known_cluster = any(peer.cluster_id for peer in lifecycle.running_peers())
        if is_new and not has_known_cluster:
            return None
        return lifecycle.not_ready_reason

    def readiness_warnings(self) -> list[str]:
        """Return why a primary that has never had a replica leaves a running node unused."""
        state, peer = self._state, self._directory.peer
        if peer is None or not state.is_primary or state.desired.peer_id or self.lifecycle.reason:
            return []
        is_foreign = peer.is_foreign_to(state.desired.cluster_id)
        if is_foreign and (advice := self._directory.describe_rename()):
            return [
                f"This node has formed a new cluster, whose writes are not replicated. {advice}"
                f"{self.lifecycle.fresh_start}."
            ]
        if peer.condition is Condition.EMPTY and not state.wants_replica:
            return [
                f"{peer.member} is waiting for data, but this primary has no replica. Restart this "
                f"node with --replica and the address of {peer.member}, and without --peers."
            ]
        return []

    def is_peer_unusable(self) -> bool:
        """Return whether the other node is running on a directory from which it cannot serve.

        A node at the gate can neither verify a token nor audit a request, so it rejects `/metrics`.
        This node's metrics report the problem instead.
        """
        peer = self._directory.peer
        return peer is not None and (
            peer.condition is not Condition.INTACT
            or peer.is_foreign_to(self.lifecycle.record.cluster_id)
        )


def _list_members(config: Config, state: DurableState) -> list[str]:
    return [config.node_id, state.peer_id, *([WITNESS_MEMBER] if config.witness else [])]
