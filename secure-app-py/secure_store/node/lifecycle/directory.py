"""The store's part of the lifecycle of a node's data directory, for the life of the process."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from secure_store.config import Config, command_line
from secure_store.core.replication.effects import DurableState, Standing, StandingChanged
from secure_store.core.replication.messages import FOREIGN_CLUSTER, Role
from secure_store.core.replication.unverified_copy import OUTDATED
from secure_store.node.engine import Engine
from secure_store.node.lifecycle.proof import LogFacts, find_gap, find_peer, read_facts
from secure_store.storage.data_dir import SERVICE, WITNESS_MEMBER
from secure_store.storage.integrity.inspection import StoredData, describe_log
from secure_store.vendor.nodekit.lifecycle.decision import find_duplicate
from secure_store.vendor.nodekit.lifecycle.facts import Condition, Inspection, Report, State
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from secure_store.vendor.nodekit.peers.handshake import OUTDATED_PEER

DUPLICATE = "Another process runs as this node"


class Directory:
    """The connection between the lifecycle and the node's data.

    Until `attach`, the facts come from the latest inspection. Afterward they come from the state
    machine, which receives the lifecycle's decisions in return.

    Attributes:
        lifecycle: The directory's state.
        stored: The latest inspection.
    """

    def __init__(self, config: Config) -> None:
        self.lifecycle = Lifecycle(
            config.data_dir,
            SERVICE,
            config.node_id,
            find_missing_proof=self._find_missing_proof,
            may_bootstrap=config.primary is None,
            require_prepared=config.require_prepared_dir,
            chooses_cluster_id=False,
        )
        self.lifecycle.detail = lambda: msgspec.msgpack.encode(self._log_facts())
        self.lifecycle.members = self._list_members
        self.lifecycle.on_change = self._report_standing
        self.stored = StoredData(Inspection(Condition.UNREADABLE))
        self._has_outdated_peer = False  # See `record_outdated_peer`.
        self._has_met_peer = False
        self._order_problem: str | None = None  # See `confirm_peer_order`.
        self._config = config
        self._engine: Engine | None = None
        # The last decided record with which any process has seen this node while it is not intact.
        self._sighted_seq = 0

    @property
    def _state(self) -> DurableState:
        return self.stored.marker.state if self._engine is None else self._engine.state.durable

    def peer_urls(self) -> list[str]:
        """Return the other node's URL, if that is known."""
        url = self._config.replica or self._state.peer_url or self._config.primary
        return [url] if url else []

    def standing(self) -> Standing:
        """Return what the lifecycle's state means for the state machine."""
        lifecycle, suspension = self.lifecycle, ""
        is_outdated = lifecycle.condition is Condition.OUTDATED
        if lifecycle.state is State.REFUSED:
            duplicate = find_duplicate(lifecycle.report(), lifecycle.running_peers())
            suspension = DUPLICATE if duplicate else FOREIGN_CLUSTER
        elif is_outdated and lifecycle.state is State.WAITING:
            suspension = OUTDATED
        return Standing(suspension, is_outdated, is_new=lifecycle.state is State.BOOTSTRAPPING)

    def not_ready_reason(self) -> str | None:
        """Return the lifecycle's reason, unless the node only waits for its first primary."""
        lifecycle = self.lifecycle
        is_new = lifecycle.condition is Condition.EMPTY and lifecycle.state is State.WAITING
        has_known_cluster = any(peer.cluster_id for peer in lifecycle.running_peers())
        if is_new and not (has_known_cluster or self._has_outdated_peer):
            return None
        return lifecycle.not_ready_reason

    def confirm_peer_order(self) -> bool:
        """Return whether `--peers` allows an empty node to open, and update the lifecycle.

        Two nodes that are each first in their own list would form two clusters. The first node
        therefore waits for the report of the second.
        """
        self._order_problem = self._find_order_problem()
        self._update_may_bootstrap()
        return self._order_problem is None

    def record_outdated_peer(self) -> None:
        """Keep an empty node from bootstrapping beside a peer of release 0.4.0 or earlier.

        Such a peer sends no report, but may have a cluster. The rule still applies while that peer
        is stopped for its upgrade, and ends with its first report.
        """
        if not self._has_outdated_peer:
            self._has_outdated_peer = True
            self._update_may_bootstrap()

    def check_outdated_peer(self) -> bool:
        """Return whether the peer is known to be outdated, and forget that once it has reported."""
        if self._has_outdated_peer and find_peer(self.lifecycle.running_peers()) is not None:
            self._has_outdated_peer = False
            self._update_may_bootstrap()
        return self._has_outdated_peer

    def _update_may_bootstrap(self) -> None:
        is_blocked = self._order_problem or self._has_outdated_peer
        self.lifecycle.may_bootstrap = self._config.primary is None and not is_blocked
        self.lifecycle.refresh()

    def _find_order_problem(self) -> str | None:
        config, peer = self._config, find_peer(self.lifecycle.running_peers())
        if self.lifecycle.condition is not Condition.EMPTY:
            return None
        if peer is None:
            return config.replica and (
                f"The node is waiting for {config.replica}. Start that node, and check that the "
                "two trust each other's certificates"
            )
        if not peer.cluster_id and read_facts(peer).initial_role is config.initial_role:
            return (
                f"{peer.member} has the same place in its list: --peers must have the same order "
                "on both nodes"
            )
        return None

    # A running node

    def attach(self, engine: Engine) -> None:
        """Follow an engine that has started."""
        self._engine = engine
        engine.on_state_change = self._on_state_change
        engine.on_log_replaced = self._renew
        self._report_standing()
        self._on_state_change()

    async def detach(self) -> None:
        """Save the directory's record, and stop following the engine."""
        await self.lifecycle.stop()
        self._engine = None

    def inquiry_urls(self) -> list[str]:
        """Return the peer's URL while no link would bring the report that this node needs."""
        has_outdated_peer = self.check_outdated_peer()
        if self._engine is None or self._engine.state.needs_link or self._engine.state.session:
            return []
        has_report = find_peer(self.lifecycle.running_peers()) is not None
        self._has_met_peer |= has_report or has_outdated_peer
        is_settled = self._has_met_peer or self._engine.state.last_contact_ms is not None
        is_waiting = self.lifecycle.condition is Condition.EMPTY or self.standing().suspension
        return self.peer_urls() if is_waiting or not is_settled else []

    def is_peer_unusable(self) -> bool:
        """Return whether the other node is running on a directory from which it cannot serve.

        A node at the gate can neither verify a token nor audit a request, so it rejects `/metrics`.
        This node's metrics report the problem instead.
        """
        peer = find_peer(self.lifecycle.running_peers())
        return peer is not None and (
            peer.condition is not Condition.INTACT
            or peer.is_foreign_to(self.lifecycle.record.cluster_id)
        )

    def _report_standing(self) -> None:
        if self._engine is not None:
            self._engine.feed(StandingChanged(self.standing()))

    def _on_state_change(self) -> None:
        if self._engine is None:
            return
        state = self._engine.state
        if state.standing.is_outdated and not state.is_unverified_copy:
            self._renew()  # The node has caught up, or an operator has forced its promotion.
        else:
            self.lifecycle.update(describe_log(state.durable, state.durable_seq))

    def _renew(self) -> None:
        if self._engine is not None:
            self._sighted_seq = 0
            self.lifecycle.renew(describe_log(self._state, self._engine.state.durable_seq))

    # Reports and proof

    def _list_members(self) -> list[str]:
        witness = [WITNESS_MEMBER] if self._config.witness else []
        return [self._config.node_id, self._state.peer_id, *witness]

    def _log_facts(self) -> LogFacts:
        state, position = self._state, self.stored.inspection.position
        facts = LogFacts(
            state.role,
            state.epoch,
            position,
            state.confirmed_in_step,
            initial_role=self._config.initial_role,
        )
        if self._engine is not None:
            running = self._engine.state
            facts = msgspec.structs.replace(
                facts,
                last_seq=running.durable_seq,
                has_damaged_rows=running.disk.is_damaged,
                last_record_epoch=running.last.epoch,
            )
        return facts

    def _find_missing_proof(self, reports: Sequence[Report]) -> str | None:
        if self._has_outdated_peer:
            return f"The other node is refused, because {OUTDATED_PEER}"
        if self._order_problem:
            return self._order_problem
        state, condition, peer = self._state, self.lifecycle.condition, find_peer(reports)
        is_damaged, marker = condition is Condition.DAMAGED, self.stored.marker
        for report in reports:
            if (sighting := report.sightings.get(self._config.node_id)) is not None:
                self._sighted_seq = max(self._sighted_seq, sighting.position)
        if peer is not None:
            # A former primary may have been seen with records that a forced promotion gave up.
            sighted_seq = self._sighted_seq if state.role is Role.PRIMARY else 0
            gap = find_gap(
                condition,
                state,
                peer,
                own=self._log_facts(),
                required_seq=max(sighted_seq, self.stored.acknowledged_seq),
                is_replicated=is_damaged and marker.is_replicated,
            )
        elif self.peer_urls():
            gap = f"The node is waiting for {state.peer_id or 'the other node'}"
        else:
            gap = "No other node is known"
        return gap and f"{gap}. {_describe_remedy(condition, peer)}"


def _describe_remedy(condition: Condition, peer: Report | None) -> str:
    if peer and peer.condition is Condition.INTACT and read_facts(peer).role is not Role.PRIMARY:
        last_resort = f"run `{command_line('promote --force')}` on {peer.member}"
        if condition in (Condition.DAMAGED, Condition.OUTDATED):
            last_resort += f", or `{command_line('doctor --accept_data_loss')}` on this node"
    else:
        last_resort = (
            f"restore a backup, or run `{command_line('doctor --accept_data_loss')}` on the node "
            "with the most data"
        )
    return f"Put the latest files back, and start all nodes. If the files are lost, {last_resort}"
