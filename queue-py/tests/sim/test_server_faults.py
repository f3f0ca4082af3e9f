"""Scripted faults of unmodified servers, with exact limits on virtual time."""

import asyncio
from collections.abc import Callable, Coroutine
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from message_queue.client import OutcomeUnknown, QueueClient
from message_queue.core.placement.ring import partition_of
from queue_support.sim.servers import ADMIN_TOKEN, Server, ServerCluster, simulate
from testkit.cluster.files import flip_bit

pytestmark = [pytest.mark.sim, pytest.mark.full]

CRASH_FAILOVER_S = 0.9
"""The leader lease of 600 ms, followed by an election."""
SILENT_FAILOVER_S = 1.4
"""The election timeout of up to 1 s, followed by an election."""


def on_servers(script: Callable[[ServerCluster], Coroutine[Any, Any, None]]) -> Any:
    """Turn a script into a test that runs it against three servers."""

    def test(tmp_path: Path) -> None:
        simulate(1, tmp_path, script)

    return test


async def produce(
    cluster: ServerCluster, queue: str, body: object, via: Server | None = None, **fields: object
) -> str:
    reply = await cluster.call("POST", "/produce", {"queue": queue, "body": body, **fields}, via)
    message_id: str = reply["id"]
    return message_id


async def ready_ids(cluster: ServerCluster, *queues: str, via: Server | None = None) -> list[str]:
    return [m["id"] for queue in queues for m in await cluster.consume_all(queue, via)]


def stored_records(machine: Server) -> int:
    return machine.node.store.stats()["stored_records"] if machine.node else 0


@on_servers
async def test_long_poll_survives_a_crash_of_the_owner(cluster: ServerCluster) -> None:
    owner, other, third = cluster.roles("jobs")
    quiet = next(name for n in count() if partition_of(name := f"q{n}") == partition_of("jobs"))
    delayed_id = await produce(cluster, quiet, "late", delay_ms=2000)
    due_s = cluster.loop.time() + 2
    path = f"/consume?queue={quiet}&wait_ms=20000"
    poll = asyncio.create_task(cluster.request(third, "GET", path, timeout_s=25))
    await asyncio.sleep(0.1)
    assert (await cluster.call("GET", f"/queues/{quiet}"))["waiting_consumers"] == 1
    owner.kill()
    async with asyncio.timeout(CRASH_FAILOVER_S):
        await produce(cluster, "jobs", 1, other)
    status, message = await poll
    assert (status, message["id"]) == (200, delayed_id)
    assert cluster.loop.time() == pytest.approx(due_s, abs=0.05)


@on_servers
async def test_isolated_owner_rejects_requests_and_is_replaced(cluster: ServerCluster) -> None:
    owner, other, _ = cluster.roles("jobs")
    first_id = await produce(cluster, "jobs", "before", owner)
    cluster.isolate(owner)
    message = {"queue": "jobs", "body": "minority"}
    in_doubt = asyncio.create_task(cluster.request(owner, "POST", "/produce", message))
    await asyncio.sleep(SILENT_FAILOVER_S)
    async with asyncio.timeout(0.05):
        second_id = await produce(cluster, "jobs", "after", other)
    status, reply = await in_doubt
    assert (status, reply["definite"]) == (503, False)
    status, reply = await cluster.request(owner, "POST", "/produce", message)
    assert (status, reply["definite"]) == (503, True)
    assert (await cluster.request(owner, "GET", "/consume?queue=jobs"))[0] == 503
    cluster.loop.net.heal()
    async with asyncio.timeout(1):
        await cluster.call("GET", "/readyz", via=owner)
    assert await ready_ids(cluster, "jobs", via=owner) == [first_id, second_id]


@on_servers
async def test_resumed_owner_does_not_deliver_an_acked_message(cluster: ServerCluster) -> None:
    owner, other, _ = cluster.roles("jobs")
    message_id = await produce(cluster, "jobs", 1, owner)
    assert owner.process is not None
    owner.process.pause()
    request = asyncio.create_task(cluster.request(owner, "GET", "/consume?queue=jobs", timeout_s=9))
    async with asyncio.timeout(SILENT_FAILOVER_S):
        await cluster.call("POST", "/ack", {"message_id": message_id}, other)
    owner.process.resume()
    assert (await request)[0] == 204
    assert await ready_ids(cluster, "jobs", via=owner) == []


