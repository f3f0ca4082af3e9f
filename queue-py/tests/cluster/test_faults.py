"""Fault tests with real processes: kills, pauses, partitions, lost disks and corruption.

`sim/test_silent_loss.py` checks the time limits of failovers, on a virtual clock.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from message_queue.core.placement.ring import partition_of
from queue_support.nodes import Recorder, is_stored, lease_ready_ids, owner_of, queue_cluster, until
from queue_support.pipelining import Pipeline, post_request
from testkit.checkers import total_queue
from testkit.cluster import Cluster, Reply
from testkit.cluster.files import flip_bit
from testkit.history import History

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def test_power_cut_of_all_nodes_preserves_produces_and_acks(
    tmp_path: Path,
) -> None:
    history = History()
    async with queue_cluster(tmp_path) as cluster:
        stop = asyncio.Event()

        async def producer(number: int) -> None:
            recorder = Recorder(cluster, history, f"p{number}", number % 3)
            n = 0
            while not stop.is_set():
                await recorder.produce("cut", f"{number}/{n}")
                n += 1
            recorder.close()

        async def consumer(number: int) -> None:
            recorder = Recorder(cluster, history, f"c{number}", number % 3)
            while not stop.is_set():
                for message in await recorder.consume("cut", 5, wait_ms=200):
                    await recorder.ack("cut", message)
            recorder.close()

        confirmed_ids: list[str] = []

        async def pipelining_producer(number: int) -> None:
            """Pipeline twenty produces at a time, and record the IDs that are confirmed."""
            client = await Pipeline.open(cluster, number)
            with suppress(OSError, EOFError):
                while not stop.is_set():
                    bodies = [{"queue": f"lines-{number}", "body": n} for n in range(20)]
                    client.write([post_request("/produce", body) for body in bodies])
                    for _ in bodies:
                        status, body = await client.read()
                        if status == 201:
                            confirmed_ids.append(json.loads(body)["id"])
            await client.close()

        clients = [asyncio.create_task(producer(n)) for n in range(4)]
        clients += [asyncio.create_task(consumer(n)) for n in range(2)]
        clients += [asyncio.create_task(pipelining_producer(n)) for n in range(2)]
        await until("300 operations have succeeded", lambda: has_succeeded(history, 300))
        cluster.power_cut()
        stop.set()
        await asyncio.gather(*clients)
        await cluster.start_all()
        surviving_ids = set().union(
            *[await lease_ready_ids(cluster, f"lines-{n}") for n in range(2)]
        )
        assert confirmed_ids
        assert not set(confirmed_ids) - surviving_ids
        await check_no_loss(cluster, history, "cut")


async def long_poll(cluster: Cluster, index: int, queue: str) -> str:
    """Wait for one message and return its ID."""
    async with cluster.client(index) as client:
        reply = await client.get(f"/consume?queue={queue}&wait_ms=20000", timeout_s=25)
    assert isinstance(reply, Reply), reply
    assert reply.status == 200, reply
    message_id: str = reply.json["id"]
    return message_id


async def has_succeeded(history: History, count: int) -> bool:
    """Return whether at least `count` operations in the history have succeeded."""
    return sum(operation.status == "ok" for operation in history) >= count


async def check_no_loss(cluster: Cluster, history: History, queue: str) -> None:
    """Check the history against the messages that the queue still holds.

    Messages that were delivered but not acked count as stored, so that the check does not have to
    wait for their leases to expire.
    """
    async with cluster.client(0) as client:
        stats_reply = await client.get(f"/queues/{queue}")
    assert isinstance(stats_reply, Reply)
    ready_ids = await lease_ready_ids(cluster, queue)
    stored_count = sum(stats_reply.json[key] for key in ("ready", "in_flight", "delayed"))
    in_flight_ids = delivered_not_acked(history, queue)
    verdict = total_queue.check(
        history, leftovers=ready_ids | in_flight_ids, causes={total_queue.OWNER, total_queue.LEASE}
    )
    verdict.require()
    # Every stored message is either ready now or was leased earlier.
    assert len(ready_ids) <= stored_count <= len(ready_ids | in_flight_ids)


def delivered_not_acked(history: History, queue: str) -> set[str]:
    """Return the IDs of the messages that may still be leased."""
    acked = {
        operation.argument
        for operation in history
        if operation.kind == "ack" and operation.status == "ok"
    }
    delivered = {
        message["id"]
        for operation in history
        if operation.kind == "consume" and operation.key == queue and operation.status == "ok"
        for message in operation.result or ()
    }
    return delivered - acked


async def test_owner_failure_under_load_loses_nothing_and_serves_long_polls(
    tmp_path: Path,
) -> None:
    history = History()
    async with queue_cluster(tmp_path) as cluster:
        owner = await owner_of(cluster, "load")
        non_owners = [n for n in range(3) if n != owner]
        stop = asyncio.Event()

        async def producer(number: int) -> None:
            recorder = Recorder(cluster, history, f"p{number}", non_owners[number % 2])
            n = 0
            while not stop.is_set():
                await recorder.produce("load", f"{number}/{n}")
                n += 1
                await asyncio.sleep(0.005)
            recorder.close()

        async def consumer() -> None:
            recorder = Recorder(cluster, history, "c", non_owners[0])
            while not stop.is_set():
                for message in await recorder.consume("load", 5, wait_ms=200):
                    await recorder.ack("load", message)
            recorder.close()

        clients = [asyncio.create_task(producer(n)) for n in range(4)]
        clients.append(asyncio.create_task(consumer()))
        await until("the load is running", lambda: has_succeeded(history, 200))
        # Also start a long poll through another node, for a delayed message in the same partition.
        # The poll must survive the owner's failure.
        quiet_queue = next(
            candidate
            for n in range(10_000)
            if partition_of(candidate := f"q{n}") == partition_of("load")
        )
        async with cluster.client(non_owners[1]) as client:
            delayed_message = {"queue": quiet_queue, "body": "late", "delay_ms": 3_000}
            delayed = await client.post("/produce", delayed_message)
        assert isinstance(delayed, Reply)
        assert delayed.status == 201
        poll_task = asyncio.create_task(long_poll(cluster, non_owners[1], quiet_queue))

        async def poll_is_waiting() -> bool:
            async with cluster.client(non_owners[0]) as client:
                stats_reply = await client.get(f"/queues/{quiet_queue}")
            return isinstance(stats_reply, Reply) and stats_reply.json["waiting_consumers"] == 1

        await until("the long poll has reached the owner", poll_is_waiting)
        cluster.kill(owner)
        probe = Recorder(cluster, history, "probe", non_owners[0])
        probes = itertools.count()

        async def has_new_owner() -> bool:
            return is_stored(await probe.produce("load", f"probe/{next(probes)}"))

        await until("a new owner has taken over", has_new_owner)
        success_count = sum(operation.status == "ok" for operation in history)
        await until("the load has resumed", lambda: has_succeeded(history, success_count + 100))
        assert await poll_task == delayed.json["id"]
        stop.set()
        await asyncio.gather(*clients)
        probe.close()
        await cluster.start_all()
        await check_no_loss(cluster, history, "load")


async def test_isolated_owner_rejects_requests_and_is_replaced(
    tmp_path: Path,
) -> None:
    async with queue_cluster(tmp_path, proxied=True) as cluster:
        owner = await owner_of(cluster, "split")
        non_owners = [n for n in range(3) if n != owner]
        async with (
            cluster.client(owner) as isolated_client,
            cluster.client(non_owners[0]) as majority_client,
        ):
            first_reply = await isolated_client.post(
                "/produce", {"queue": "split", "body": "before"}
            )
            assert isinstance(first_reply, Reply)
            assert first_reply.status == 201
            cluster.partition({owner}, set(non_owners), silent=True)
            rejected = await isolated_client.post(
                "/produce", {"queue": "split", "body": "lost side"}
            )
            assert isinstance(rejected, Reply)
            assert rejected.status == 503
            assert "definite" in rejected.json

            async def majority_serves() -> bool:
                reply = await majority_client.post("/produce", {"queue": "split", "body": "after"})
                return isinstance(reply, Reply) and reply.status == 201

            await until("the majority has an owner", majority_serves)
            isolated_reply = await isolated_client.get("/consume?queue=split")
            assert isinstance(isolated_reply, Reply)
            assert isolated_reply.status == 503
            cluster.heal()

            async def is_ready() -> bool:
                reply = await isolated_client.get("/readyz")
                return isinstance(reply, Reply) and reply.status == 200

            await until("the isolated node is ready again", is_ready)
            bodies = []

            async def serves_peek() -> bool:
                reply = await isolated_client.get("/queues/split/peek?max=100")
                assert isinstance(reply, Reply)
                if reply.status == 503:  # The links or the partition's owner are still changing.
                    return False
                bodies.extend(message["body"] for message in reply.json["messages"])
                return True

            await until("the isolated node serves the queue again", serves_peek)
            assert bodies[0] == "before"
            assert "after" in bodies
            # A produce with an unknown outcome may be stored, but a definitely rejected one must
            # not be.
            if rejected.json["definite"]:
                assert "lost side" not in bodies


async def test_resumed_owner_does_not_deliver_acked_message(tmp_path: Path) -> None:
    async with queue_cluster(tmp_path) as cluster:
        owner = await owner_of(cluster, "pause")
        non_owners = [n for n in range(3) if n != owner]
        async with cluster.client(non_owners[0]) as client:
            reply = await client.post("/produce", {"queue": "pause", "body": "x"})
            assert isinstance(reply, Reply)
            message_id = reply.json["id"]
            cluster.pause(owner)

            async def is_acked() -> bool:
                ack = await client.post("/ack", {"message_id": message_id})
                return isinstance(ack, Reply) and ack.status == 200

            await until("a new owner accepts the ack", is_acked)
            async with cluster.client(owner) as paused_client:
                request = asyncio.create_task(paused_client.get("/consume?queue=pause"))
                await asyncio.sleep(0.1)
                cluster.resume(owner)
                response = await request
                # The acked message must stay gone, even on the node that missed the ack.
                if isinstance(response, Reply):
                    assert response.status in (204, 503)
                for _ in range(5):
                    later_reply = await paused_client.get("/consume?queue=pause")
                    assert isinstance(later_reply, Reply)
                    assert later_reply.status in (204, 503)


async def test_wiped_node_recovers_data_from_peers(tmp_path: Path) -> None:
    async with queue_cluster(tmp_path) as cluster:
        async with cluster.client(0) as client:
            ids = []
            for n in range(30):
                reply = await client.post("/produce", {"queue": f"disk{n % 7}", "body": n})
                assert isinstance(reply, Reply)
                assert reply.status == 201
                ids.append(reply.json["id"])
            for message_id in ids[:10]:
                assert isinstance(await client.post("/ack", {"message_id": message_id}), Reply)
        cluster.kill(2)
        shutil.rmtree(cluster.views[2].data_dir)
        await cluster.start_all()

        async def has_copies() -> bool:
            async with cluster.client(2) as client:
                reply = await client.get("/status")
            assert isinstance(reply, Reply)
            return reply.json["storage"]["stored_records"] >= 20

        await until("the wiped node has copies", has_copies)
        # Restart the other two nodes in turn. The recovered node must still serve every unacked
        # message.
        for index in (0, 1):
            cluster.kill(index)
            await start_and_wait(cluster, index)
        remaining = set()
        for n in range(7):
            remaining |= await lease_ready_ids(cluster, f"disk{n}", via=2)
        assert remaining == set(ids[10:])


async def start_and_wait(cluster: Cluster, index: int) -> None:
    """Start a node again and wait until it is ready."""
    cluster.start(index)
    await cluster.ready(index)


async def test_flipped_bit_is_reported_quarantined_and_repaired(
    tmp_path: Path,
) -> None:
    async with queue_cluster(tmp_path, flags=("--segment_bytes=65536",)) as cluster:
        ids = set()
        async with cluster.client(0) as client:
            for n in range(40):
                body = {"queue": f"flip{n % 5}", "body": f"{n} " + "x" * 2_000}
                reply = await client.post("/produce", body)
                assert isinstance(reply, Reply)
                assert reply.status == 201
                ids.add(reply.json["id"])

        async def has_all_records() -> bool:
            async with cluster.client(1) as client:
                reply = await client.get("/status")
            assert isinstance(reply, Reply)
            return reply.json["storage"]["stored_records"] == 40

        # A commit does not wait for this node. If its log ended in the first segment, the damage
        # could hit the last frame, which counts as a torn write.
        await until("the node has all records", has_all_records)
        cluster.power_cut()
        log_dir = cluster.views[1].data_dir / "log"
        first_segment = min(log_dir.glob("segment-*.log"))
        flip_bit(first_segment, seed=7, start=first_segment.stat().st_size // 2)
        await cluster.start_all()
        assert "has damaged records" in cluster.nodes[1].output()

        async def is_quarantined() -> bool:
            return any((log_dir / "quarantine").glob("segment-*.log"))

        await until("the damaged segment is in quarantine", is_quarantined)
        await until("the node has all records again", has_all_records)
        # Wipe a peer, so that the cluster depends on the repaired copy.
        cluster.kill(0)
        shutil.rmtree(cluster.views[0].data_dir)
        await start_and_wait(cluster, 0)
        remaining = set()
        for n in range(5):
            remaining |= await lease_ready_ids(cluster, f"flip{n}", via=1)
        assert remaining == ids


async def test_sigterm_hands_over_without_loss_or_duplicates(tmp_path: Path) -> None:
    async with queue_cluster(tmp_path) as cluster:
        owner = await owner_of(cluster, "handover")
        non_owner = (owner + 1) % 3
        async with cluster.client(non_owner) as client:
            produced = []
            for n in range(20):
                reply = await client.post("/produce", {"queue": "handover", "body": n})
                assert isinstance(reply, Reply)
                produced.append(reply.json["id"])
            reply = await client.get("/consume?queue=handover&max=5")
            assert isinstance(reply, Reply)
            leased = reply.json["messages"]
            assert await cluster.nodes[owner].terminate() == 0
            ready_ids = await lease_ready_ids(cluster, "handover", via=non_owner)
            # The new owner keeps the leases, and accepts their receipts.
            assert ready_ids == set(produced[5:])
            for message in leased:
                body = {"message_id": message["id"], "receipt": message["receipt"]}
                ack = await client.post("/ack", body)
                assert isinstance(ack, Reply)
                assert ack.status == 200
