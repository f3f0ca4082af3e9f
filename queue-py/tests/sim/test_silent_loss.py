"""Simulations of networks that drop packets without closing any connection."""

import json
from pathlib import Path

import pytest

from message_queue.core.operations import Consume, NewMessage, Produce, Response, Revoke, Ticket
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]

LONG_POLL = Consume("jobs", 10, True, 20_000)


def delivered(response: Response) -> list[tuple[object, int]]:
    assert response.status == 200, response
    return [(m["body"], m["attempt"]) for m in json.loads(response.body)["messages"]]


@pytest.mark.parametrize("role", [0, 1], ids=["owner", "follower"])
def test_isolated_node_ends_waiting_consumers(tmp_path: Path, role: int) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        isolated = cluster.roles("jobs")[role]
        poll = cluster.request(LONG_POLL, isolated)
        await cluster.sleep(1)
        cluster.blackhole(isolated)
        started_s = cluster.loop.time()
        response = await poll
        assert (response.status, json.loads(response.body)["definite"]) == (503, True)
        assert cluster.loop.time() - started_s < 1.6
        produce = Produce("jobs", (NewMessage(b"1"),))
        assert (await cluster.request(produce, isolated)).status == 503
        assert cluster.loop.time() - started_s < 1.7
        cluster.heal()
        await cluster.produce("jobs", 2, via=isolated)

    run_script(tmp_path, script)


def test_forwarded_requests_leave_a_vanished_owner(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        owner, node, _ = cluster.roles("jobs")
        poll = cluster.request(LONG_POLL, node)
        await cluster.sleep(1)
        cluster.blackhole(owner)
        started_s = cluster.loop.time()
        await cluster.sleep(0.7)
        await cluster.produce("jobs", "a", via=node, dedupe_id="a")
        assert delivered(await poll) == [("a", 1)]
        assert cluster.loop.time() - started_s < 2

    run_script(tmp_path, script)


@pytest.mark.parametrize("directions", ["both", "to_owner", "from_owner"])
def test_requests_are_relayed_around_a_cut_link(tmp_path: Path, directions: str) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        owner, node, _ = cluster.roles("jobs")
        poll = cluster.request(LONG_POLL, node)
        await cluster.sleep(1)
        if directions != "to_owner":
            cluster.stall(owner, node)
        if directions != "from_owner":
            cluster.stall(node, owner)
        started_s = cluster.loop.time()
        # The owner leases this message to the waiting consumer, but the response may be lost.
        [first] = await cluster.produce("jobs", "a", via=owner)
        assert delivered(await poll) == [("a", 1)]
        await cluster.produce("jobs", "b", via=node, dedupe_id="b")
        assert (await cluster.ack(first, via=node)).statuses == (200,)
        assert bodies(await cluster.consume("jobs", via=node)) == ["b"]
        assert cluster.loop.time() - started_s < 2
        cluster.heal()
        await cluster.sleep(1)
        assert await cluster.consume("jobs") == []

    run_script(tmp_path, script)


def test_delivery_to_a_consumer_that_left_during_a_fault_is_released(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        owner, node, _ = cluster.roles("jobs")
        assert node.process is not None
        assert node.node is not None
        poll = node.process.spawn(node.node.execute(LONG_POLL))
        await cluster.sleep(0.1)
        cluster.stall(owner, node)
        cluster.stall(node, owner)
        await cluster.produce("jobs", "a", via=owner)
        node.run(poll.cancel)
        assert bodies(await cluster.consume("jobs", via=owner, wait_ms=2000)) == ["a"]

    run_script(tmp_path, script)


@pytest.mark.parametrize("batch_size", [1, 20])
@pytest.mark.parametrize("owner_changes", [False, True])
def test_revoke_releases_only_unreceived_deliveries(
    tmp_path: Path, batch_size: int, owner_changes: bool
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.produce("jobs", *range(4 * batch_size))
        tickets = Ticket(7, 1), Ticket(7, 2), Ticket(8, 2), Ticket(7, 3)
        deliveries = [await cluster.consume("jobs", batch_size, ticket=t) for t in tickets]
        if owner_changes:
            await cluster.sleep(0.5)
            cluster.roles("jobs")[0].kill()
        stale = Consume("jobs", 1, True, 20_000, ticket=Ticket(7, 4))
        assert await cluster.consume("jobs") == []
        stale_poll = cluster.request(stale)
        await cluster.sleep(0.1)
        assert await cluster.call(Revoke("jobs", 7, 1)) == {"released": 2 * batch_size}
        assert (await stale_poll).status == 409
        assert (await cluster.request(stale)).status == 409
        released = await cluster.consume("jobs")
        assert bodies(released) == bodies(deliveries[1] + deliveries[3])
        assert {message["attempt"] for message in released} == {1}
        assert await cluster.call(Revoke("jobs", 7, 1)) == {"released": 0}

    run_script(tmp_path, script)