@on_servers
async def test_wiped_node_recovers_data_from_peers(cluster: ServerCluster) -> None:
    first, second, wiped = cluster.running
    queues = [f"disk{n}" for n in range(7)]
    ids = [await produce(cluster, queues[n % 7], n) for n in range(30)]
    await cluster.call("POST", "/ack", {"message_ids": ids[:10]})
    wiped.erase()
    wiped.node = None
    wiped.start()
    assert await cluster.until(lambda: stored_records(wiped) == 20) < 2.5
    await cluster.until(cluster.is_balanced)
    first.erase()
    await cluster.start(first)
    second.kill()
    assert sorted(await ready_ids(cluster, *queues, via=wiped)) == sorted(ids[10:])


@on_servers
async def test_flipped_bit_is_reported_quarantined_and_repaired(cluster: ServerCluster) -> None:
    wiped, damaged, _ = cluster.running
    queues = [f"flip{n}" for n in range(5)]
    ids = [await produce(cluster, queues[n % 5], "x" * 2000) for n in range(40)]
    await cluster.until(lambda: stored_records(damaged) == 40)
    cluster.cut_power()
    segment = min(damaged.directory.glob("log/segment-*.log"))
    flip_bit(segment, seed=7, start=segment.stat().st_size // 2)
    cluster.expected_errors.append("has damaged records")
    await cluster.start()
    assert len(cluster.errors) == 1
    await cluster.until(lambda: (damaged.directory / "log/quarantine" / segment.name).exists())
    assert stored_records(damaged) == 40
    wiped.erase()
    await cluster.start(wiped)
    assert sorted(await ready_ids(cluster, *queues, via=damaged)) == sorted(ids)


@on_servers
async def test_record_that_a_crash_left_unsynced_survives_a_later_power_cut(
    cluster: ServerCluster,
) -> None:
    """A restarted follower reads such a record from the page cache, and then acknowledges it."""
    owner, follower, third = cluster.roles("jobs")
    await produce(cluster, "jobs", 0)
    third.kill()
    await asyncio.sleep(0.1)
    follower.before_next_sync = follower.kill
    producing = asyncio.create_task(produce(cluster, "jobs", 1, owner))
    await cluster.until(lambda: follower.process is None)
    follower.start()
    await producing
    cluster.cut_power()
    follower.start()
    third.start()
    assert [message["body"] for message in await cluster.consume_all("jobs")] == [0, 1]


@on_servers
async def test_records_after_a_snapshot_survive_a_power_cut(cluster: ServerCluster) -> None:
    acked_id, earlier_id = [await produce(cluster, "jobs", n) for n in range(2)]
    await asyncio.sleep(0.1)
    for machine in cluster.running:
        assert machine.process is not None
        assert machine.node is not None
        assert await machine.process.spawn(machine.node.store.compactor.snapshot())
    await cluster.call("POST", "/ack", {"message_id": acked_id})
    later_id = await produce(cluster, "jobs", 2)
    cluster.cut_power()
    await cluster.start()
    assert cluster.coverage["started_from_snapshot"] == 3
    assert await ready_ids(cluster, "jobs") == [earlier_id, later_id]


@on_servers
async def test_produce_without_dedupe_id_is_not_repeated(cluster: ServerCluster) -> None:
    owner, *others = cluster.roles("jobs")
    async with QueueClient([owner.addr], token=ADMIN_TOKEN) as client:
        await client.produce("jobs", 0)
        owner.before_next_sync = owner.kill
        with pytest.raises(OutcomeUnknown):
            async with asyncio.timeout(0.05):
                await client.produce("jobs", 1, once=False)
    assert [m["body"] for m in await cluster.consume_all("jobs", others[0])] in ([0], [0, 1])


@on_servers
async def test_server_stops_reading_from_client_that_does_not_read(cluster: ServerCluster) -> None:
    """A client that only sends must not make the node buffer responses without limit."""
    machine = cluster.running[0]
    item = '{"op":"ack","cid":"' + "c" * 60 + '","message_id":"never-issued"}'
    frame = "[" + ",".join([item] * 1000) + "]"
    headers = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
    stream = await cluster.session.ws_connect(f"http://{machine.addr}/stream", headers=headers)

    async def send_20_megabytes() -> None:
        for _ in range(200):
            await stream.send_str(frame)

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(send_20_megabytes(), 2)
    await produce(cluster, "unaffected", 1, machine)


# --- Ring changes ---------------------------------------------------------------------------------


async def wait_for_ring(
    cluster: ServerCluster, via: Server, version: int, positions: set[int]
) -> None:
    """Wait at most 10 s for a version of the ring, which must be stable and have these members."""
    async with asyncio.timeout(10):
        while (ring := await cluster.call("GET", "/ring", via=via))["version"] < version:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.1)
    assert (ring["version"], ring["change"]) == (version, None)
    assert {node["position"] for node in ring["nodes"]} == positions


