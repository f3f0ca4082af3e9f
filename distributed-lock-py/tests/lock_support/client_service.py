"""A simulated lock service for testing the Python client on a virtual event loop.

The nodes serve HTTP and use the real lock state machine, response encoding and queue of pending
requests (`Proposals`). Raft is replaced by a simple model: a batch commits after a short delay, and
a leader that is dead, paused or unreachable is replaced. The new leader may or may not commit the
batch that was in flight.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import cycle
from random import Random

import msgspec
from aiohttp import web

from lock_manager.api.errors import ApiError, NotLeaderError, redirect_to_leader
from lock_manager.api.responses import response_body
from lock_manager.api.schemas import (
    AcquireBody,
    KeepaliveBody,
    ReleaseBody,
    acquire_command,
    keepalive_command,
    release_command,
)
from lock_manager.core.cluster_clock import ClusterClock
from lock_manager.core.locks import invariants
from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Batch,
    Command,
    ForceRelease,
    LeaderStarted,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Outcomes, Reply
from lock_manager.node.pending import PendingRequest, Proposals, leadership_lost_error
from lock_manager.vendor.nodekit.http import json_body
from testkit.sim.coverage import Coverage
from testkit.sim.streams import StreamLoop

ELECTION_DURATION_RANGE_S = (0.3, 0.9)
TICK_S = 0.05
COMMIT_DELAY_RANGE_MS = (0.5, 4.0)

_acquire_decoder = msgspec.json.Decoder(AcquireBody)
_release_decoder = msgspec.json.Decoder(ReleaseBody)
_keepalive_decoder = msgspec.json.Decoder(KeepaliveBody)
COMMAND_PARSERS: dict[str, Callable[[bytes], Command]] = {
    "/acquire": lambda body: acquire_command(json_body.decode(body, _acquire_decoder)),
    "/release": lambda body: release_command(json_body.decode(body, _release_decoder)),
    "/keepalive": lambda body: keepalive_command(json_body.decode(body, _keepalive_decoder)),
}


class SimulatedService:
    """A three-node cluster. `advertised` maps a node number to the address that nodes report."""

    def __init__(
        self, loop: StreamLoop, rng: Random, advertised: Callable[[int], str] | None = None
    ) -> None:
        self.loop = loop
        self.rng = rng
        self.advertised = advertised or (lambda number: f"10.0.0.{number}:8000")
        self.coverage = Coverage()
        self.token = ""
        """The `Authorization` header that clients must send, if any."""
        self.received: list[Command] = []
        """The commands that leaders have received, in order."""
        self.machine = LockMachine()
        self.index = 0
        self.term = 1
        self.nodes = {number: SimulatedNode(self, number) for number in (1, 2, 3)}
        self.leader: SimulatedNode | None = None
        self._elect()
        loop.create_task(self._run_elections())

    @property
    def urls(self) -> list[str]:
        return [f"http://10.0.0.{number}:8000" for number in self.nodes]

    def apply(self, at_ms: int, commands: list[Command]) -> Outcomes:
        """Apply `commands` as the next log entry, with `at_ms` as the entry's timestamp."""
        self.index += 1
        outcomes = self.machine.apply(self.index, Batch(at_ms, commands, 0, RULES_VERSION))
        if self.index % 16 == 0:
            invariants.check(self.machine)
        return outcomes

    def holders(self, name: str) -> list[str]:
        lock = self.machine.table.locks.get(name)
        return [hold.client_id for hold in lock.iter_holds()] if lock else []

    def waiters(self, name: str) -> list[str]:
        lock = self.machine.table.locks.get(name)
        return [entry.waiter.client_id for entry in lock.queue_entries()] if lock else []

    def force_release(self, name: str) -> None:
        """Release a lock as an operator would."""
        self.apply(self.machine.now_ms, [ForceRelease(name, "test")])

    def restart(self, number: int) -> None:
        self.nodes[number] = SimulatedNode(self, number)

    async def _run_elections(self) -> None:
        """Elect a new leader whenever the current one has been unhealthy for a while."""
        while True:
            await asyncio.sleep(TICK_S)
            if self.leader is not None and self.leader.is_healthy:
                continue
            await asyncio.sleep(self.rng.uniform(*ELECTION_DURATION_RANGE_S))
            if self.leader is None or not self.leader.is_healthy:
                self._elect()

    def _elect(self) -> None:
        old_leader, self.leader = self.leader, None
        healthy = [node for node in self.nodes.values() if node.is_healthy]
        if len(healthy) < 2:
            return
        leader = self.rng.choice(healthy)
        if old_leader is not None:
            if old_leader.in_flight is not None and self.rng.random() < 0.5:
                self.coverage.hit("committed by the next leader")
                self.apply(self.machine.now_ms, old_leader.in_flight[1])
            old_leader.process.call(old_leader.step_down)
            self.coverage.hit("elections")
        self.term += 1
        self.leader = leader
        self.apply(self.machine.now_ms, [LeaderStarted()])
        leader.process.call(leader.become_leader)


