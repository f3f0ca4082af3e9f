"""A simulation of the replication core together with the real `PartitionMachine`.

It connects them as `node/partition/partition_leader.py` does, but with one batch in flight at a
time. The clients use long polls, dedupe IDs, groups, delays, priorities, nacks and receipts.
"""

import json
from typing import Any

import msgspec

from message_queue.core.delivery.in_flight import Leased, receipts_of
from message_queue.core.delivery.machine import SETTINGS_PREFIX, PartitionMachine
from message_queue.core.delivery.message import MessageMeta, decode_meta
from message_queue.core.ids import message_id, pack_lsn, parse_id, unpack_lsn
from message_queue.core.messages import AppendRecord
from message_queue.core.operations import (
    Configure,
    Consume,
    Nack,
    NewMessage,
    Operation,
    Produce,
    Response,
    Settle,
    SettleRuns,
    ack_statuses_decoder,
)
from message_queue.core.replication import (
    Committed,
    LeadershipAcquired,
    LeadershipLost,
    PartitionState,
)
from message_queue.node.responses import render, render_optional
from queue_support.delivery_helpers import flatten_entries, restore
from queue_support.delivery_invariants import check
from queue_support.lsn_sets import list_lsns
from queue_support.sim.checker import StoppingHarness
from queue_support.sim.core_node import SimNode, through_codec
from testkit.checkers import total_queue
from testkit.sim import PERFECT, ROUGH, TIMED_OUT, Faults, Host, LinkSettings, Scenario

VISIBILITY_MS = 500
RESPONSE_TIMEOUT_MS = 1_600


