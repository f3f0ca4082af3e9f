"""A random workload of badly behaved programs that use `QueueClient`.

The programs block their event loops, raise, get canceled, hang, die and close their clients early,
while connections break and nodes restart. The history checker then verifies that no message was
lost and that every redelivery had a cause.

In a calm run, no node fails. A message that is being processed must then never be started by
another consumer, unless its process hangs or dies.
"""

from __future__ import annotations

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
FOR_EVER_MS: Final = 10**9
SLACK_MS: Final = 50


class Failure(Exception):
    """A simulated failure in a message handler."""


class Slot:
    """A worker that runs one program after another."""

    def __init__(self, players: Players, number: int) -> None:
        self.all = players
        self.name = f"w{number}"
        self.rng = Random(players.rng.random())
        self.program = players.world.program(self.name)
        self.begun: list[Operation] = []
        """The deliveries to the current program."""
        self.untouched: dict[str, str] = {}
        """The queue of each delivered message that no handler has started, by message ID."""

    async def run(self) -> None:
        """Start programs and end them at random until the workload stops."""
        world, lives = self.all.world, 0
        while not self.all.stopped:
            lives += 1
            self.program = world.program(f"{self.name}.{lives}")
            self.begun, self.untouched = [], {}
            task = self.program.run(self._live())
            until_s = world.loop.time() + self.rng.uniform(0.5, 6)
            while not task.done() and self.program.main.alive:
                await world.sleep(0.05)
                if world.loop.time() > until_s or self.all.stopped:
                    self._end(task)
                    until_s += 20
            if task.done() and not task.cancelled():
                task.result()
            await world.sleep(self.rng.uniform(0, 0.3))

    def _end(self, task: asyncio.Task[None]) -> None:
        how = self.rng.choice(("cancel", "cancel", "hang", "die"))
        if self.all.stopped or how == "cancel":
            self.program.main.call(task.cancel)
        elif how == "hang":
            self.excused()
            self.program.hang(self.rng.uniform(0.5, 4))
        else:
            self.excused()
            self.program.main.call(lambda: asyncio.ensure_future(self.program.die()))
        self.all.coverage.hit(f"program: {how}")

    def excused(self) -> None:
        """Record that this process loses its leases, so that redeliveries are expected."""
        for operation in self.begun:
            operation.argument = {"visibility_ms": VISIBILITY_MS}
        self.all.violent = True

    # The program

    async def _live(self) -> None:
        with suppress(asyncio.CancelledError, Failure):
            others = ("10.0.0.9:1",) if self.rng.random() < 0.2 else ()
            async with self.all.world.client(*others) as q:
                if self.rng.random() < 0.5:
                    await self._produce(q, self.rng.randint(1, 30))
                try:
                    await self._consume(q)
                finally:
                    for message_id, queue in self.untouched.items():
                        self.all.history.invoke(self.name, "nack", queue, message_id)

    async def _produce(self, q: QueueClient, count: int) -> None:
        history = self.all.history
        for _ in range(count):
            queue, body = self.rng.choice(QUEUES), self.all.next_body()
            operation = history.invoke(self.name, "produce", queue, body)
            with suppress(QueueError):
                history.ok(operation, await q.produce(queue, body))

    async def _consume(self, q: QueueClient) -> None:
        queue, prefetch = self.rng.choice(QUEUES), self.rng.choice((1, 3, 20))
        began_us = int(self.all.world.loop.time() * 1e6)
        async with asyncio.TaskGroup() as group:
            side_by_side = self.rng.random() < 0.5
            async for message in q.consume(queue, prefetch=prefetch, visibility_ms=VISIBILITY_MS):
                self._saw(message, began_us)
                if side_by_side:
                    group.create_task(self._work(message))
                else:
                    await self._work(message)
                if self.rng.random() < 0.03:
                    self.all.coverage.hit("left the loop")
                    break

    def _saw(self, message: Message, began_us: int) -> None:
        lasts = {"visibility_ms": FOR_EVER_MS if self.all.calm else VISIBILITY_MS}
        operation = self.all.history.invoke(self.name, "consume", message.queue, lasts)
        operation.invoked_us = began_us
        shown = {"id": message.id, "body": message.body, "receipt": message.receipt}
        self.all.history.ok(operation, [shown])
        self.begun.append(operation)
        self.untouched[message.id] = message.queue

    async def _work(self, message: Message) -> None:
        kind = self.rng.choice(("quick", "quick", "quick", "long", "block", "fail", "late", "nack"))
        history = self.all.history
        ack = history.invoke(self.name, "ack", message.queue, message.id)
        del self.untouched[message.id]
        try:
            async with asyncio.timeout(0.2 if kind == "late" else None), message:
                try:
                    await self._do(kind, message)
                except BaseException:
                    history.invoke(self.name, "nack", message.queue, message.id)
                    raise
        except LeaseLost:
            self.all.coverage.hit("lease lost")
            history.fail(ack)
        except QueueError:
            self.all.coverage.hit("ack in doubt")
        except (Failure, TimeoutError):
            history.fail(ack)
        else:
            self.all.coverage.hit(f"done: {kind}")
            (history.fail if kind == "nack" else history.ok)(ack)

    async def _do(self, kind: str, message: Message) -> None:
        match kind:
            case "long" | "late":
                await asyncio.sleep(self.rng.uniform(0.3, 3))
            case "block":
                await self.program.block(self.rng.uniform(0.1, 4))
            case "fail":
                raise Failure
            case "nack":
                self.all.history.invoke(self.name, "nack", message.queue, message.id)
                await message.nack(self.rng.choice((0, 100)))
            case _:
                await asyncio.sleep(self.rng.uniform(0, 0.02))