class SimulatedNode:
    """A simulated node. A restart replaces it with a new instance."""

    def __init__(self, service: SimulatedService, number: int) -> None:
        self.service = service
        self.number = number
        self.process = service.loop.process(f"node{number}")
        self.in_flight: tuple[list[PendingRequest], list[Command]] | None = None
        self._proposals = Proposals()
        self._clock = ClusterClock()
        self.process.spawn(self._serve())
        self.process.later(TICK_S, self._tick)

    @property
    def address(self) -> tuple[str, int]:
        return (f"10.0.0.{self.number}", 8000)

    @property
    def is_healthy(self) -> bool:
        """Whether the other nodes can reach this node and it is responsive."""
        is_blackholed = self.address in self.service.loop.net.blackholed
        return self.process.alive and not self.process.paused and not is_blackholed

    @property
    def is_leader(self) -> bool:
        return self.service.leader is self

    def become_leader(self) -> None:
        self._clock.start_leading(self.service.machine.now_ms, self.process.now_ms())

    def step_down(self) -> None:
        """Fail all pending requests, because another node has become the leader."""
        if self.in_flight is not None:
            for pending in self.in_flight[0]:
                pending.fail(leadership_lost_error(definite=False))
            self.in_flight = None
        self._proposals.on_leadership_lost()
        self._proposals.reject_unproposed(self._not_leader_error())

    # HTTP

    async def _serve(self) -> None:
        server = web.Server(self._handle, handler_cancellation=True, access_log=None)
        runner = web.ServerRunner(server, handle_signals=False)
        await runner.setup()
        await web.TCPSite(runner, *self.address).start()
        await self.service.loop.create_future()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/healthz":
            return _json_response({"status": "alive"})
        try:
            body: object = self._status()
            if request.headers.get("Authorization", "") != self.service.token:
                raise ApiError(401, "Authorization token required or invalid")
            if request.path != "/status":
                command = COMMAND_PARSERS[request.path](await request.read())
                body = response_body(await self._execute(command))
            return _json_response(body)
        except NotLeaderError as error:
            rejection = redirect_to_leader(request.raw_path, error)
        except ApiError as error:
            rejection = error
        return _json_response({"error": rejection.error, **rejection.details}, rejection.status)

    def _status(self) -> dict[str, object]:
        leader = self.service.leader
        peers = [{"http_addr": self.service.advertised(number)} for number in self.service.nodes]
        url = None if leader is None else f"http://{self.service.advertised(leader.number)}"
        return {"id": f"node{self.number}", "leader": url, "peers": peers}

    def _not_leader_error(self) -> NotLeaderError:
        leader = self.service.leader
        if leader is None or leader is self:
            return NotLeaderError(None, None)
        return NotLeaderError(
            f"node{leader.number}", f"http://{self.service.advertised(leader.number)}"
        )

    async def _execute(self, command: Command) -> Reply:
        if not self.is_leader:
            raise self._not_leader_error()
        future: asyncio.Future[Reply] = self.service.loop.create_future()
        self.service.received.append(command)
        pending = self._proposals.submit(command, future)
        self._propose()
        try:
            return await future
        except asyncio.CancelledError:
            self.service.coverage.hit("disconnects")
            self._submit_follow_up(self._proposals.abandon(pending))
            raise

    # Replication

    def _propose(self) -> None:
        if self.in_flight is None and self.is_leader:
            requests = self._proposals.take_batch()
            self.in_flight = (requests, [pending.command for pending in requests])
            self.process.later(
                self.service.rng.uniform(*COMMIT_DELAY_RANGE_MS) / 1000, self._commit
            )

    def _commit(self) -> None:
        if self.in_flight is None or not self.is_leader:
            return
        (requests, commands), self.in_flight = self.in_flight, None
        outcomes = self.service.apply(self._clock.observe(self.process.now_ms()), commands)
        self._submit_follow_up(
            self._proposals.complete(requests, outcomes)
            + self._proposals.resolve(outcomes.resolutions)
        )

    def _submit_follow_up(self, commands: list[Command]) -> None:
        for command in commands:
            self._proposals.submit(command, None)
        if self._proposals.has_unproposed:
            self._propose()

    def _tick(self) -> None:
        """Propose an empty batch if this node is the leader and a deadline is due."""
        self.process.later(TICK_S, self._tick)
        if self.is_leader:
            due_ms = self.service.machine.next_due_ms()
            if due_ms is not None and self._clock.observe(self.process.now_ms()) >= due_ms:
                self._propose()


def _json_response(body: object, status: int = 200) -> web.Response:
    return web.Response(
        body=msgspec.json.encode(body),
        status=status,
        content_type="application/json",
        headers={"Server": "lock_manager"},
    )


class Balancer:
    """A round-robin TCP load balancer in front of all nodes.

    It responds with its own 504 if a node sends nothing for `timeout_s`.
    """

    URL = "http://10.0.9.9:80"

    def __init__(self, service: SimulatedService, timeout_s: float) -> None:
        self._nodes = cycle([node.address for node in service.nodes.values()])
        self._timeout_s = timeout_s
        self._loop = service.loop
        service.loop.process("balancer").spawn(self._serve())

    async def _serve(self) -> None:
        await asyncio.start_server(self._proxy, "10.0.9.9", 80)
        await self._loop.create_future()

    async def _proxy(
        self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter
    ) -> None:
        from_node, to_node = await asyncio.open_connection(*next(self._nodes))
        upstream = asyncio.create_task(self._copy(from_client, to_node))
        try:
            while data := await asyncio.wait_for(from_node.read(65536), self._timeout_s):
                to_client.write(data)
        except TimeoutError:
            body = b'{"message": "Endpoint request timed out", "error": "timeout"}'
            head = f"HTTP/1.1 504 Gateway Timeout\r\nContent-Length: {len(body)}\r\n\r\n"
            to_client.write(head.encode() + body)
        finally:
            upstream.cancel()
            to_client.close()
            to_node.close()

    @staticmethod
    async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(data)
        writer.close()
