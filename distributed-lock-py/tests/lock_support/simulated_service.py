"""A running cluster of real nodes in virtual time, with the controls that tests of clients need."""

import asyncio
from collections.abc import Callable, Coroutine
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any

from lock_manager.core.locks.commands import Command, ForceRelease
from lock_manager.core.locks.machine import LockMachine
from lock_manager.node.status_schemas import NodeStatus
from lock_support.simulated_cluster import HTTP_PORT, RAFT_PORT, SimulatedCluster, simulate
from testkit.sim.machines import Machine


class SimulatedService:
    """A view of the nodes. Its queries read a node's memory, so they take no virtual time."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.machines = cluster.machines
        self.urls = [cluster.url(machine) for machine in self.machines]

    def addresses(self, machine: Machine) -> list[tuple[str, int]]:
        """Return a machine's address for clients and its address for peers."""
        return [(self.cluster.host(machine), port) for port in (HTTP_PORT, RAFT_PORT)]

    @property
    def term(self) -> int:
        return max(self._status(machine).term for machine in self.cluster.nodes)

    @property
    def leader(self) -> Machine | None:
        """The running node that leads the highest term, if any."""
        for machine in self.cluster.nodes:
            status = self._status(machine)
            if machine.process and (status.leader_id, status.term) == (
                machine.name,
                self.term,
            ):
                return machine
        return None

    def _status(self, machine: Machine) -> NodeStatus:
        return self.cluster.nodes[machine].monitor.status()

    async def wait_for_leader(self) -> Machine:
        """Return the leader, once it has committed a read and all running nodes know it."""
        await self.cluster.call("/locks")
        await asyncio.sleep(0.1)
        assert self.leader is not None
        return self.leader

    @property
    def state(self) -> LockMachine:
        """The state machine of the node that has applied the most entries."""
        states = (node.service.state_and_time()[0] for node in self.cluster.nodes.values())
        return max(states, key=lambda state: state.applied_index)

    def holders(self, name: str) -> list[str]:
        lock = self.state.table.locks.get(name)
        return [hold.client_id for hold in lock.iter_holds()] if lock else []

    def waiters(self, name: str) -> list[str]:
        lock = self.state.table.locks.get(name)
        return [entry.waiter.client_id for entry in lock.queue_entries()] if lock else []

    def submit(self, command: Command) -> None:
        """Give the leader a command, ahead of every request that has not arrived yet."""
        leader = self.leader
        assert leader is not None
        assert leader.process is not None
        reply = self.loop.create_future()
        reply.add_done_callback(asyncio.Future.exception)  # The leader may fail.
        leader.process.context.copy().run(self.cluster.nodes[leader].service.submit, command, reply)

    def force_release(self, name: str) -> None:
        """Release a lock as an operator would."""
        self.submit(ForceRelease(name, "test"))


def simulate_service[T](
    root: Path,
    rng: Random,
    script: Callable[[SimulatedService], Coroutine[Any, Any, T]],
    *,
    advertised: Callable[[int], str] | None = None,
    tokens: dict[str, str] | None = None,
    size: int = 3,
    flags: tuple[str, ...] = (),
) -> T:
    """Start the nodes, and run `script` in a process of its own once they have a leader.

    Args:
        root: An empty directory.
        rng: The source of all random numbers.
        script: The test.
        advertised: Maps a node's number to the address that the cluster reports for it.
        tokens: The rights of the tokens that the nodes require, if they require any.
        size: The number of nodes.
        flags: Additional flags for every node.
    """

    async def start(cluster: SimulatedCluster) -> T:
        cluster.advertised = advertised
        cluster.flags += flags
        if tokens is not None:
            cluster.write_tokens(tokens)
        for machine in cluster.machines:
            machine.start()
        service = SimulatedService(cluster)
        await service.wait_for_leader()
        return await cluster.loop.process("program").spawn(script(service))

    return simulate(root, rng, start, size)


class Balancer:
    """A round-robin TCP load balancer in front of all nodes.

    It responds with its own 504 if a node sends nothing for `timeout_s`. It removes the path
    prefix `/lock` from requests that have it.
    """

    URL = "http://10.0.9.9:80"

    def __init__(self, service: SimulatedService, timeout_s: float) -> None:
        self._nodes = cycle([service.addresses(machine)[0] for machine in service.machines])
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
            writer.write(data.replace(b" /lock/", b" /"))
        writer.close()
