"""A simulated cluster of complete nodes for tests that script each request and fault."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

from message_queue.core.ids import parse_id
from message_queue.core.operations import (
    AckStatuses,
    Configure,
    Consume,
    NewMessage,
    Operation,
    Produce,
    Response,
    Settle,
    ack_statuses_decoder,
)
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.node.node import QueueNode
from queue_support.sim.full_node import Machine, SimCluster, simulated_environment
from testkit.sim.virtual_loop import VirtualLoop, run_virtually

WAIT_LIMIT_S = 30.0


class ScriptedCluster(SimCluster):
    """A `SimCluster` with shortcuts for requests. They go to the first running node by default."""

    async def start_all(self) -> None:
        """Start the machines that are down, and wait until leadership has settled."""
        for machine in self.machines:
            machine.start()
        await self.until(self._is_settled)
        await self.sleep(0.5)  # Two rounds of heartbeats spread the routes.

    def _is_settled(self) -> bool:
        nodes = [machine.node for machine in self.machines]
        return (
            sum(
                node.replicator.nodes(partition)[0] == node.position
                for node in nodes
                if node is not None
                for partition in node.leaders
            )
            == PARTITIONS
        )

    async def until(self, condition: Callable[[], object]) -> None:
        deadline_s = self.loop.time() + WAIT_LIMIT_S
        while not condition():
            assert self.loop.time() < deadline_s, "the condition did not become true"
            await self.sleep(0.02)

    def roles(self, name: str) -> list[Machine]:
        """Return the machines, with the owner of a queue or topic first."""
        partition = partition_of(name)
        return sorted(self.machines, key=lambda m: not (m.node and partition in m.node.leaders))

    def spawn[T](
        self, work: Callable[[QueueNode], Awaitable[T]], via: Machine | None = None
    ) -> asyncio.Future[T]:
        """Run `work` in a node's process."""
        machine = via or next(machine for machine in self.machines if machine.node)
        node, process = machine.node, machine.process
        assert node is not None
        assert process is not None
        future: asyncio.Future[T] = self.loop.create_future()

        async def run() -> None:
            future.set_result(await work(node))

        process.spawn(run())
        return future

    def request(self, op: Operation, via: Machine | None = None) -> asyncio.Future[Response]:
        return self.spawn(lambda node: node.execute(op), via)

    async def call(self, op: Operation, via: Machine | None = None) -> Any:
        """Run an operation, retry it on 503, and return its JSON body."""
        deadline_s = self.loop.time() + WAIT_LIMIT_S
        while (response := await self.request(op, via)).status == 503:
            assert self.loop.time() < deadline_s, response
            await self.sleep(0.05)
        assert response.status < 300, response
        return json.loads(response.body or b'{"messages":[]}')

    async def configure(self, queue: str, **settings: object) -> None:
        await self.call(Configure(queue, json.dumps(settings).encode()))

    async def produce(
        self, queue: str, *bodies: object, via: Machine | None = None, **fields: Any
    ) -> list[str]:
        messages = tuple(NewMessage(json.dumps(body).encode(), **fields) for body in bodies)
        ids: list[str] = (await self.call(Produce(queue, messages, batch=True), via))["ids"]
        return ids

    async def consume(
        self, queue: str, limit: int = 1000, via: Machine | None = None, **options: Any
    ) -> list[dict[str, Any]]:
        body = await self.call(Consume(queue, limit, True, **options), via)
        messages: list[dict[str, Any]] = body["messages"]
        return messages

    async def ack(
        self,
        message_id: str,
        receipt: str | None = None,
        via: Machine | None = None,
        **options: Any,
    ) -> AckStatuses:
        parsed = parse_id(message_id)
        assert parsed is not None
        op = Settle(parsed.partition, (parsed.lsn,), (receipt,), **options)
        return ack_statuses_decoder.decode((await self.request(op, via)).body)


def run_script(
    root: Path, script: Callable[[ScriptedCluster], Awaitable[None]], nodes: int = 3
) -> None:
    """Start a cluster and run `script` against it in virtual time."""
    rng = Random(1)

    async def main(loop: VirtualLoop) -> None:
        cluster = ScriptedCluster(loop, rng, root, initial_nodes=nodes)
        with simulated_environment(loop, cluster.disks, rng):
            await cluster.start_all()
            await script(cluster)

    run_virtually(main, rng)


def bodies(messages: list[dict[str, Any]]) -> list[Any]:
    return [message["body"] for message in messages]
