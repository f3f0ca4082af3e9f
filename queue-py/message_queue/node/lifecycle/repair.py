"""The supervision of an open data directory, which keeps the node and its `Lifecycle` in step.

The replication core does the copying. This module decides when the node may take part in it. A node
whose directory is refused, outdated, lacks a segment, or is empty without proof is *suspended*.
Like a paused process, it neither votes nor stores anything, so the mistake can still be undone.

An empty node needs proof for all its partitions. If it copied only some, its new directory would
supersede the one on its missing volume. Until the cluster has an ID, empty replicas follow only the
rules of elections, so an interrupted bootstrap needs no operator.

A node that is copying is not ready, but it serves requests, because it may already lead partitions.
"""

import asyncio
import logging
import os
from collections.abc import Sequence
from enum import Enum
from typing import TYPE_CHECKING, Final

from message_queue.clock import monotonic_ms
from message_queue.core.messages import ReplicaStatus
from message_queue.core.placement.membership import nodes
from message_queue.core.placement.proof import has_single_copies, required_partitions
from message_queue.core.placement.ring import PARTITIONS
from message_queue.core.replication import CoreEvent
from message_queue.node.lifecycle.directory import (
    Holdings,
    NodeDirectory,
    Obstacle,
    format_accept_command,
    read_holdings,
)
from message_queue.node.ring.bootstrap import corrected_flags
from message_queue.storage import ring_file
from message_queue.storage.data_dir import Identity
from message_queue.storage.integrity import anchors
from message_queue.storage.integrity.inspection import describe_repair, describe_segments
from message_queue.storage.integrity.salvage import read_loss, record_loss
from message_queue.vendor.nodekit.lifecycle.directory import OpenDirectoryFacts
from message_queue.vendor.nodekit.lifecycle.disk.file_watch import WATCH_INTERVAL_S
from message_queue.vendor.nodekit.lifecycle.facts import (
    Condition,
    Inspection,
    Reason,
    Report,
    State,
)
from message_queue.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from message_queue.vendor.nodekit.system.data_dir import MOVED_MESSAGE, DataDir
from message_queue.vendor.nodekit.system.polling import next_poll_s
from message_queue.vendor.nodekit.system.tasks import wait_for_event

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode

log = logging.getLogger(__name__)

PROOF_DELAY_S: Final = 3 * WATCH_INTERVAL_S
"""How long a segment must be missing before a proof counts. The peers may have lost theirs too."""
MIN_UPDATE_INTERVAL_S: Final = 0.02
_LOSS_EVENTS: Final = ("damaged", "rolled_back")