@on_servers
async def test_ring_changes_survive_crashes(cluster: ServerCluster) -> None:
    leaver, member, _, joiner = cluster.servers
    queues = [f"jobs{n}" for n in range(10)]
    ids = [await produce(cluster, queue, 1) for queue in queues]
    joiner.start()
    await cluster.until(lambda: member.node and member.node.replicator.ring.version == 2)
    cluster.cut_power()
    for machine in cluster.servers:
        machine.start()
    await wait_for_ring(cluster, member, 3, {0, 1, 2, 3})
    joiner.kill()
    await cluster.start(joiner)  # It still has --join, although it is a member.
    await cluster.call("POST", "/admin/leave", {"addr": leaver.addr}, member)
    leaver.kill()
    leaver.start()
    await wait_for_ring(cluster, member, 5, {1, 2, 3})
    assert await ready_ids(cluster, *queues, via=joiner) == ids


@on_servers
async def test_canceled_join_invalid_changes_and_node_replacement(cluster: ServerCluster) -> None:
    first, second, third, joiner = cluster.servers

    async def change(via: Server, kind: str, addr: str) -> tuple[int, Any]:
        return await cluster.request(via, "POST", f"/admin/{kind}", {"addr": addr})

    status, reply = await change(second, "join", joiner.addr)
    assert (status, reply["status"], reply["position"]) == (202, "joining", 3)
    # The node that accepted the change must already show it in /ring.
    ring = await cluster.call("GET", "/ring", via=second)
    assert (ring["version"], ring["change"]["kind"]) == (reply["version"], "join")
    status, reply = await change(first, "join", "127.0.0.1:8009")
    assert (status, reply["error"]) == (409, "Another ring change is in progress")
    assert reply["change"]["addr"] == joiner.addr
    assert (await change(third, "join", joiner.addr))[0] == 202
    # A leave request for the joining node cancels the join.
    assert (await change(third, "leave", joiner.addr))[0] == 202
    await wait_for_ring(cluster, first, 4, {0, 1, 2})
    assert (await change(first, "leave", joiner.addr))[0] == 404
    status, reply = await change(first, "join", "nonsense")
    assert (status, reply["field"]) == (400, "addr")
    assert (await cluster.request(first, "POST", "/admin/join", {}))[0] == 400

    first.terminate()
    assert await cluster.until(lambda: first.exit_codes == [0]) < 1
    status, _ = await change(second, "leave", first.addr)
    assert status == 202
    await wait_for_ring(cluster, second, 6, {1, 2})
    status, reply = await change(second, "leave", second.addr)
    assert (status, reply["error"]) == (409, "Too few nodes would be left")
    assert reply["detail"] == "3 copies need at least 2 nodes"
    joiner.start()
    await wait_for_ring(cluster, third, 8, {1, 2, 4})  # The canceled join used position 3.
    # When the replaced node restarts, it learns that it is no longer a member.
    first.node = None
    first.start()
    assert await cluster.until(lambda: first.node and first.node.membership.departed) < 1
    assert "has left the cluster" in (await cluster.request(first, "GET", "/readyz"))[1]["reason"]
    status, reply = await cluster.request(first, "POST", "/produce", {"queue": "late", "body": 1})
    assert (status, reply["definite"]) == (503, True)
