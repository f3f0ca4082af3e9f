"""Tests of `QueueClient` on a network that silently drops packets, in virtual time."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from itertools import count, pairwise
from pathlib import Path

import pytest

from message_queue.api import frames
from message_queue.client import OutcomeUnknown, QueueClient, QueueError, Unavailable, dialer
from queue_support.sim.client_world import World, simulate
from queue_support.sim.full_node import Machine

pytestmark = [pytest.mark.sim, pytest.mark.full]

RECOVERY_S = 3.0
type Fault = Callable[[World, Machine, Machine], None]
"""Injects a fault, given the queue's owner and another node."""


def hide_from_clients(world: World, machine: Machine) -> None:
    host, _, port = machine.addr.partition(":")
    world.net.blackholed.add((host, int(port)))


def vanish(world: World, machine: Machine) -> None:
    world.blackhole(machine)
    hide_from_clients(world, machine)


def cut_link(world: World, a: Machine, b: Machine) -> None:
    world.stall(a, b)
    world.stall(b, a)


def drop_one_way(world: World, source: str, target: str) -> None:
    world.net.blackhole_between(source, target, one_way=True)


FAULTS: dict[str, Fault] = {
    "owner vanishes": lambda world, owner, _: vanish(world, owner),
    "other node vanishes": lambda world, _, other: vanish(world, other),
    "owner loses its peers": lambda world, owner, _: world.blackhole(owner),
    "other node loses its peers": lambda world, _, other: world.blackhole(other),
    "one link is cut": cut_link,
    "client cannot reach owner": lambda world, owner, _: hide_from_clients(world, owner),
    "requests are lost": lambda world, owner, _: drop_one_way(world, "program", f"n{owner.index}"),
    "responses are lost": lambda world, owner, _: drop_one_way(world, f"n{owner.index}", "program"),
}


async def placement(world: World) -> list[Machine]:
    """Wait until the owner of `jobs` is settled, and return the machines with the owner first."""
    await world.request("PUT", "/queues/jobs", {})
    await world.sleep(2)
    owner = (await world.request("GET", "/queues/jobs"))["owner"]
    return sorted(world.machines, key=lambda machine: machine.addr != owner)


@pytest.fixture(autouse=True)
def _connect_in_listed_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer.random, "shuffle", lambda _: None)


