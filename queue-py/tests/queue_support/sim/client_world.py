"""A simulated world in which programs use `QueueClient` against complete nodes over HTTP.

The nodes come from `full_node.py` and run their real HTTP server. The network is in memory
(`testkit/sim/streams.py`), and time is virtual.

A program consists of one simulated process for its event loop and one for each client's lease
thread. It can block only its event loop (`block`), hang completely (`hang`) or die (`die`).
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import closing, suppress
from contextvars import Context
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest

from message_queue.api.routes import NAME, build_api
from message_queue.api.stream import Streams
from message_queue.client import QueueClient, delivery, leases, link
from message_queue.client.leases import LeaseKeeper
from message_queue.node.service import NodeService
from message_queue.vendor.nodekit.http.server import HttpServer, ProtocolFactory
from queue_support.sim.full_node import Machine, SimCluster, simulated_environment
from testkit.sim.streams import StreamLoop, run_streaming
from testkit.sim.virtual_loop import Process, current_process


class Program:
    """One run of a simulated program."""

    def __init__(self, loop: StreamLoop, name: str) -> None:
        self._loop = loop
        self.main = loop.process(name)
        self.threads: list[Process] = []
        self._paused_until_s: dict[Process, float] = {}

    def run[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a coroutine in the program. Its task never completes if the program dies."""
        return self.main.spawn(work)

    async def block(self, seconds: float) -> None:
        """Block the program's event loop like `time.sleep`, while its threads keep running."""
        self._pause(seconds, self.main)
        await asyncio.sleep(0)

    def hang(self, seconds: float) -> None:
        """Suspend the whole program, like SIGSTOP followed by SIGCONT."""
        self._pause(seconds, self.main, *self.threads)

    def _pause(self, seconds: float, *processes: Process) -> None:
        until_s = self._loop.time() + seconds
        for process in processes:
            process.pause()
            self._paused_until_s[process] = max(until_s, self._paused_until_s.get(process, 0))
            self._loop.call_at(until_s, self._resume, process, context=Context())

    def _resume(self, process: Process) -> None:
        # A later call may have extended the pause.
        if self._loop.time() >= self._paused_until_s[process]:
            process.resume()

    async def die(self) -> None:
        """Kill the program without any cleanup, like `os._exit` or SIGKILL."""
        for process in (self.main, *self.threads):
            process.kill()
        await asyncio.sleep(0)