class DeliveryNode(SimNode):
    """A small model of `PartitionLeader`, with one `PartitionMachine` for each led partition."""

    def __init__(self, host: Host, harness: DeliveryHarness) -> None:
        super().__init__(host, harness)
        self.machines: dict[int, PartitionMachine] = {}
        self.replies: dict[tuple[int, int, int], Any] = {}
        """The reply of each uncommitted operation, by (partition, epoch, token)."""
        self.polls: dict[tuple[int, int, int], Any] = {}
        """The (reply, deadline) of each long poll, by (partition, epoch, token)."""
        self.last_token = 0

    # Leadership

    def on_acquired(self, acquired: LeadershipAcquired) -> None:
        assert self.core is not None
        partition = acquired.partition
        state = self.core.state(partition)
        machine = PartitionMachine(
            partition, acquired.epoch, lambda lsn: state.records.context.has(*unpack_lsn(lsn))
        )
        held = [
            (pack_lsn(*lsn), *self.meta_and_size(partition, lsn))
            for lsn in sorted(list_lsns(state.held))
        ]
        settings = {
            key: setting.value
            for key, setting in state.records.settings.items()
            if key.startswith(SETTINGS_PREFIX)
        }
        if acquired.leases:
            self.host.cover("leases_passed_on")
        assert not restore(machine, held, settings, acquired.leases, self.cluster_ms())
        self.machines[partition] = machine
        self.process_results(partition)

    def meta_and_size(self, partition: int, lsn: tuple[int, int]) -> tuple[bytes, int]:
        meta, body = self.bodies[partition, lsn[0], lsn[1]]
        return meta, len(body)

    def on_committed(self, commit: Committed, first: int) -> None:
        machine = self.machines.get(commit.partition)
        if machine is not None and machine.epoch == commit.epoch:
            machine.on_committed(commit.upto, self.cluster_ms())
            self.process_results(commit.partition)

    def on_lost(self, lost: LeadershipLost) -> None:
        machine = self.machines.pop(lost.partition)
        if machine._proposed:
            self.host.cover("clean_in_doubt" if lost.clean else "in_doubt")
        machine.on_leadership_lost(lost.clean)
        self.send_responses(machine)
        for key, (reply, _) in list(self.polls.items()):
            if key[:2] == (machine.partition, machine.epoch):
                del self.polls[key]
                reply.resolve(("moved", None))

    def on_time_jump(self, by_ms: int) -> None:
        for machine in self.machines.values():
            machine.postpone(by_ms)

    def cluster_ms(self) -> int:
        assert self.core is not None
        return self.core.cluster_ms(self.host.now_ms())

    # Results of the machines

    def send_responses(self, machine: PartitionMachine) -> None:
        finished, machine.finished = machine.finished, []
        for token, result in finished:
            reply = self.replies.pop((machine.partition, machine.epoch, token), None)
            if reply is not None:
                reply.resolve(("moved", None) if result is None else render(result))

    def process_results(self, partition: int) -> None:
        """Send responses and grants, check the invariants, and propose the next batch."""
        assert self.core is not None
        machine = self.machines[partition]
        machine.collect()
        self.send_responses(machine)
        grants, machine.grants = machine.grants, []
        serving = self.core.may_serve(partition, self.host.now_ms())
        for grant in grants:
            reply, _ = self.polls.pop((partition, machine.epoch, grant.token), (None, 0))
            if reply is None or not serving:
                if reply is not None:
                    reply.resolve(("moved", None))
                machine.queues.leases.release_all(receipts_of(grant.entries), self.cluster_ms())
            else:
                self.host.cover("granted_to_a_waiter")
                reply.resolve(self.render(partition, grant.entries))
        assert not machine.dead_letters, "the queues have no delivery limit"
        check(machine.queues)
        if machine.batched and not machine._proposed:
            self.propose_next_batch(partition)

    def propose_next_batch(self, partition: int) -> None:
        assert self.core is not None
        machine = self.machines[partition]
        drafts, batched = machine.take_batch(1 << 20)
        now_ms = self.cluster_ms()
        if not drafts:
            machine.on_proposed(batched, 0, now_ms)
            self.process_results(partition)
            return
        [first], effects = self.core.propose_all([(partition, drafts)], self.host.now_ms())
        if not first:
            machine.on_rejected(batched, now_ms)
            self.send_responses(machine)
            return
        record = effects.persist[0]
        assert isinstance(record, AppendRecord)
        machine.on_proposed(batched, first, now_ms)
        self.run(effects)

    def render(self, partition: int, leased: list[Leased]) -> list[dict[str, Any]]:
        entries = flatten_entries(leased)
        for entry in entries:
            if entry.attempt > 1:
                self.host.cover("redelivered")
        return [
            {
                "id": message_id(partition, entry.lsn),
                "body": self.bodies[partition, *unpack_lsn(entry.lsn)][1].decode(),
                "receipt": f"{entry.epoch}.{entry.attempt}",
            }
            for entry in entries
        ]

    def on_timer(self, name: str) -> None:
        super().on_timer(name)
        assert self.core is not None
        now_ms = self.host.now_ms()
        for key, (reply, until_ms) in list(self.polls.items()):
            if now_ms >= until_ms:
                del self.polls[key]
                machine = self.machines.get(key[0])
                if machine is not None and machine.epoch == key[1]:
                    machine.queues.dispatcher.cancel(key[2])
                reply.resolve([])
        for partition, machine in list(self.machines.items()):
            if machine.is_due(self.cluster_ms()) and self.core.may_serve(partition, now_ms):
                machine.tick(self.cluster_ms())
                self.process_results(partition)
            leases = machine.leases()
            if leases is not None:
                self.run(self.core.share_leases(partition, leases))

    # Clients

    def perform(self, partition: int, op: Operation, reply: Any) -> None:
        """Run a client's operation, or reply with ("moved", leader) if this node is not serving."""
        now_ms = self.host.now_ms()
        machine = self.machines.get(partition)
        if self.core is None or machine is None or not self.core.may_serve(partition, now_ms):
            leader = None if self.core is None else self.core.leader(partition)
            reply.resolve(("moved", None if leader == self.position else leader))
            return
        self.last_token += 1
        token = self.last_token
        key = (partition, machine.epoch, token)
        response: Any = None
        match op:
            case Produce():
                response = render_optional(
                    machine.produce(token, op, self.cluster_ms(), self.host.wall_ms())
                )
            case Settle() | SettleRuns():
                response = render_optional(machine.settle(token, op))
            case Configure():
                response = render_optional(machine.configure(token, op))
            case Nack():
                response = render_optional(machine.nack(op, self.cluster_ms()))
            case Consume(wait_ms=wait_ms):
                leased = machine.queues.dispatcher.take(op, self.cluster_ms())
                if leased or not wait_ms:
                    response = self.render(partition, leased)
                else:
                    self.polls[key] = (reply, now_ms + wait_ms)
                    machine.queues.dispatcher.wait(token, op)
                    self.process_results(partition)
                    return
            case _:
                raise AssertionError(op)
        if response is not None:
            reply.resolve(response)
        else:
            self.replies[key] = reply
        self.process_results(partition)


