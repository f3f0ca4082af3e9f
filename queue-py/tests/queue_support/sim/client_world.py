"""Programs that use `QueueClient`, and the nodes that they talk to by HTTP, on virtual time: whole
nodes (`whole_node.py`) with their real front, and aiohttp at both ends (`testkit/sim/streams.py`).

A program is two processes of the loop, for a client has a thread of its own: the program can block
its event loop (`block`), hang as a whole (`hang`), or die at once (`die`).
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from pathlib import Path
from random import Random
from typing import Any, TypeVar

import aiohttp
import pytest

from message_queue.api.routes import NAME, build_api
from message_queue.api.stream import Streams
from message_queue.client import QueueClient, delivery
from message_queue.client import leases as client_leases
from message_queue.client.leases import LeaseKeeper
from message_queue.node.service import NodeService
from message_queue.vendor.nodekit.http.server import HttpServer, ProtocolFactory
from queue_support.sim.full_node import Machine, WholeCluster, played
from testkit.sim.streams import StreamLoop, run_streaming
from testkit.sim.virtual_loop import Process, current_process

T = TypeVar("T")


class Program:
    """One life of a program."""

    def __init__(self, loop: StreamLoop, name: str) -> None:
        self._loop = loop
        self.main = loop.process(name)
        self.threads: list[Process] = []
        self._paused_until_s: dict[Process, float] = {}

    def run(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start it. Who awaits the task sees how it ends, unless the program dies."""
        return self.main.spawn(work)

    async def block(self, seconds: float) -> None:
        """`time.sleep`: nothing else happens on its loop meanwhile."""
        self._pause(seconds, self.main)
        await asyncio.sleep(0)

    def hang(self, seconds: float) -> None:
        """SIGSTOP, and SIGCONT."""
        self._pause(seconds, self.main, *self.threads)

    def _pause(self, seconds: float, *processes: Process) -> None:
        until_s = self._loop.time() + seconds
        for process in processes:
            process.pause()
            self._paused_until_s[process] = max(until_s, self._paused_until_s.get(process, 0))
            self._loop.call_at(until_s, self._resume, process, context=Context())

    def _resume(self, process: Process) -> None:
        if self._loop.time() >= self._paused_until_s[process]:  # else it is paused for longer
            process.resume()

    async def die(self) -> None:
        """`os._exit`, or kill -9."""
        for process in (self.main, *self.threads):
            process.kill()
        await asyncio.sleep(0)


class World(WholeCluster):
    """Nodes that serve HTTP, and who uses them."""

    def __init__(self, loop: StreamLoop, rng: Random, root: Path, founders: int) -> None:
        super().__init__(loop, rng, root, founders=founders)
        self.net = loop.net
        self._loop = loop
        self._streams: dict[int, Streams] = {}
        self.programs: list[Program] = []

    async def serve(self, machine: Machine) -> None:
        node = machine.node
        assert node is not None
        streams = Streams(
            NodeService(node), node.metrics, node.config.max_body_bytes, node.scheduler
        )
        self._streams[machine.index] = streams
        front = HttpServer(NAME)
        front.serve(build_api(NodeService(node), node.config, node.metrics, node.events, streams))
        host, _, port = machine.addr.partition(":")

        async def accept(_: object, factory: ProtocolFactory, tls: object) -> Callable[[], None]:
            return (await self._loop.create_server(factory, host, int(port))).close

        with socket.socket() as unused:  # the network is in memory
            await front.listen(unused, None, accept)

    async def stop(self, machine: Machine) -> None:
        """SIGTERM."""
        if machine.process is not None and machine.node is not None:
            machine.process.spawn(self._streams[machine.index].stop())
            await self.sleep(0.7)
            await machine.stop()

    def program(self, name: str = "program") -> Program:
        """Something that may use clients."""
        self.programs.append(Program(self._loop, name))
        return self.programs[-1]

    def client(self, *others: str, **options: Any) -> QueueClient:
        """Of all nodes; `others`: addresses besides."""
        return QueueClient([*others, *(machine.addr for machine in self.machines)], **options)

    def thread(self, leases: LeaseKeeper) -> None:
        """`Leases.start`: a thread is a process of its own here."""
        [program] = [program for program in self.programs if program.main is current_process()]
        program.threads.append(self._loop.process(f"{program.main.name}'s leases"))
        program.threads[-1].spawn(leases.run())

    async def ask(self, method: str, path: str, body: object = None) -> Any:
        """As an operator does, until it is answered."""
        while True:
            machine = self.rng.choice(self.machines)
            timeout = aiohttp.ClientTimeout(3)
            try:
                async with aiohttp.ClientSession(timeout=timeout) as session:
                    url = f"http://{machine.addr}{path}"
                    async with session.request(method, url, json=body) as answer:
                        if answer.status < 300:
                            return await answer.json() if answer.status != 204 else None
            except (aiohttp.ClientError, OSError):
                pass
            await self.sleep(0.05)

    async def produce(self, queue: str, count: int) -> None:
        """Numbers from 0 on, in one batch."""
        messages = [{"body": n} for n in range(count)]
        await self.ask("POST", "/produce", {"queue": queue, "messages": messages})

    async def counts(self, queue: str) -> tuple[int, int, int]:
        """Of a queue: ready, in flight, dead."""
        shown = await self.ask("GET", f"/queues/{queue}")
        return shown["ready"], shown["in_flight"], shown["dead"]

    async def all_ready(self, queue: str) -> list[dict[str, Any]]:
        """As their next consumer gets them."""
        found: list[dict[str, Any]] = []
        while some := await self.ask("GET", f"/consume?queue={queue}&max=1000"):
            found += some["messages"]
        return found

    async def attempts(self, queue: str) -> dict[int, int]:
        """By body, of all that is ready."""
        return {m["body"]: m["attempt"] for m in await self.all_ready(queue)}


def play(seed: int, root: Path, what: Callable[[World], Awaitable[T]], *, founders: int = 1) -> T:
    """Have nodes, and do something with them. A failure names its seed."""
    rng = Random(seed)

    async def main(loop: StreamLoop) -> T:
        world = World(loop, rng, root, founders)
        with played(loop, world.disks, rng), pytest.MonkeyPatch.context() as patch:
            patch.setattr(LeaseKeeper, "start", lambda leases: world.thread(leases))
            for module in (delivery, client_leases):
                patch.setattr(module, "monotonic_ms", lambda: int(loop.time() * 1000))
            for machine in world.machines:
                machine.start()
            return await what(world)

    try:
        return run_streaming(main, rng)
    except Exception as error:
        error.add_note(f"seed {seed}")
        raise
