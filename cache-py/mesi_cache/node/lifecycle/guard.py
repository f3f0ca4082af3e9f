"""The decision whether a member with open storage may take part in its cluster.

A member is *held* while its core is suspended. It neither serves, votes nor sends heartbeats, so
the others fail over as if it were down. Each member is held until it has dialed its peers. It is
held again whenever its directory turns out to be outdated, to belong to another cluster, or to be
empty although the cluster exists.

A member that finds damage is not held. It withdraws (see `disk_monitor.py`), and serves its intact
rows until the others have taken over.

A majority can bootstrap without the other members. Its directories supersede no earlier ones, so
they become outdated when a member of the real cluster returns.

If all members get empty directories in turn, the cache must serve either all keys or none. It
cannot always start empty, because one member may have copied keys, and another's real volume may
still exist. Treating SQLite like `--store=memory` would let one missing volume discard intact data.
There are therefore two outcomes:

* The cache starts empty if nothing of the old cluster is left. An empty node records no sightings,
  which would make the other founders look outdated. Waiting instead would need a stored record of
  the old cluster.
* Otherwise, all nodes wait and print the same remedy. A *remnant* of the old cluster is a copy that
  has begun, or a member list with a joined member, whose name is lost. Two lost directories can
  thus stop a large cluster entirely.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum

import msgspec

from mesi_cache.clock import now_ms
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import MemberList
from mesi_cache.core.near_messages import MAX_LEASE_MS
from mesi_cache.node.conflicts import Conflicts
from mesi_cache.node.executor import StepExecutor
from mesi_cache.node.lifecycle.proof import (
    Holders,
    Wait,
    has_proof,
    may_continue_empty,
    must_all_wait,
)
from mesi_cache.node.lifecycle.repair import Repair
from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.node.lifecycle.start_records import StartRecords
from mesi_cache.storage.damage import salvage_command
from mesi_cache.storage.directory.members_file import is_initial_member
from mesi_cache.storage.log.commit_log import wait_and_clear
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.transport.peers import PeerHello, Peers
from mesi_cache.vendor.nodekit.lifecycle.directory import OpenDirectoryFacts
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition, Inspection, Reason, Report, State
from mesi_cache.vendor.nodekit.system.polling import next_poll_s

RESPONSE_TIMEOUT_S = 2.0  # How long a starting member waits for a peer that is connected.
POLL_INTERVAL_S = 0.25
BUSY_POLL_INTERVAL_S = 0.05  # While the member is about to serve.


class DirectoryGuard(OpenDirectoryFacts):
    """The open form of the directory's facts, and the task that applies the resulting state.

    Attributes:
        is_held: Whether this object has suspended the core.
        start_records: The receiver of the messages about starts.
    """

    def __init__(
        self,
        resources: MemberResources,
        machine: Machine,
        memory: MainMemory,
        executor: StepExecutor,
        peers: Peers,
        conflicts: Conflicts,
    ) -> None:
        self._resources = resources
        self._lifecycle = resources.lifecycle
        self._machine = machine
        self._memory = memory
        self._executor = executor
        self._peers = peers
        self._conflicts = conflicts
        self._repair = Repair(machine, memory, executor)
        self.start_records = StartRecords(memory.replication_file, peers, self._on_start_record)
        self._changed = asyncio.Event()
        self._started_ms = now_ms()
        self._was_interrupted = False  # Whether the core was running when it was last held.
        self._announced = Holders()
        self._has_remnant = False  # The latest result of `_find_remnant`.
        self.is_held = True
        machine.suspend()

    def start(self) -> None:
        """Follow the lifecycle from now on."""
        self._lifecycle.refresh()
        if self._memory.replication_file.was_salvaged:
            self._wait_for_unknown_leases()
        if not self._peers.addresses and self._lifecycle.reason is None:
            self._release()
        self._executor.tasks.spawn(self._run())

    # --- Facts for the lifecycle ---

    def position(self) -> int:
        """Return how far the durable data reaches."""
        return self._memory.position()

    def has_moved(self) -> bool:
        """Count an emptied directory as moved too, because the node must create no file in it."""
        return self._resources.data_dir.is_lock_lost()

    def may_bootstrap(self) -> bool:
        """Return whether the task has found no remnant of an earlier cluster."""
        return not self._has_remnant

    def detail(self) -> bytes:
        """Report this member's view."""
        return msgspec.msgpack.encode(self._holders())

    def members(self) -> list[str]:
        """Return the `--id` of each member."""
        names = self._machine.membership.members.names
        if len(names) == 1:
            return []  # A cluster ID would keep a corrected `--peers` from taking effect.
        ids = [self._machine.names.get(name, "") for name in names]
        return ids if all(ids) else sorted({*ids, *self._lifecycle.record.sightings})

    def find_missing_proof(self, peers: Sequence[Report]) -> Wait | None:
        """Require that the other members have all keys, unless nothing can be lost."""
        if has_proof(self._holders(), peers) or self._is_proof_waived(peers):
            return None
        if self._peers.urls_with_other_list:
            return self.classify_mismatch()
        return Wait.SEVERAL_EMPTIED if self._must_all_wait(peers) else Wait.NO_OTHER_COPY

    def repair_status(self) -> Reason | Wait:
        """Report a copy only while a connected peer still has pages for this member."""
        machine, peers = self._machine, self._peers
        sources = {*machine.replication.copy.sources, *machine.membership.pending_sources}
        if sources & peers.connected and not self.is_held:
            return Reason.COPYING
        return self.classify_mismatch() if peers.urls_with_other_list else Reason.AWAITING_COPY

    def explain(self, reason: Enum) -> str:
        """Return the message for a member of `Wait`."""
        config, names = self._resources.config, self._machine.membership.members.names
        text = Wait(reason).describe(config, *self._peers.urls_with_other_list[:1])
        # A member that had joined has lost its name too, so accepting its loss would not help.
        if (
            reason is Wait.SEVERAL_EMPTIED
            and self._must_wait
            and all(map(is_initial_member, names))
        ):
            command = salvage_command(config.data_dir, config.store)
            text += f". To give up only this node's keys, stop it and run {command}"
        return text

    def classify_mismatch(self) -> Wait:
        """Return the reason to show if a peer has another member list."""
        # A cluster gets its ID once all members have met, so only then are all of their IDs known.
        lists = [peer.members for peer in self._lifecycle.running_peers() if peer.cluster_id]
        is_unlisted = any(self._resources.config.node_id not in members for members in lists)
        return Wait.NOT_A_MEMBER if is_unlisted else Wait.OTHER_MEMBER_LIST

    def _holders(self) -> Holders:
        me, replication, at_ms = self._machine.settings.me, self._machine.replication, now_ms()
        view, others = replication.view, {*self._machine.membership.members.names} - {me}
        is_complete = (
            replication.is_running
            and view.has_backups
            and at_ms < replication.lease_until_ms
            and {*view.homes} <= {*view.running}
            and not replication.damaged_homes(at_ms)
        )
        return Holders(
            me,
            view.has_backups,
            homes=view.homes if is_complete else (),
            is_waiting=self.is_held and self._must_wait,
            lists_joined_member=self.is_held and not all(map(is_initial_member, others)),
            is_catching_up=replication.is_in_view and me not in view.homes,
        )

    def _must_all_wait(self, peers: Sequence[Report]) -> bool:
        members = self._machine.membership.members.participants
        if self._lifecycle.condition is Condition.INTACT:
            # An additional node that was started with `--peers` is empty, but has lost nothing.
            peers = [
                peer
                for peer in peers
                if peer.member in self._lifecycle.record.sightings
                or (name := peer.decode_detail(Holders).name) in members
                or not is_initial_member(name)
            ]
        return must_all_wait(self._holders(), self._lifecycle.condition, members, peers)

    def _may_continue_empty(self, peers: Sequence[Report]) -> bool:
        return may_continue_empty(
            self._resources.config, self._holders(), peers, is_embedded=self._resources.is_embedded
        )

    def find_store_mismatch(self) -> str | None:
        """Describe a peer with another kind of store, unless a peer with data has this kind."""
        if not (mismatches := self._peers.describe_store_mismatches()):
            return None
        peers = self._lifecycle.running_peers()
        empty = {p.decode_detail(Holders).name for p in peers if p.condition is Condition.EMPTY}
        # Only nodes with the same kind of store are connected.
        is_confirmed = not empty.issuperset(self._peers.connected)
        return None if is_confirmed else min(mismatches)

    def _is_proof_waived(self, peers: Sequence[Report]) -> bool:
        condition = self._lifecycle.condition
        if condition is Condition.DAMAGED:
            return False
        if condition is Condition.INCOMPLETE and not self.is_held:
            return True  # It has had the proof.
        if self.find_store_mismatch():
            return False  # This node's `--store` does not show where the cluster's values are.
        return self._is_newcomer or (
            condition is not Condition.INCOMPLETE and self._may_continue_empty(peers)
        )

    @property
    def _is_newcomer(self) -> bool:
        """Whether this is an empty directory under a new member name, which has had no keys."""
        is_empty = self._lifecycle.condition is Condition.EMPTY
        return is_empty and not is_initial_member(self._machine.settings.me)

    def _find_remnant(self) -> bool:
        """Return whether a remnant of an earlier cluster would keep a new one from serving."""
        # A new cluster would inherit the list, and wait for a member that has lost its name.
        return self._holders().lists_joined_member or any(
            peer.condition is Condition.INCOMPLETE
            or (
                peer.condition is Condition.EMPTY
                and peer.decode_detail(Holders).lists_joined_member
            )
            for peer in self._lifecycle.running_peers()
        )

    @property
    def _must_wait(self) -> bool:
        return self._lifecycle.state in (State.WAITING, State.REFUSED)

    def _report(self, condition: Condition, problem: str = "") -> Inspection:
        return Inspection(condition, self._memory.position(), problem)

    def update_condition(self) -> None:
        """Report new damage, or that the member has begun to hold keys."""
        lifecycle, machine = self._lifecycle, self._machine
        replication, condition = machine.replication, lifecycle.condition
        if self.is_held:
            return
        if self._memory.damage:
            if condition is not Condition.DAMAGED:
                lifecycle.update(self._report(Condition.DAMAGED, self._memory.damage))
            return
        if condition is Condition.INTACT or not machine.membership.members.version:
            return
        if replication.view.number:
            if replication.is_in_view and machine.settings.me in replication.view.homes:
                lifecycle.update(self._report(Condition.INTACT))
        elif replication.can_serve_as_home(now_ms()):
            # Members that are down may know this one with its real directory.
            is_founder = condition is Condition.EMPTY and not (
                self._is_newcomer or self._may_continue_empty(())
            )
            (lifecycle.bootstrap if is_founder else lifecycle.update)(
                self._report(Condition.INTACT)
            )

    # --- Events ---

    def on_up(self, hello: PeerHello) -> None:
        """Handle a new connection to a peer."""
        self.start_records.on_up(hello.name)
        if hello.knows_receiver and self._memory.epoch_file.is_new:
            self._wait_for_unknown_leases()

    def _on_start_record(self) -> None:
        witness = self.start_records.find_witness()
        if witness is not None and self._lifecycle.condition is Condition.INTACT:
            name = self._machine.id_of(witness)
            problem = f"The data directory is outdated: {name} has seen this node with a later one"
            self._lifecycle.update(self._report(Condition.OUTDATED, problem))
        self._changed.set()

    def on_change(self) -> None:
        """Hold the member before it handles any message of the peer that has caused the change."""
        lifecycle = self._lifecycle
        is_claimed = lifecycle.condition is Condition.EMPTY and not (
            lifecycle.state is State.BOOTSTRAPPING or self._is_newcomer
        )
        if (
            is_claimed
            or lifecycle.condition is Condition.OUTDATED
            or lifecycle.state is State.REFUSED
        ):
            self._hold()
            self._wait_for_unknown_leases()
        self._block_calls()
        self._changed.set()

    def _wait_for_unknown_leases(self) -> None:
        """Wait for the near caches, to which a process on another directory may have lent."""
        if now_ms() < (leases_until_ms := self._started_ms + MAX_LEASE_MS):
            self._machine.lender.earlier_leases_until_ms = leases_until_ms

    def _hold(self) -> None:
        if not self.is_held:
            self.is_held = self._was_interrupted = True
            self._machine.suspend()

    def _block_calls(self) -> None:
        """Reject calls while the member is held, unless they can wait for an imminent release."""
        lifecycle = self._lifecycle
        may_have_stale_copies = (
            self._was_interrupted and lifecycle.condition is not Condition.DAMAGED
        )
        is_blocked = self.is_held and (
            lifecycle.state is not State.REPAIRING or may_have_stale_copies
        )
        reason = lifecycle.not_ready_reason if is_blocked else None
        if reason is None and self._must_all_wait(lifecycle.running_peers()):
            is_rejected = self._peers.urls_with_other_list and lifecycle.reason is not None
            wait = self.classify_mismatch() if is_rejected else Wait.SEVERAL_EMPTIED
            reason = self.explain(wait) + lifecycle.fresh_start
        self._conflicts.set_lasting(reason)

    def _release(self) -> None:
        self.is_held = False
        self._block_calls()
        step = self._executor.step()
        self._machine.resume(step, sorted(self._peers.connected))
        # A peer replies with its list if this member has ignored a newer one.
        members = MemberList(self._machine.membership.members)
        step.send += [(name, members) for name in sorted(self._peers.connected)]
        self._executor.execute(step)
        self.update_condition()

    # --- The task ---

    async def _run(self) -> None:
        lifecycle = self._lifecycle
        await self._peers.all_dialed.wait()
        with suppress(TimeoutError):  # A late record is still acted on.
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                while not self.start_records.has_all_records:
                    await wait_and_clear(self._changed, BUSY_POLL_INTERVAL_S)
        while True:
            self._has_remnant = self._find_remnant()
            self.update_condition()
            if lifecycle.state is not State.SERVING:
                lifecycle.refresh()
            await self._act()
            self._block_calls()
            self._exchange_facts()
            is_busy = lifecycle.state in (State.BOOTSTRAPPING, State.REPAIRING)
            await wait_and_clear(
                self._changed, BUSY_POLL_INTERVAL_S if is_busy else next_poll_s(POLL_INTERVAL_S)
            )

    async def _act(self) -> None:
        lifecycle = self._lifecycle
        if self._was_interrupted:
            await self._repair.restart(self._machine.replication.agreement.state)
            self._was_interrupted = False
        if lifecycle.state is State.REPAIRING and self._has_data_to_give_up():
            await self._give_up_data()
        elif self.is_held and not self._must_wait:
            self._release()

    def _has_data_to_give_up(self) -> bool:
        return not (self._lifecycle.condition is Condition.INCOMPLETE or self._is_newcomer)

    async def _give_up_data(self) -> None:
        lifecycle = self._lifecycle
        condition, has_backups = (
            lifecycle.condition,
            has_proof(self._holders(), lifecycle.running_peers()),
        )
        problem = self._memory.damage or f"The data directory was {condition}"
        self._hold()
        if self._memory.damage:
            await self._repair.replace_damaged_database()
        if condition is not Condition.DAMAGED:
            await self._repair.start_over(problem, has_backups=has_backups)
        self._was_interrupted = False
        lifecycle.renew(self._report(Condition.INCOMPLETE, problem))
        if lifecycle.state is not State.REFUSED:
            self._release()

    def _exchange_facts(self) -> None:
        """Send a changed proof to the peers, and pass the peers that wait on to the core."""
        if (holders := self._holders()) != self._announced:
            self._announced = holders
            self._lifecycle.announce()
        impaired, held = dict[str, str](), dict[str, str]()
        for peer in self._lifecycle.running_peers():
            holders = peer.decode_detail(Holders)
            cause = f"the data directory of {peer.member} is {peer.condition}"
            if not peer.condition.is_current and peer.member in self._lifecycle.record.sightings:
                impaired[holders.name] = cause
            if holders.is_waiting:
                held[holders.name] = impaired.get(holders.name, f"{peer.member} is not serving")
        self._machine.replication.waiting_members = impaired
        if held != self._machine.held_members:
            self._machine.held_members = held
            self._executor.run(self._machine.sync_with_replication)