class World(SimCluster):
    """A cluster that serves HTTP, and the programs that use it."""

    def __init__(self, loop: StreamLoop, rng: Random, root: Path, initial_nodes: int) -> None:
        super().__init__(loop, rng, root, initial_nodes=initial_nodes)
        self.net = loop.net
        self._loop = loop
        self._streams: dict[int, Streams] = {}
        self.programs: list[Program] = []

    async def serve(self, machine: Machine) -> None:
        node = machine.node
        assert node is not None
        streams = Streams(
            NodeService(node),
            node.metrics,
            node.config.max_body_bytes,
            node.scheduler,
            machine.addr,
        )
        self._streams[machine.index] = streams
        server = HttpServer(NAME)
        server.serve(build_api(NodeService(node), node.config, node.metrics, node.events, streams))
        host, _, port = machine.addr.partition(":")

        async def accept(_: object, factory: ProtocolFactory, tls: object) -> Callable[[], None]:
            return (await self._loop.create_server(factory, host, int(port))).close

        with socket.socket() as unused:  # The real network is not used.
            await server.listen(unused, None, accept)

    async def stop(self, machine: Machine) -> None:
        """Shut a node down gracefully, as on SIGTERM."""
        if machine.process is not None and machine.node is not None:
            machine.process.spawn(self._streams[machine.index].stop())
            await self.sleep(0.7)
            await machine.stop()

    def program(self, name: str = "program") -> Program:
        """Create a program."""
        self.programs.append(Program(self._loop, name))
        return self.programs[-1]

    def client(self, *extra_addresses: str, **options: Any) -> QueueClient:
        """Create a client that lists `extra_addresses` first, and then all nodes."""
        return QueueClient(
            [*extra_addresses, *(machine.addr for machine in self.machines)], **options
        )

    async def start_balancer(self, machines: Sequence[Machine]) -> str:
        """Start a round-robin TCP load balancer without health checks, and return its address."""
        backends, port = cycle(machines), self.net.free_port()

        async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(ConnectionError):
                while data := await reader.read(1 << 16):
                    writer.write(data)

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            node_reader, node_writer = await asyncio.open_connection(
                *next(backends).addr.split(":")
            )
            await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))

        await self.program("balancer").run(asyncio.start_server(relay, "127.0.0.1", port))
        return f"127.0.0.1:{port}"

    def start_lease_thread(self, keeper: LeaseKeeper) -> None:
        """Run the lease thread as a simulated process. This replaces `LeaseKeeper.start`."""
        [program] = [program for program in self.programs if program.main is current_process()]
        program.threads.append(self._loop.process(f"{program.main.name}'s leases"))
        program.threads[-1].spawn(keeper.run())

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Send an HTTP request to random nodes until it succeeds, and return the JSON body."""
        while True:
            machine = self.rng.choice(self.machines)
            timeout = aiohttp.ClientTimeout(3)
            try:
                async with aiohttp.ClientSession(timeout=timeout) as session:
                    url = f"http://{machine.addr}{path}"
                    async with session.request(method, url, json=body) as response:
                        if response.status < 300:
                            return await response.json() if response.status != 204 else None
            except aiohttp.ClientError, OSError:
                pass
            await self.sleep(0.05)

    async def produce(self, queue: str, count: int) -> None:
        """Produce the numbers 0 to `count` - 1 as one batch."""
        messages = [{"body": n} for n in range(count)]
        await self.request("POST", "/produce", {"queue": queue, "messages": messages})

    async def counts(self, queue: str) -> tuple[int, int, int]:
        """Return a queue's (ready, in flight, dead) counts."""
        stats = await self.request("GET", f"/queues/{queue}")
        return stats["ready"], stats["in_flight"], stats["dead"]

    async def consume_all(self, queue: str) -> list[dict[str, Any]]:
        """Consume and return all ready messages of a queue."""
        messages: list[dict[str, Any]] = []
        while page := await self.request("GET", f"/consume?queue={queue}&max=1000"):
            messages += page["messages"]
        return messages

    async def attempts(self, queue: str) -> dict[int, int]:
        """Consume all ready messages and return their attempt numbers by body."""
        return {message["body"]: message["attempt"] for message in await self.consume_all(queue)}


async def post(address: str, op: str, fields: dict[str, Any]) -> tuple[int, Any]:
    """Send one HTTP request, and return the status and the body of its response."""
    async with aiohttp.request("POST", f"http://{address}/{op}", json=fields) as response:
        return response.status, await response.json()


async def stream(address: str, *items: dict[str, Any]) -> list[tuple[int, Any]]:
    """Send items in one frame, and return their responses in the same order."""
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(f"ws://{address}/stream") as ws,
    ):
        await ws.send_json([item | {"cid": cid} for cid, item in enumerate(items)])
        replies = {}
        while len(replies) < len(items):
            replies |= {reply["cid"]: reply for reply in await ws.receive_json()}
    return [(reply["status"], reply["body"]) for _, reply in sorted(replies.items())]


def simulate[T](
    seed: int, root: Path, scenario: Callable[[World], Awaitable[T]], *, initial_nodes: int = 1
) -> T:
    """Start a cluster and run `scenario` against it. Exceptions are annotated with the seed."""
    rng = Random(seed)

    async def main(loop: StreamLoop) -> T:
        world = World(loop, rng, root, initial_nodes)
        with simulated_environment(loop, world.disks, rng), pytest.MonkeyPatch.context() as patch:
            patch.setattr(LeaseKeeper, "start", lambda keeper: world.start_lease_thread(keeper))
            for module in (delivery, leases, link):
                patch.setattr(module, "monotonic_ms", lambda: int(loop.time() * 1000))
            for machine in world.machines:
                machine.start()
            return await scenario(world)

    try:
        return run_streaming(main, rng)
    except Exception as error:
        error.add_note(f"seed {seed}")
        raise


def run_program[T](root: Path, work: Callable[[World, QueueClient], Awaitable[T]]) -> T:
    """Run `work` with an open client in a program of a new world, and return its result."""

    async def main(world: World) -> T:
        async with asyncio.timeout(600), world.client() as client:
            return await work(world, client)

    return simulate(1, root, lambda world: world.program().run(main(world)), initial_nodes=3)