class OpenDirectory(NodeDirectory, OpenDirectoryFacts):
    """The directory of a running node, which supplies the facts and acts on each decision."""

    def __init__(self, node: QueueNode, lifecycle: Lifecycle, data_dir: DataDir[Identity]) -> None:
        super().__init__(node.config, lifecycle)
        self._node = node
        self._data_dir = data_dir
        self._has_changed = asyncio.Event()
        self._is_empty = self.lifecycle.condition is Condition.EMPTY
        """Whether no partition has arrived yet. Until then, the peers expect the old directory."""
        self._remaining = self._find_remaining()
        """The required partitions for which the node is not durably a voter."""
        self._missing_since_s: dict[int, float] = {}
        """When each segment with live messages was first found missing."""
        self._loss = self._stored_loss = read_loss(data_dir.path)
        """The description of a loss that no operator has accepted, or ""."""

    async def start(self) -> None:
        """Take over from `ClosedDirectory`. Call this before the node's links open."""
        node, lifecycle = self._node, self.lifecycle
        lifecycle.open(self)
        if lifecycle.condition in (Condition.DAMAGED, Condition.OUTDATED):
            self._report_repair()
            lifecycle.renew(self._inspect())  # Opening the log has stored the withdrawals.
        self._update()
        self.on_change()
        await lifecycle.wait_until_recorded()
        node.spawn(self._follow_repair())
        node.spawn(self._watch_files())

    def warnings(self) -> list[str]:
        """Return the warnings for `/readyz` and the dashboard."""
        if not self._loss:
            return []
        return [
            f"Messages may have been lost: {self._loss}. Stop the node and run "
            f"{format_accept_command(self._data_dir.path)} to acknowledge this."
        ]

    def holdings(self) -> Holdings:
        """Return what the open store holds."""
        return Holdings.from_states(
            self._config.position, self._node.replicator.ring, self._node.store.states
        )

    def position(self) -> int:
        """Return how far the log is synced."""
        return self._node.store.log.synced_position

    def has_moved(self) -> bool:
        """Return whether the directory was renamed or unmounted."""
        return self._data_dir.has_moved()

    def find_missing_proof(self, reports: Sequence[Report]) -> Obstacle | None:
        """Return why the node must wait. A rejection explains a wait, but never causes one."""
        obstacle = super().find_missing_proof(reports)
        return obstacle and (self._find_rejection() or obstacle)

    def repair_status(self) -> Enum:
        """Return whether a leader is sending a partition's messages, or why none is."""
        reachable = self._node.links.connected - self._node.peers.silent
        if any(
            replica.catch_up is not None and replica.catch_up.source in reachable
            for replica in self._node.replicator.replicas.values()
        ):
            return Reason.COPYING
        return self._find_rejection() or Reason.AWAITING_COPY

    def _find_rejection(self) -> Obstacle | None:
        """Return why the running cluster rejects this node, if the node's directory is empty."""
        config, rejection = self._config, self._node.links.describe_rejection()
        members = [report for report in self.lifecycle.running_peers() if report.cluster_id]
        is_admitted = any(config.node_id in report.processes for report in members)
        if not (self._is_empty and members and rejection) or is_admitted:
            return None
        rings = [peer.ring for _, peer in read_holdings(members) if peer.ring]
        addresses = set()
        for ring in sorted(rings, key=lambda ring: -ring.version):
            for position, member in nodes(ring).items():
                addresses.add(member.addr)
                is_own = member.id == config.node_id or member.addr == str(config.public_addr)
                if is_own and (flags := corrected_flags(config, ring, position)):
                    self._blocking_peers = flags
                    return Obstacle.OTHER_FLAGS
        is_named = any(config.node_id in report.members for report in members)
        if is_named or str(config.public_addr) in addresses:
            self._blocking_peers = rejection
            return Obstacle.REJECTED
        self._blocking_peers = ",".join(sorted(addresses))
        return Obstacle.NOT_A_MEMBER

    def members(self) -> list[str]:
        """Return the IDs of the ring's members."""
        names = {
            self._node.peers.ids.get(position, "") for position in nodes(self._node.replicator.ring)
        }
        if "" in names:  # The initial ring has no names, so a restart forgets them.
            names.update(self.lifecycle.record.sightings)
        return sorted(names)

    def _find_remaining(self) -> set[int]:
        core = self._node.replicator
        required = required_partitions(core.ring, self._config.position)
        return {each for each in required if core.state(each).status is not ReplicaStatus.VOTER}

    def _inspect(self) -> Inspection:
        position = self._node.store.log_end
        if self._missing_since_s:
            problem = describe_segments(self._data_dir.path, self._missing_since_s, "is missing")
            return Inspection(Condition.DAMAGED, position, problem)
        if self._is_empty:
            return Inspection(Condition.EMPTY)
        if self._remaining:
            return Inspection(Condition.INCOMPLETE, position, describe_repair(len(self._remaining)))
        return Inspection(Condition.INTACT, position)

    def _update(self) -> None:
        inspection, previous = self._inspect(), self.lifecycle.inspection
        if (inspection.condition, inspection.problem) != (previous.condition, previous.problem):
            self.lifecycle.update(inspection)
            self.lifecycle.announce()  # The holdings have changed, even if the state has not.
        is_new = self.lifecycle.state is State.BOOTSTRAPPING
        count = 0 if is_new else sum(partition < PARTITIONS for partition in self._remaining)
        self._node.metrics.partitions_repairing = count

    def _on_unproven(self, partitions: frozenset[int]) -> None:
        # A node that has reported the loss of its only copy continues with the other messages.
        continues = self._loss and has_single_copies(self._node.replicator.ring)
        self._node.replicator.set_unproven(frozenset() if continues else partitions)

    def on_change(self) -> None:
        """Suspend or resume the node."""
        state, condition = self.lifecycle.state, self.lifecycle.condition
        may_copy = condition is Condition.EMPTY and state is not State.WAITING
        self._node.set_suspended(state is State.REFUSED or not (condition.is_current or may_copy))
        if state is State.SERVING:
            self._on_unproven(frozenset())
        self._has_changed.set()

    def on_core_event(self, event: CoreEvent) -> None:
        """Note a loss, or the progress of a repair."""
        is_only_copy = event.name == "damaged" and has_single_copies(self._node.replicator.ring)
        if is_only_copy or event.name == "puts_lost":
            self._loss = self._loss or f"{self._node.store.directory} had damaged records"
        if event.name in _LOSS_EVENTS:  # The replica must not vote before the next decision.
            self._remaining |= self._find_remaining()
            self._update()
        self._has_changed.set()

    def _report_repair(self) -> None:
        if self.lifecycle.state is State.REPAIRING:
            log.warning("%s", self.lifecycle.not_ready_reason)
        if self.lifecycle.condition is Condition.OUTDATED:
            self._node.report_event(CoreEvent("rolled_back", 0, 0, "the directory is outdated"))

    async def _follow_repair(self) -> None:
        """Start the repair of an outdated directory, and report the progress of any repair."""
        node, lifecycle = self._node, self.lifecycle
        while True:
            self._has_changed.clear()
            if (lifecycle.state, lifecycle.condition) == (State.REPAIRING, Condition.OUTDATED):
                self._report_repair()
                node.apply(node.replicator.withdraw_all(monotonic_ms()))
                await node.store.flush()
                await node.store.log.force_sync()
                self._remaining = self._find_remaining()
                lifecycle.renew(self._inspect())
            remaining = self._find_remaining()
            has_first_data = self._is_empty and bool(self.holdings().complete)
            if self._remaining - remaining or has_first_data:
                await node.store.flush()  # A seal is applied before it is durable.
                self._is_empty &= not has_first_data
                remaining |= self._find_remaining()
            self._remaining = remaining
            self._update()
            await asyncio.sleep(MIN_UPDATE_INTERVAL_S)
            await wait_for_event(self._has_changed, next_poll_s(WATCH_INTERVAL_S))

    async def _watch_files(self) -> None:
        path = self._data_dir.path
        while not await asyncio.to_thread(self._data_dir.has_moved):
            try:
                await self._check_segments()
                await self._restore_metadata()
                if (loss := self._loss) != self._stored_loss:
                    await asyncio.to_thread(record_loss, path, loss)
                    self._stored_loss = loss
            except OSError as error:  # The store reports a full or failing disk.
                log.debug("cannot check %s: %s", path, error)
            await asyncio.sleep(next_poll_s(WATCH_INTERVAL_S))
        self._node.store.log.halt(MOVED_MESSAGE.format(path))

    async def _restore_metadata(self) -> None:
        """Rewrite the deleted small files, without which a restart would depend on the peers."""
        data_dir, membership = self._data_dir, self._node.membership
        names = await asyncio.to_thread(os.listdir, data_dir.path)
        if "identity.json" not in names and data_dir.identity is not None:
            await asyncio.to_thread(data_dir.claim, data_dir.identity)
        if ring_file.FILE_NAME not in names and membership.ring.version > 1:
            await membership.restore_ring_file()
        if not self._missing_since_s:  # A new anchor must not vouch for an incomplete log.
            await asyncio.to_thread(anchors.restore_deleted, data_dir.path)

    async def _check_segments(self) -> None:
        """Wait for missing segments to return, unless the peers prove that they have the data."""
        missing = await self._node.store.find_missing_segments()
        now_s = asyncio.get_running_loop().time()
        self._missing_since_s = {each: self._missing_since_s.get(each, now_s) for each in missing}
        self._update()
        is_due = missing and now_s - max(self._missing_since_s.values()) >= PROOF_DELAY_S
        if is_due and self.lifecycle.state is State.REPAIRING:
            self._report_repair()
            for segment in missing:
                await self._node.store.compactor.give_up(segment)
            self._missing_since_s = {}
            self._update()