# The client moves to the owner if it is listed. Faults of the other node therefore matter only if
# the client starts there, and faults between the client and the owner only if the owner is listed.
@pytest.mark.parametrize(
    ("first_node", "fault"),
    [
        *(("owner", fault) for fault in FAULTS if not fault.startswith("other")),
        *(("other", fault) for fault in FAULTS if "vanishes" in fault),
        *(("other, and the owner is not listed", fault) for fault in list(FAULTS)[:5]),
        *(("owner, through a balancer", fault) for fault in FAULTS if fault.startswith("owner")),
        *(("other, through a balancer", fault) for fault in list(FAULTS)[:5]),
    ],
)
def test_every_message_is_processed_soon_and_in_order_during_a_fault(
    tmp_path: Path, fault: str, first_node: str
) -> None:
    async def scenario(world: World) -> None:
        owner, other, third = await placement(world)
        listed = {"owner": [owner, other, third], "other": [other, third, owner]}
        machines = listed.get(first_node.removesuffix(", through a balancer"), [other, third])
        now = world.loop.time
        sent_s: dict[int, float] = {}
        received_s: dict[int, float] = {}

        async def produce(client: QueueClient) -> None:
            for n in count():
                sent_s[n] = now()
                await client.produce("jobs", n)
                await asyncio.sleep(0.1)

        async def consume(client: QueueClient) -> None:
            async for message in client.consume("jobs"):
                async with message:
                    assert message.attempt == 1
                    received_s.setdefault(message.body, now())

        async def create_client() -> QueueClient:
            if first_node.endswith("balancer"):
                return QueueClient(await world.start_balancer(machines))
            return QueueClient([machine.addr for machine in machines])

        async def work() -> None:
            async with await create_client() as producer, await create_client() as consumer:
                await asyncio.gather(produce(producer), consume(consumer))

        task = world.program().run(work())
        await world.sleep(1)
        FAULTS[fault](world, owner, other)
        await world.sleep(6)
        assert not task.done(), task.exception()
        assert list(received_s) == list(range(len(received_s)))
        assert max(received_s.get(n, now()) - at_s for n, at_s in sent_s.items()) < RECOVERY_S
        assert (
            max(later - at_s for at_s, later in pairwise([*received_s.values(), now()]))
            < RECOVERY_S
        )

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_deliveries_lost_with_a_connection_return_without_an_attempt(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        owner, other, _ = await placement(world)
        attempts: dict[int, int] = {}

        async def work() -> None:
            async with QueueClient([owner.addr, other.addr]) as client:
                messages = client.consume("jobs")
                async with aclosing(messages), await anext(messages) as first:
                    drop_one_way(world, f"n{owner.index}", "program")
                    await world.program("producer").run(world.produce("jobs", 5))
                    async with asyncio.timeout(RECOVERY_S):
                        while len(attempts) < 5:
                            async with await anext(messages) as message:
                                attempts[message.body] = message.attempt
                    assert first.receipt.endswith(".1"), "a received message was revoked too"

        await world.produce("jobs", 1)
        await world.program().run(work())
        assert list(attempts.items()) == [(n, 1) for n in range(5)]
        assert await world.counts("jobs") == (0, 0, 0)

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_requests_move_to_the_owner_without_being_reordered(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        owner, other, third = await placement(world)
        assert other.node is not None
        metrics = other.node.metrics

        async def work() -> None:
            # The client cannot tell from this spelling of its address that it is the owner.
            urls = [other.addr, third.addr, owner.addr.replace(":", ":0")]
            async with QueueClient(urls) as client:
                async with asyncio.TaskGroup() as group:
                    for n in range(200):
                        group.create_task(client.produce("jobs", n))
                        await asyncio.sleep(0.0003)
                forwarded = metrics.forwarded
                assert forwarded > 0
                await client.produce("jobs", 200)
                assert (metrics.forwarded, client.connections) == (forwarded, 1)

        await world.program().run(work())
        assert [item["body"] for item in await world.consume_all("jobs")] == list(range(201))

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_slow_network_and_blocked_event_loop_cause_no_failover(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await placement(world)
        world.net.delay_ms = (140, 160)
        program = world.program()

        async def work() -> None:
            async with world.client() as client, aclosing(client.consume("jobs")) as messages:
                for n in range(4):
                    await client.produce("jobs", n, once=False)
                    async with await anext(messages):
                        await program.block(2)
                assert client.connections == 1

        await program.run(work())

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_dead_connection_to_the_only_url_is_replaced(tmp_path: Path) -> None:
    """A load balancer or a firewall has forgotten the connection, but accepts new ones."""

    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client:
                await client.produce("jobs", 0)
                for connection in world.net.connections:
                    connection.server.pause_reading()
                async with asyncio.timeout(RECOVERY_S):
                    await client.produce("jobs", 1)

        await world.program().run(work())
        assert await world.counts("jobs") == (2, 0, 0)

    simulate(1, tmp_path, scenario)


def test_long_outage_leaves_one_connection_per_node_behind_a_balancer(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        address = await world.start_balancer(await placement(world))
        port = int(address.partition(":")[2])

        async def work() -> None:
            async with QueueClient(address, timeout=30) as client:
                await client.produce("jobs", 0)
                for machine in world.machines:
                    world.blackhole(machine)
                with pytest.raises(QueueError):
                    await client.produce("jobs", 1)
                await asyncio.sleep(2)
                assert world.net.reset(lambda connection: connection.address[1] == port) == 3

        await world.program().run(work())

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_unrepeatable_produce_fails_soon_if_its_node_is_silent(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        owner, other, _ = await placement(world)

        async def work() -> None:
            async with QueueClient([owner.addr, other.addr]) as client:
                await client.produce("jobs", 0)
                hide_from_clients(world, owner)
                async with asyncio.timeout(RECOVERY_S):
                    with pytest.raises(OutcomeUnknown):
                        await client.produce("jobs", 1, once=False)
                    await client.produce("jobs", 2, once=False)

        await world.program().run(work())

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_missing_subprotocol_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client(timeout=2) as client:
                with pytest.raises(Unavailable, match="a proxy has removed"):
                    await client.produce("jobs", 1)

        await world.program().run(work())

    monkeypatch.setattr(frames, "SUBPROTOCOL", "unknown")
    simulate(1, tmp_path, scenario)


def test_errors_distinguish_unsent_from_unconfirmed_requests(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client(timeout=2) as client:
                await client.produce("jobs", 0)
                hide_from_clients(world, world.machines[0])
                with pytest.raises(OutcomeUnknown):
                    await client.produce("jobs", 1, once=False)
                with pytest.raises(Unavailable, match=world.machines[0].addr):
                    await client.produce("jobs", 2)
                world.net.heal()
                await client.produce("jobs", 3)

        await world.program().run(work())
        assert sorted(item["body"] for item in await world.consume_all("jobs")) == [0, 1, 3]

    simulate(1, tmp_path, scenario)