class DeliveryHarness(StoppingHarness):
    """A harness whose clients use all features of the delivery machine."""

    redelivery_causes = total_queue.CAUSES

    def build(self, host: Host) -> SimNode:
        return DeliveryNode(host, self)

    def begin(self) -> None:
        for partition in range(self.partitions):
            self.world.spawn(self.configure(partition))
        super().begin()

    async def configure(self, partition: int) -> None:
        """Disable dead letters. This also checks that settings survive failovers."""
        changes = msgspec.json.encode({"max_deliveries": None, "visibility_ms": VISIBILITY_MS})
        op = Configure(f"q{partition}", changes)
        while not isinstance(await self.execute(partition, op, 2_000), Response):
            await self.world.sleep_ms(50)

    async def execute(self, partition: int, op: Operation, timeout_ms: float) -> Any:
        return await self.request(
            lambda node, reply: node.perform(partition, op, reply),
            self.world.clock.now_ms + timeout_ms,
        )

    async def produce(
        self, client_name: str, partition: int, bodies: tuple[str, ...], deadline_ms: float
    ) -> None:
        world, rng = self.world, self.world.rng
        dedupe = rng.random() < 0.5
        group = rng.choice((None, None, "g"))
        operation = world.history.invoke(
            client_name, "produce", key=f"q{partition}", argument=list(bodies)
        )
        op = Produce(
            f"q{partition}",
            tuple(
                NewMessage(
                    body.encode(),
                    delay_ms=rng.choice((0, 0, 0, 300)),
                    priority=rng.choice((0, 0, 5)),
                    dedupe_id=body if dedupe else None,
                    group_id=group,
                )
                for body in bodies
            ),
            True,
        )
        response = await self.execute(partition, op, RESPONSE_TIMEOUT_MS)
        for _ in range(4):
            if not dedupe or isinstance(response, Response):
                break
            # The outcome is unknown. A retry with the same ID must not store a second copy.
            world.coverage.hit("deduped_retry")
            retry = await self.execute(partition, op, RESPONSE_TIMEOUT_MS)
            response = retry if isinstance(retry, Response) else TIMED_OUT
        batch_info = {"batch": True}
        if isinstance(response, Response) and response.status in (200, 201):
            if response.status == 200:
                world.coverage.hit("deduped")
            world.history.ok(operation, json.loads(response.body)["ids"], batch_info)
        elif isinstance(response, tuple):
            world.history.fail(operation, info=batch_info)
        else:
            world.coverage.hit("produce_unknown")
            world.history.unknown(operation, batch_info)

    async def consume(
        self, client_name: str, partition: int, deadline_ms: float
    ) -> list[dict[str, Any]]:
        world = self.world
        operation = world.history.invoke(
            client_name, "consume", key=f"q{partition}", argument={"visibility_ms": VISIBILITY_MS}
        )
        wait_ms = world.rng.choice((0, 0, 300))
        op = Consume(f"q{partition}", 2, True, wait_ms, VISIBILITY_MS)
        response = await self.execute(partition, op, RESPONSE_TIMEOUT_MS)
        if not isinstance(response, list):
            if isinstance(response, tuple):
                world.history.fail(operation)
            else:
                world.history.unknown(operation)
            return []
        world.history.ok(operation, response)
        to_ack = []
        for message in response:
            parsed = parse_id(message["id"])
            assert parsed is not None
            if world.rng.random() < 0.1:
                world.coverage.hit("nacked")
                nack = world.history.invoke(
                    client_name, "nack", key=f"q{partition}", argument=message["id"]
                )
                nack_op = Nack(partition, parsed.lsn, message["receipt"], 50)
                reply = await self.execute(partition, nack_op, RESPONSE_TIMEOUT_MS)
                if isinstance(reply, Response) and reply.status == 200:
                    world.history.ok(nack)
                else:
                    world.history.unknown(nack)
            else:
                to_ack.append(message)
        return to_ack

    async def settle(
        self, client_name: str, partition: int, message_id: str, deadline_ms: float
    ) -> None:
        world = self.world
        parsed = parse_id(message_id)
        assert parsed is not None
        operation = world.history.invoke(
            client_name, "ack", key=f"q{partition}", argument=message_id
        )
        response = await self.execute(
            partition, Settle(partition, (parsed.lsn,), (None,)), RESPONSE_TIMEOUT_MS
        )
        if isinstance(response, Response) and response.status == 200:
            (status,) = ack_statuses_decoder.decode(response.body).statuses
            if status == 200:
                world.history.ok(operation)
            else:
                assert status == 409, f"{message_id} was issued but is unknown"
                world.history.fail(operation)
        elif isinstance(response, tuple):
            world.history.fail(operation)
        else:
            world.coverage.hit("ack_unknown")
            world.history.unknown(operation)

    def stored_message_ids(self, partition: int, state: PartitionState) -> list[str]:
        node = next(
            node
            for node in self.world.nodes.values()
            if isinstance(node, DeliveryNode) and partition in node.machines
        )
        return [
            message_id(partition, pack_lsn(*lsn))
            for lsn in list_lsns(state.held)
            if isinstance(decode_meta(node.bodies[partition, *lsn][0]), MessageMeta)
        ]


DELIVERY = Scenario(
    "delivery",
    nodes=("n1", "n2", "n3"),
    harness=DeliveryHarness,
    duration_ms=4_000,
    settle_ms=5_000,
    faults=Faults(
        crash=4, stop=1, pause=2, partition=2, isolate=2, one_way=2, power_cut=1, drift_ppm=2_000
    ),
    links=(PERFECT, LinkSettings(), ROUGH),
    wire=through_codec,
)
