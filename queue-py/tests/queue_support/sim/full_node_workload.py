"""A random workload with faults for the complete nodes in `full_node.py`.

The final checks verify that every message is accounted for, that every redelivery has a cause, that
streams keep their order, and that dead-lettering and redrives neither lose nor duplicate a message.
`topic_checker.py` checks what the subscribers of a topic receive.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final

import msgspec

from message_queue.api.responses import has_unknown_outcome
from message_queue.core.ids import parse_id, untag_lsn
from message_queue.core.operations import (
    ChangeRing,
    Configure,
    Consume,
    DirectOperation,
    Nack,
    NewMessage,
    Operation,
    Produce,
    Publication,
    Publish,
    Redrive,
    Response,
    Run,
    Settle,
    SettleRuns,
    Subscribe,
    Subscription,
    ack_statuses_decoder,
    settled_runs_decoder,
)
from message_queue.core.placement.membership import is_changing
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.node.service import NodeService
from queue_support.sim.full_node import INITIAL_NODES, Machine, SimCluster, simulated_environment
from queue_support.sim.topic_checker import check_subscriber
from testkit.checkers import total_queue
from testkit.history import History
from testkit.history import Operation as HistoryOperation
from testkit.sim.coverage import Coverage
from testkit.sim.virtual_loop import VirtualLoop, run_virtually

QUEUES: Final = ("alpha", "beta")
POISON_QUEUE, DEAD_QUEUE = "poison", "poison.dead"
TOPIC: Final = "news"
SUBSCRIBERS: Final = {"news.all": None, "news.full": None, "news.odd": {"odd": True}}
"""The filter of each subscriber. The queue `news.full` has no space until the final check."""
VISIBILITY_MS: Final = 700
SLACK_MS: Final = 50
REQUEST_TIMEOUT_S: Final = 3.0
"""A node responds within two seconds unless it is dead or paused."""


class FullNodeWorkload:
    """One run of the workload. `calm` disables faults, and `moves` enables ring changes."""

    def __init__(
        self, loop: VirtualLoop, rng: Random, root: Path, *, calm: bool, moves: bool
    ) -> None:
        self.loop = loop
        self.rng = rng
        self.calm = calm
        self.moves = moves
        self.cluster = SimCluster(loop, rng, root, spare=1 if moves else 0)
        self.wipeable_machine = rng.choice(self.cluster.machines)
        """The only machine whose disk may be lost, so that every commit keeps another copy."""
        self.coverage = self.cluster.coverage
        self.history = History(clock=lambda: int(loop.time() * 1e6))
        self.stopped = False
        self.poison_outcomes: dict[str, str] = {}
        """The outcome of each poison message's produce, by body: "ok", "fail" or "unknown"."""
        self.publish_outcomes: dict[int, str] = {}
        """The same for published messages, whose bodies are consecutive numbers."""

    # Requests

    async def _wait(self, future: asyncio.Future[Any], timeout_s: float) -> Any:
        timer = self.loop.call_later(timeout_s, _resolve, future, None)
        try:
            return await future
        finally:
            timer.cancel()

    async def call(
        self,
        work: Callable[[Machine], Coroutine[Any, Any, Any]],
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> Any:
        """Run `work` on a random machine. On a timeout, cancel it and return None."""
        machine = self.rng.choice(self.cluster.machines)
        process, future = machine.process, self.loop.create_future()
        if process is None or machine.node is None:
            await self.cluster.sleep(0.05)
            return Response(503, b'{"definite":true}')

        async def run_work() -> None:
            _resolve(future, await work(machine))

        task = process.spawn(run_work())
        response = await self._wait(future, timeout_s)
        if response is None:
            process.call(task.cancel)
        return response

    async def request(self, op: Operation) -> Response | None:
        async def execute(machine: Machine) -> Response:
            assert machine.node is not None
            return await machine.node.router.execute(op)

        response: Response | None = await self.call(execute)
        return response

    async def request_with_retries(self, op: Operation) -> Response:
        """Retry an operation until it gets a response other than 503."""
        for _ in range(200):
            response = await self.request(op)
            if response is not None and response.status != 503:
                return response
            await self.cluster.sleep(0.1)
        raise AssertionError(f"no response to {op}")

    # Producers

    async def stream(self, client_name: str) -> None:
        """Pipeline produces through one machine at a time, as a streaming client does."""
        rng, count = self.rng, 0
        while not self.stopped:
            machine = rng.choice(self.cluster.machines)
            queue = rng.choice(QUEUES)
            session: list[tuple[HistoryOperation, asyncio.Future[Response | None]]] = []
            process, node = machine.process, machine.node
            for _ in range(rng.randint(5, 30)):
                if self.stopped or node is None or process is None or not process.alive:
                    break
                size = rng.choice((1, 1, 1, 2, 30))
                bodies = [f"{client_name}/{count + n}" for n in range(size)]
                count += size
                operation = self.history.invoke(client_name, "produce", queue, bodies)
                future: asyncio.Future[Response | None] = self.loop.create_future()
                group = rng.choice((None, None, None, "g"))
                messages = tuple(NewMessage(_json(body), group_id=group) for body in bodies)
                op = Produce(queue, messages, batch=True)
                self.loop.call_later(REQUEST_TIMEOUT_S, _resolve, future, None)
                process.call(
                    node.router.begin, op, lambda response, to=future: _resolve(to, response)
                )
                session.append((operation, future))
                await self.cluster.sleep(rng.choice((0.0, 0.0, 0.002, 0.03)))
            await self._end_session(session)
            await self.cluster.sleep(rng.uniform(0, 0.1))

    async def _end_session(
        self, session: Sequence[tuple[HistoryOperation, asyncio.Future[Response | None]]]
    ) -> None:
        """Record a session's responses, and check that its messages were stored in order."""
        stored: list[tuple[int, str]] = []
        all_known = True
        for operation, future in session:
            response = await future
            self._record(operation, response, "ids")
            all_known &= operation.status != "unknown"
            if operation.status == "ok":
                for message_id in operation.result:
                    parsed = parse_id(message_id)
                    assert parsed is not None
                    stored.append((untag_lsn(parsed.lsn)[0], message_id))
        if all_known:
            # The order must hold despite rejections and changes of leader.
            assert stored == sorted(stored), f"order lost: {stored}"
            self.coverage.hit("ordered_sessions")
            if len({lsn >> 40 for lsn, _ in stored}) > 1:
                self.coverage.hit("sessions_across_leaders")

    def _record(self, operation: HistoryOperation, response: Response | None, field: str) -> None:
        """Record a response in the history.

        `field` names the JSON field with the result, if any.
        """
        info = {"batch": True}
        if response is not None and response.status in (200, 201):
            result = msgspec.json.decode(response.body)[field] if field else None
            self.history.ok(operation, result, info)
        elif response is None or b'"definite":false' in response.body:
            self.coverage.hit(f"{operation.kind}_unknown")
            self.history.unknown(operation, info)
        else:
            self.coverage.hit(f"{operation.kind}_refused")
            self.history.fail(operation, info=info)

    # Consumers

    async def consumer(self, client_name: str) -> None:
        rng = self.rng
        while not self.stopped:
            queue = rng.choice(QUEUES)
            limit = rng.choice((1, 5, 20, 40))
            wait_ms, whole_groups = rng.choice((0, 300)), rng.random() < 0.5
            op = Consume(queue, limit, True, wait_ms, VISIBILITY_MS, whole_groups=whole_groups)
            delivery = await self.consume(client_name, op)
            if delivery is None:
                continue
            messages, receipt = delivery
            if len(messages) > 1 and receipt:
                self.coverage.hit("delivered_together")
            to_ack = messages[: rng.choice((len(messages), len(messages), len(messages) // 2))]
            if messages and rng.random() < 0.1:
                await self.nack(client_name, queue, messages[-1])
                to_ack = [message for message in to_ack if message is not messages[-1]]
            if to_ack and rng.random() < 0.03:  # The work outlasts the lease.
                await self.cluster.sleep(1.5 * VISIBILITY_MS / 1000)
            if to_ack and rng.random() < 0.9:
                await self.ack(client_name, queue, to_ack, receipt)
            await self.cluster.sleep(rng.uniform(0, 0.03))

    async def consume(
        self, client_name: str, op: Consume
    ) -> tuple[list[dict[str, Any]], str] | None:
        operation = self.history.invoke(
            client_name, "consume", op.queue, {"visibility_ms": op.visibility_ms}
        )

        async def consume_on(machine: Machine) -> Response:
            assert machine.node is not None
            immediate = NodeService(machine.node).consume_now(op)
            return (immediate or await machine.node.router.consume(op)).response

        response = await self.call(consume_on, REQUEST_TIMEOUT_S + op.wait_ms / 1000)
        if response is None or response.status not in (200, 204):
            self._record(operation, response, "")
            return None
        messages = json.loads(response.body)["messages"] if response.status == 200 else []
        self.history.ok(operation, messages)
        return messages, response.receipt

    async def ack(
        self, client_name: str, queue: str, messages: list[dict[str, Any]], receipt: str
    ) -> None:
        """Ack messages either individually or as a whole delivery."""
        operation = self.history.invoke(
            client_name, "ack", queue, [message["id"] for message in messages]
        )
        lsns = [
            parsed.lsn for message in messages if (parsed := parse_id(message["id"])) is not None
        ]
        partition = partition_of(queue)
        op: DirectOperation
        receipts = [message["receipt"] for message in messages]
        if receipt and self.rng.random() < 0.5:
            op = SettleRuns(partition, _runs(lsns, receipts))
        else:
            op = Settle(partition, tuple(lsns), tuple(receipts))
        response = await self.request_via_callback(op)
        if response is None or response.status != 200:
            self._record(operation, response, "")
            return
        statuses = [200] * len(lsns)
        if isinstance(op, SettleRuns):
            result = settled_runs_decoder.decode(response.body)
            self.coverage.hit("acked_as_a_run")
            assert not result.unknown, "an issued message is unknown"
            statuses = [409 if lsn in result.overtaken_lsns() else 200 for lsn in lsns]
        else:
            statuses = list(ack_statuses_decoder.decode(response.body).statuses)
        assert set(statuses) <= {200, 409}, f"an issued message is unknown: {statuses}"
        if 409 not in statuses:
            self.history.ok(operation)
            return
        # Record only the messages that were actually acked.
        self.coverage.hit("overtaken")
        operation.argument = [
            message["id"]
            for message, status in zip(messages, statuses, strict=True)
            if status == 200
        ]
        self.history.ok(operation)

    async def nack(self, client_name: str, queue: str, message: dict[str, Any]) -> None:
        operation = self.history.invoke(client_name, "nack", queue, message["id"])
        parsed = parse_id(message["id"])
        assert parsed is not None
        response = await self.request_via_callback(
            Nack(partition_of(queue), parsed.lsn, message["receipt"], 20)
        )
        if response is not None and response.status == 200:
            self.coverage.hit("nacked")
            self.history.ok(operation)
        else:
            self.history.unknown(operation)

    async def request_via_callback(self, op: DirectOperation) -> Response | None:
        """Send an operation through the router's callback interface, as a stream does."""

        async def begin_on(machine: Machine) -> Response:
            assert machine.node is not None
            future: asyncio.Future[Response] = self.loop.create_future()
            machine.node.router.begin(op, lambda response: _resolve(future, response))
            return await future

        response: Response | None = await self.call(begin_on)
        return response

    # Dead letters

    async def poison_producer(self) -> None:
        """Produce messages that all become dead letters, and redrive them repeatedly."""
        rng, count = self.rng, 0
        while not self.stopped:
            bodies = [f"s/{count + n}" for n in range(rng.choice((1, 20)))]
            count += len(bodies)
            op = Produce(
                POISON_QUEUE, tuple(NewMessage(_json(body)) for body in bodies), batch=True
            )
            status = _outcome(await self.request(op))
            self.poison_outcomes.update(dict.fromkeys(bodies, status))
            await self.request(Consume(POISON_QUEUE, 20, True, 0, 0))
            if rng.random() < 0.3:
                redriven = await self.request(Redrive(DEAD_QUEUE))
                if redriven is not None and redriven.status == 200:
                    self.coverage.hit("redriven", json.loads(redriven.body)["messages"])
            await self.cluster.sleep(rng.uniform(0, 0.3))

    # Topics

    async def publisher(self) -> None:
        while not self.stopped:
            first = len(self.publish_outcomes)
            numbers = range(first, first + self.rng.choice((1, 1, 10)))
            messages = [NewMessage(b"%d" % n, _json({"odd": n % 2 == 1})) for n in numbers]
            response = await self.request(Publish(TOPIC, tuple(map(Publication, messages))))
            self.publish_outcomes.update(dict.fromkeys(numbers, _outcome(response)))
            await self.cluster.sleep(self.rng.uniform(0, 0.05))

    async def check_subscribers(self) -> None:
        """Check each subscriber. The others must be complete while `news.full` is still full."""
        received = {
            queue: [message["body"] for message in await self.drain(queue)]
            for queue in ("news.all", "news.odd")
        }
        await self.configure("news.full", max_length=None)
        received["news.full"] = [message["body"] for message in await self.drain("news.full")]
        for queue, numbers in received.items():
            check_subscriber(
                {
                    n: outcome
                    for n, outcome in self.publish_outcomes.items()
                    if n % 2 or not SUBSCRIBERS[queue]
                },
                numbers,
            )
        # A publish with an unknown outcome reaches all subscribers or none.
        assert received["news.full"] == received["news.all"]
        assert received["news.odd"] == [n for n in received["news.all"] if n % 2]
        self.coverage.hit("published", len(received["news.all"]))

    # Faults

    async def inject_faults(self) -> None:
        cluster, rng = self.cluster, self.rng
        while not self.stopped:
            await cluster.sleep(rng.uniform(0.05, 1.2))
            victim, peer = rng.sample(cluster.machines, 2)
            down = [
                candidate
                for candidate in cluster.machines
                if candidate.process is None or candidate.process.paused
            ]
            kind = rng.choice(
                (
                    "kill",
                    "kill",
                    "power",
                    "stop",
                    "pause",
                    "reset",
                    "reset",
                    "cut",
                    "stall",
                    "isolate",
                    "blackhole",
                    "wipe",
                )
            )
            if down and kind in ("kill", "stop", "pause", "wipe"):
                continue
            self.coverage.hit(f"fault_{kind}")
            duration_s = rng.uniform(0.02, 1.8)
            match kind:
                case "kill":
                    victim.kill(power=rng.random() < 0.5)
                    self.loop.call_later(duration_s, victim.start)
                case "power":
                    cluster.power_cut()
                    for machine in cluster.machines:
                        self.loop.call_later(rng.uniform(0, 0.5), machine.start)
                case "stop":
                    await victim.stop()
                    self.loop.call_later(duration_s / 2, victim.start)
                case "pause" if victim.process is not None:
                    victim.process.pause()
                    self.loop.call_later(duration_s, victim.process.resume)
                case "wipe":
                    self.wipeable_machine.erase()
                    self.loop.call_later(duration_s / 2, self.wipeable_machine.start)
                case "reset":
                    cluster.reset(victim, peer)
                case "cut" | "stall":
                    action = cluster.cut if kind == "cut" else cluster.stall
                    action(victim, peer)
                    if rng.random() < 0.5:
                        action(peer, victim)
                    self.loop.call_later(2 * duration_s, cluster.heal)
                case "blackhole":
                    cluster.blackhole(victim)
                    self.loop.call_later(2 * duration_s, cluster.heal)
                case "isolate":
                    for machine in cluster.machines:
                        if machine is not victim:
                            cluster.cut(victim, machine)
                            cluster.cut(machine, victim)
                    self.loop.call_later(duration_s, cluster.heal)
                case _:
                    pass

    async def recover(self) -> None:
        """Heal all faults and wait until the ring is stable and every partition has one leader."""
        self.cluster.heal()
        await self.cluster.sleep(2.5)
        for machine in self.cluster.machines:
            if machine.process is not None:
                machine.process.resume()
            machine.start()
        self.cluster.heal()
        for _ in range(600):
            self.erase_departed_machines()
            running = [
                candidate.node for candidate in self.cluster.machines if candidate.node is not None
            ]
            leader_counts = Counter(partition for node in running for partition in node.leaders)
            rings = [node.replicator.ring for node in running if not node.membership.departed]
            is_stable = len({ring.version for ring in rings}) == 1 and not any(
                map(is_changing, rings)
            )
            if is_stable and len(leader_counts) == PARTITIONS and max(leader_counts.values()) == 1:
                return
            await self.cluster.sleep(0.05)
        raise AssertionError(
            f"no recovery: {len(leader_counts)} partitions have a leader, rings: {rings}"
        )

    # The ring

    async def change_ring_randomly(self) -> None:
        """Add and remove machines at random. A machine that has left rejoins as a new node."""
        rng = self.rng
        while not self.stopped:
            await self.cluster.sleep(rng.uniform(0.1, 1.5))
            self.erase_departed_machines()
            rings = [
                candidate.node.replicator.ring
                for candidate in self.cluster.machines
                if candidate.node is not None
            ]
            if not rings:
                continue
            ring = max(rings, key=lambda ring: ring.version)
            members = {member.addr for _, member in ring.members}
            non_members = [
                candidate for candidate in self.cluster.machines if candidate.addr not in members
            ]
            if is_changing(ring) and rng.random() < 0.8:
                continue
            if non_members and (len(members) <= INITIAL_NODES or rng.random() < 0.5):
                machine = rng.choice(non_members)
                machine.start()
                op = ChangeRing(True, machine.addr)
            else:
                op = ChangeRing(False, rng.choice(sorted(members)))
            response = await self.request(op)
            if response is not None and response.status == 202:
                self.coverage.hit("join" if op.join else "leave")

    def erase_departed_machines(self) -> None:
        """Stop and erase the machines that have left the ring, so that they can join again."""
        for machine in self.cluster.machines:
            if machine.node is not None and machine.node.membership.departed:
                self.coverage.hit("departed")
                machine.erase()
                machine.joins = True

    # Running and checking

    async def run(self, seconds: float) -> Coverage:
        for machine in self.cluster.machines[:INITIAL_NODES]:
            machine.start()
        for queue in QUEUES:
            await self.configure(queue, max_deliveries=None)
        await self.configure(POISON_QUEUE, max_deliveries=1)
        await self.configure("news.full", max_length=3)
        for queue, conditions in SUBSCRIBERS.items():
            await self.request_with_retries(Subscribe(TOPIC, queue, Subscription(conditions)))
        coroutines = [self.stream(f"p{n}") for n in range(3)]
        coroutines += [self.consumer(f"c{n}") for n in range(3)]
        coroutines += [self.poison_producer(), self.publisher()]
        if not self.calm:
            coroutines.append(self.inject_faults())
        if self.moves:
            coroutines.append(self.change_ring_randomly())
        tasks = [self.loop.create_task(coroutine) for coroutine in coroutines]
        await self.cluster.sleep(seconds)
        self.stopped = True
        await asyncio.gather(*tasks)
        await self.recover()
        await self.check_history()
        await self.check_subscribers()
        self.coverage.hit("runs")
        return self.coverage

    async def configure(self, queue: str, **settings: object) -> None:
        changes = msgspec.json.encode({"visibility_ms": VISIBILITY_MS, **settings})
        assert (await self.request_with_retries(Configure(queue, changes))).status == 200

    async def check_history(self) -> None:
        leftovers = {message["id"] for queue in QUEUES for message in await self.drain(queue)}
        verdict = total_queue.check(
            self.history, leftovers=leftovers, causes=total_queue.CAUSES, slack_ms=SLACK_MS
        )
        verdict.require()
        for kind in ("produce", "ack"):
            succeeded = sum(op.kind == kind and op.status == "ok" for op in self.history)
            self.coverage.hit(f"{kind}_ok", succeeded)
        for cause in total_queue.CAUSES & verdict.counts.keys():
            self.coverage.hit(f"redelivered: {cause}", verdict.counts[cause])
        # Each poison message must be in exactly one of the two queues.
        await self.cluster.sleep(8)
        await self.configure(POISON_QUEUE, max_deliveries=None)
        body_counts = Counter(
            [
                message["body"]
                for queue in (POISON_QUEUE, DEAD_QUEUE)
                for message in await self.drain(queue)
            ]
        )
        for body, status in self.poison_outcomes.items():
            count = body_counts.pop(body, 0)
            allowed = {"ok": (1,), "fail": (0,), "unknown": (0, 1)}[status]
            assert count in allowed, f"{body}: produce was {status}, but {count} copies exist"
        assert not body_counts, f"never produced: {body_counts}"
        self.coverage.hit("dead_letters", len(self.poison_outcomes))

    async def drain(self, queue: str) -> list[dict[str, Any]]:
        """Wait for leases to expire, then consume and ack all messages of a queue."""
        await self.cluster.sleep(1.5)
        drained: list[dict[str, Any]] = []
        while True:
            response = await self.request_with_retries(Consume(queue, 1000, True, 0, 60_000))
            assert response.status in (200, 204), response
            if response.status == 204:
                return drained
            messages = json.loads(response.body)["messages"]
            drained += messages
            lsns = tuple(
                parsed.lsn
                for message in messages
                if (parsed := parse_id(message["id"])) is not None
            )
            ack_response = await self.request_with_retries(
                Settle(partition_of(queue), lsns, (None,) * len(lsns))
            )
            assert set(ack_statuses_decoder.decode(ack_response.body).statuses) == {200}


def _outcome(response: Response | None) -> str:
    if response is None or has_unknown_outcome(response):
        return "unknown"
    return "ok" if response.status == 201 else "fail"


def _json(body: object) -> bytes:
    return msgspec.json.encode(body)


def _resolve(future: asyncio.Future[Any], response: Any) -> None:
    if not future.done():
        future.set_result(response)


def _runs(lsns: Sequence[int], receipts: Sequence[str]) -> tuple[Run, ...]:
    """Group consecutive LSNs with the same receipt into runs."""
    runs: list[Run] = []
    for lsn, receipt in zip(lsns, receipts, strict=True):
        last = runs[-1] if runs else None
        if last is not None and last.first + last.count == lsn and last.receipt == receipt:
            runs[-1] = Run(last.first, last.count + 1, receipt)
        else:
            runs.append(Run(lsn, 1, receipt))
    return tuple(runs)


def simulate(
    seed: int, root: Path, seconds: float = 12.0, *, calm: bool = False, moves: bool = False
) -> Coverage:
    """Run the workload with one seed. Exceptions are annotated with the seed."""
    rng = Random(seed)
    results: list[Coverage] = []

    async def main(loop: VirtualLoop) -> None:
        workload = FullNodeWorkload(loop, rng, root, calm=calm, moves=moves)
        with simulated_environment(loop, workload.cluster.disks, rng):
            results.append(await workload.run(seconds))

    try:
        run_virtually(main, rng)
    except Exception as error:
        note = f"seed {seed}: {type(error).__name__}: {error}"
        error.add_note(note)
        raise
    return results[0]
