"""A random workload of badly behaved programs that use `QueueClient`.

The programs block their event loops, raise, get canceled, hang, die and close their clients early,
while connections break and nodes restart. The history checker then verifies that no message was
lost and that every redelivery had a cause.

In a calm run, no node fails. A message that is being processed must then never be started by
another consumer, unless its process hangs or dies.
"""

import asyncio
from contextlib import suppress
from random import Random
from typing import Final

from message_queue.client import LeaseLost, Message, QueueClient, QueueError
from queue_support.sim.client_world import World
from testkit.checkers import total_queue
from testkit.history import History, Operation
from testkit.sim.coverage import Coverage

QUEUES: Final = ("alpha", "beta")
VISIBILITY_MS: Final = 1500
FOREVER_MS: Final = 10**9
SLACK_MS: Final = 50


class HandlerError(Exception):
    """A simulated failure in a message handler."""


class Worker:
    """A worker that runs one program after another."""

    def __init__(self, workload: ClientWorkload, number: int) -> None:
        self.workload = workload
        self.name = f"w{number}"
        self.rng = Random(workload.rng.random())
        self.program = workload.world.program(self.name)
        self.deliveries: list[Operation] = []
        """The deliveries to the current program."""
        self.unstarted: dict[str, str] = {}
        """The queue of each delivered message that no handler has started, by message ID."""

    async def run(self) -> None:
        """Start programs and end them at random until the workload stops."""
        world, restarts = self.workload.world, 0
        while not self.workload.stopped:
            restarts += 1
            self.program = world.program(f"{self.name}.{restarts}")
            self.deliveries, self.unstarted = [], {}
            task = self.program.run(self._run_program())
            until_s = world.loop.time() + self.rng.uniform(0.5, 6)
            while not task.done() and self.program.main.alive:
                await world.sleep(0.05)
                if world.loop.time() > until_s or self.workload.stopped:
                    self._disrupt(task)
                    until_s += 20
            if task.done() and not task.cancelled():
                task.result()
            await world.sleep(self.rng.uniform(0, 0.3))

    def _disrupt(self, task: asyncio.Task[None]) -> None:
        """Cancel, suspend or kill the current program."""
        action = self.rng.choice(("cancel", "cancel", "hang", "die"))
        if self.workload.stopped or action == "cancel":
            self.program.main.call(task.cancel)
        elif action == "hang":
            self.allow_redeliveries()
            self.program.hang(self.rng.uniform(0.5, 4))
        else:
            self.allow_redeliveries()
            self.program.main.call(lambda: asyncio.ensure_future(self.program.die()))
        self.workload.coverage.hit(f"program: {action}")

    def allow_redeliveries(self) -> None:
        """Record that this process loses its leases, so that redeliveries are expected."""
        for operation in self.deliveries:
            operation.argument = {"visibility_ms": VISIBILITY_MS}
        self.workload.had_crash = True

    # The program

    async def _run_program(self) -> None:
        with suppress(asyncio.CancelledError, HandlerError):
            unreachable_addresses = ("10.0.0.9:1",) if self.rng.random() < 0.2 else ()
            async with self.workload.world.client(*unreachable_addresses) as client:
                if self.rng.random() < 0.5:
                    await self._produce(client, self.rng.randint(1, 30))
                try:
                    await self._consume(client)
                finally:
                    for message_id, queue in self.unstarted.items():
                        self.workload.history.invoke(self.name, "nack", queue, message_id)

    async def _produce(self, client: QueueClient, count: int) -> None:
        history = self.workload.history
        for _ in range(count):
            queue, body = self.rng.choice(QUEUES), self.workload.next_body()
            operation = history.invoke(self.name, "produce", queue, body)
            with suppress(QueueError):
                history.ok(operation, await client.produce(queue, body))

    async def _consume(self, client: QueueClient) -> None:
        queue, prefetch = self.rng.choice(QUEUES), self.rng.choice((1, 3, 20))
        started_us = int(self.workload.world.loop.time() * 1e6)
        async with asyncio.TaskGroup() as group:
            concurrent = self.rng.random() < 0.5
            async for message in client.consume(
                queue,
                prefetch=prefetch,
                visibility_ms=VISIBILITY_MS,
                overlap_acks=self.workload.overlaps_acks,
            ):
                self._record_delivery(message, started_us)
                if concurrent:
                    group.create_task(self._work(message))
                else:
                    await self._work(message)
                if self.rng.random() < 0.03:
                    self.workload.coverage.hit("left the loop")
                    break

    def _record_delivery(self, message: Message, started_us: int) -> None:
        lease = {"visibility_ms": FOREVER_MS if self.workload.calm else VISIBILITY_MS}
        operation = self.workload.history.invoke(self.name, "consume", message.queue, lease)
        operation.invoked_us = started_us
        delivery = {"id": message.id, "body": message.body, "receipt": message.receipt}
        self.workload.history.ok(operation, [delivery])
        self.deliveries.append(operation)
        self.unstarted[message.id] = message.queue

    async def _work(self, message: Message) -> None:
        """Process a message with a random behavior, and record the outcome of its ack."""
        kind = self.rng.choice(("quick", "quick", "quick", "long", "block", "fail", "late", "nack"))
        history = self.workload.history
        ack = history.invoke(self.name, "ack", message.queue, message.id)
        del self.unstarted[message.id]
        try:
            async with asyncio.timeout(0.2 if kind == "late" else None), message:
                try:
                    await self._handle(kind, message)
                except BaseException:
                    history.invoke(self.name, "nack", message.queue, message.id)
                    raise
        except LeaseLost:
            self.workload.coverage.hit("lease lost")
            history.fail(ack)
        except QueueError:
            self.workload.coverage.hit("ack in doubt")
        except HandlerError, TimeoutError:
            history.fail(ack)
        else:
            self.workload.coverage.hit(f"done: {kind}")
            if kind == "nack":
                history.fail(ack)
            elif not self.workload.overlaps_acks:  # Otherwise, the ack's outcome is unknown.
                history.ok(ack)

    async def _handle(self, kind: str, message: Message) -> None:
        match kind:
            case "long" | "late":
                await asyncio.sleep(self.rng.uniform(0.3, 3))
            case "block":
                await self.program.block(self.rng.uniform(0.1, 4))
            case "fail":
                raise HandlerError
            case "nack":
                self.workload.history.invoke(self.name, "nack", message.queue, message.id)
                await message.nack(delay_ms=self.rng.choice((0, 100)))
            case _:
                await asyncio.sleep(self.rng.uniform(0, 0.02))