class Players:
    """One run of the workload."""

    def __init__(self, world: World, *, calm: bool) -> None:
        self.world = world
        self.rng = world.rng
        self.calm = calm
        self.violent = False
        """Whether any program hung or died."""
        self.coverage: Coverage = world.coverage
        self.history = History(clock=lambda: int(world.loop.time() * 1e6))
        self.stopped = False
        self._bodies = 0

    def next_body(self) -> int:
        self._bodies += 1
        return self._bodies

    async def trouble(self) -> None:
        """Break connections at random, and also nodes unless the run is calm."""
        world, rng, net = self.world, self.rng, self.world.net
        while not self.stopped:
            await world.sleep(rng.uniform(0.1, 1.5))
            kinds = ("reset", "pieces", "refuse")
            kind = rng.choice(kinds if self.calm else (*kinds, "kill", "stop", "pause", "silent"))
            machine = rng.choice(world.machines)
            host, _, port = machine.addr.partition(":")
            # In a calm run, outages are too short for a lease to expire.
            address, for_s = (host, int(port)), rng.uniform(0.05, 0.2 if self.calm else 1.5)
            self.coverage.hit(f"fault: {kind}")
            match kind:
                case "reset":
                    net.reset(lambda _: rng.random() < 0.5)
                case "pieces":
                    net.break_chance = 0.02
                    await world.sleep(for_s)
                    net.break_chance = 0
                case "refuse":
                    net.refusing.add(address)
                    net.reset(lambda each, its=address: each.address == its)  # type: ignore[misc]
                    await world.sleep(for_s)
                    net.refusing.clear()
                case "silent":
                    net.silent.add(address)
                    await world.sleep(for_s)
                    net.unsilence(address)
                case "kill":
                    machine.kill()
                    await world.sleep(for_s)
                    machine.start()
                case "stop":
                    await world.stop(machine)
                    machine.start()
                case "pause" if machine.process is not None:
                    machine.process.pause()
                    await world.sleep(for_s)
                    machine.process.resume()
                case _:
                    pass

    async def play(self, seconds: float) -> Coverage:
        """Run the workload for `seconds`, check the history, and return the coverage."""
        world = self.world
        for queue in QUEUES:
            await world.ask("PUT", f"/queues/{queue}", {"max_deliveries": None})
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(Slot(self, number).run()) for number in range(4)]
        tasks.append(loop.create_task(self.trouble()))
        await world.sleep(seconds)
        self.stopped = True
        await asyncio.gather(*tasks)
        if self.calm and not self.violent:
            for queue in QUEUES:
                _, in_flight, _ = await world.counts(queue)
                assert in_flight == 0, f"{in_flight} messages of {queue} are leased to no consumer"
            self.coverage.hit("nothing left behind")
        await self._judge()
        return self.coverage

    async def _judge(self) -> None:
        await self.world.sleep(2 * VISIBILITY_MS / 1000)
        left = [message["id"] for queue in QUEUES for message in await self.world.all_ready(queue)]
        causes = total_queue.CAUSES - ({total_queue.OWNER} if self.calm else set())
        verdict = total_queue.check(self.history, leftovers=left, causes=causes, slack_ms=SLACK_MS)
        verdict.require()
        for kind in ("produce", "consume", "ack"):
            done = sum(op.kind == kind and op.status == "ok" for op in self.history)
            self.coverage.hit(f"{kind} ok", done)
        for cause in total_queue.CAUSES & verdict.counts.keys():
            self.coverage.hit(f"again: {cause}", verdict.counts[cause])
