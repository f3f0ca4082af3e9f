"""The supervision of an open data directory, which keeps the node and its `Lifecycle` in step.

The replication core does the copying. This module decides when the node may take part in it. A node
whose directory is refused, outdated, lacks a segment, or is empty without proof is *suspended*.
Like a paused process, it neither votes nor stores anything, so the mistake can still be undone.
"""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import suppress
from typing import Final

from message_queue.clock import monotonic_ms
from message_queue.core.messages import ReplicaStatus
from message_queue.core.placement.membership import nodes
from message_queue.core.placement.proof import has_single_copies, required_partitions
from message_queue.core.placement.ring import PARTITIONS
from message_queue.core.replication import CoreEvent
from message_queue.node.lifecycle.directory import ACCEPT_COMMAND, Holdings, NodeDirectory
from message_queue.node.node import QueueNode
from message_queue.storage import ring_file
from message_queue.storage.data_dir import Identity
from message_queue.storage.integrity import anchors
from message_queue.storage.integrity.inspection import describe_repair, describe_segments
from message_queue.storage.integrity.salvage import read_loss, record_loss
from message_queue.vendor.nodekit.lifecycle.disk.file_watch import WATCH_INTERVAL_S
from message_queue.vendor.nodekit.lifecycle.facts import Condition, Inspection, State
from message_queue.vendor.nodekit.system.data_dir import MOVED_MESSAGE, DataDir

log = logging.getLogger("message_queue.node.repair")

PROOF_DELAY_S: Final = 3 * WATCH_INTERVAL_S
"""How long a segment must be missing before a proof counts. The peers may have lost theirs too."""
MIN_UPDATE_INTERVAL_S: Final = 0.02
_LOSS_EVENTS: Final = ("damaged", "rolled_back")


class RepairSupervisor:
    """The source of a running node's inspections, which also acts on the lifecycle's decisions."""

    def __init__(
        self, node: QueueNode, directory: NodeDirectory, data_dir: DataDir[Identity]
    ) -> None:
        self._node = node
        self._directory = directory
        self._lifecycle = directory.lifecycle
        self._data_dir = data_dir
        self._has_changed = asyncio.Event()
        self._is_empty = self._lifecycle.condition is Condition.EMPTY
        """Whether no partition has arrived yet. Until then, the peers expect the old directory."""
        self._remaining = self._find_remaining()
        """The required partitions for which the node is not durably a voter."""
        self._missing_since_s: dict[int, float] = {}
        """When each segment with live messages was first found missing."""
        self._loss = self._stored_loss = read_loss(data_dir.path)
        """The description of a loss that no operator has accepted, or ""."""

    async def start(self) -> None:
        """Take over from `Startup`. Call this before the node's links open."""
        node, directory, lifecycle = self._node, self._directory, self._lifecycle
        core = node.replicator
        directory.holdings = lambda: Holdings.from_states(
            node.position, core.ring, node.store.states
        )
        directory.on_unproven = self._on_unproven
        lifecycle.members = self._list_members
        if lifecycle.condition in (Condition.DAMAGED, Condition.OUTDATED):
            self._report_repair()
            lifecycle.renew(self._inspect())  # Opening the log has stored the withdrawals.
        lifecycle.on_change, node.on_core_event = self._on_change, self._on_core_event
        node.store.log.has_moved = self._data_dir.has_moved
        self._update()
        self._on_change()
        await lifecycle.start(lambda: node.store.log.synced_position, self._data_dir.has_moved)
        node.spawn(self._follow_repair())
        node.spawn(self._watch_files())

    def warnings(self) -> list[str]:
        """Return the warnings for `/readyz` and the dashboard."""
        remedy = f"Stop the node and run {ACCEPT_COMMAND} to acknowledge this"
        return [f"Messages may have been lost: {self._loss}. {remedy}."] if self._loss else []

    def _list_members(self) -> list[str]:
        names = {
            self._node.peers.ids.get(position, "") for position in nodes(self._node.replicator.ring)
        }
        if "" in names:  # The initial ring has no names, so a restart forgets them.
            names.update(self._lifecycle.record.sightings)
        return sorted(names)

    def _find_remaining(self) -> set[int]:
        core = self._node.replicator
        required = required_partitions(core.ring, self._node.position)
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
        inspection, previous = self._inspect(), self._lifecycle.inspection
        if (inspection.condition, inspection.problem) != (previous.condition, previous.problem):
            self._lifecycle.update(inspection)
            self._lifecycle.announce()  # The holdings have changed, even if the state has not.
        is_new = self._lifecycle.state is State.BOOTSTRAPPING
        count = 0 if is_new else sum(partition < PARTITIONS for partition in self._remaining)
        self._node.metrics.partitions_repairing = count

    def _on_unproven(self, partitions: frozenset[int]) -> None:
        # A node that has reported the loss of its only copy continues with the other messages.
        continues = self._loss and has_single_copies(self._node.replicator.ring)
        self._node.replicator.set_unproven(frozenset() if continues else partitions)

    def _on_change(self) -> None:
        state, condition = self._lifecycle.state, self._lifecycle.condition
        may_copy = condition is Condition.EMPTY and state is not State.WAITING
        self._node.set_suspended(state is State.REFUSED or not (condition.is_current or may_copy))
        if state is State.SERVING:
            self._on_unproven(frozenset())
        self._has_changed.set()

    def _on_core_event(self, event: CoreEvent) -> None:
        is_only_copy = event.name == "damaged" and has_single_copies(self._node.replicator.ring)
        if is_only_copy or event.name == "puts_lost":
            self._loss = self._loss or f"{self._node.store.directory} had damaged records"
        if event.name in _LOSS_EVENTS:  # The replica must not vote before the next decision.
            self._remaining |= self._find_remaining()
            self._update()
        self._has_changed.set()

    def _report_repair(self) -> None:
        reason = self._lifecycle.not_ready_reason
        if self._lifecycle.state is State.REPAIRING:
            log.warning("%s", reason)
        if self._lifecycle.condition is Condition.OUTDATED:
            self._node.report_event(CoreEvent("rolled_back", 0, 0, "the directory is outdated"))

    async def _follow_repair(self) -> None:
        """Start the repair of an outdated directory, and report the progress of any repair."""
        node, lifecycle = self._node, self._lifecycle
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
            has_first_data = self._is_empty and bool(self._directory.holdings().complete)
            if self._remaining - remaining or has_first_data:
                await node.store.flush()  # A seal is applied before it is durable.
                self._is_empty &= not has_first_data
                remaining |= self._find_remaining()
            self._remaining = remaining
            self._update()
            await asyncio.sleep(MIN_UPDATE_INTERVAL_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(WATCH_INTERVAL_S):
                    await self._has_changed.wait()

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
            await asyncio.sleep(WATCH_INTERVAL_S)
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
        if is_due and self._lifecycle.state is State.REPAIRING:
            self._report_repair()
            for segment in missing:
                await self._node.store.compactor.give_up(segment)
            self._missing_since_s = {}
            self._update()