class ClientWorkload:
    """One run of the workload."""

    def __init__(self, world: World, *, calm: bool, overlaps_acks: bool = False) -> None:
        self.world = world
        self.rng = world.rng
        self.calm = calm
        self.overlaps_acks = overlaps_acks
        self.had_crash = False
        """Whether any program hung or died."""
        self.coverage: Coverage = world.coverage
        self.history = History(clock=lambda: int(world.loop.time() * 1e6))
        self.stopped = False
        self._bodies = 0

    def next_body(self) -> int:
        self._bodies += 1
        return self._bodies

    async def inject_faults(self) -> None:
        """Inject random network faults and, unless the run is calm, node failures."""
        world, rng, net = self.world, self.rng, self.world.net
        while not self.stopped:
            await world.sleep(rng.uniform(0.1, 1.5))
            kinds = ("reset", "break", "refuse")
            kind = rng.choice(kinds if self.calm else (*kinds, "kill", "stop", "pause", "silent"))
            machine = rng.choice(world.machines)
            host, _, port = machine.addr.partition(":")
            # In a calm run, outages are too short for a lease to expire.
            address, duration_s = (host, int(port)), rng.uniform(0.05, 0.2 if self.calm else 1.5)
            self.coverage.hit(f"fault: {kind}")
            match kind:
                case "reset":
                    net.reset(lambda _: rng.random() < 0.5)
                case "break":
                    net.reset_probability = 0.02
                    await world.sleep(duration_s)
                    net.reset_probability = 0
                case "refuse":
                    net.refusing.add(address)
                    net.reset(lambda connection, target=address: connection.address == target)  # type: ignore[misc]
                    await world.sleep(duration_s)
                    net.refusing.clear()
                case "silent":
                    net.blackholed.add(address)
                    await world.sleep(duration_s)
                    net.end_blackhole(address)
                case "kill":
                    machine.kill()
                    await world.sleep(duration_s)
                    machine.start()
                case "stop":
                    await world.stop(machine)
                    machine.start()
                case "pause" if machine.process is not None:
                    machine.process.pause()
                    await world.sleep(duration_s)
                    machine.process.resume()
                case _:
                    pass

    async def run(self, seconds: float) -> Coverage:
        """Run the workload for `seconds`, check the history, and return the coverage."""
        world = self.world
        for queue in QUEUES:
            await world.request("PUT", f"/queues/{queue}", {"max_deliveries": None})
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(Worker(self, number).run()) for number in range(4)]
        tasks.append(loop.create_task(self.inject_faults()))
        await world.sleep(seconds)
        self.stopped = True
        await asyncio.gather(*tasks)
        if self.calm and not self.had_crash:
            for queue in QUEUES:
                _, in_flight, _ = await world.counts(queue)
                assert in_flight == 0, f"{in_flight} messages of {queue} are leased to no consumer"
            self.coverage.hit("nothing left behind")
        await self._check_history()
        return self.coverage

    async def _check_history(self) -> None:
        await self.world.sleep(2 * VISIBILITY_MS / 1000)
        leftovers = [
            message["id"] for queue in QUEUES for message in await self.world.consume_all(queue)
        ]
        causes = total_queue.CAUSES - ({total_queue.OWNER} if self.calm else set())
        verdict = total_queue.check(
            self.history, leftovers=leftovers, causes=causes, slack_ms=SLACK_MS
        )
        verdict.require()
        for kind in ("produce", "consume", "ack"):
            succeeded = sum(op.kind == kind and op.status == "ok" for op in self.history)
            self.coverage.hit(f"{kind} ok", succeeded)
        for cause in total_queue.CAUSES & verdict.counts.keys():
            self.coverage.hit(f"redelivered: {cause}", verdict.counts[cause])
