"""Hung, slow and full disks under unmodified servers, with exact limits on virtual time."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from itertools import count
from pathlib import Path

import pytest

from message_queue.core.delivery import machine as delivery_machine
from queue_support.sim.servers import Server, ServerCluster, simulate
from testkit.damage import sample_matrix

pytestmark = [pytest.mark.sim, pytest.mark.full]

MAX_PAUSE_S = 3.0
CAPACITY_BYTES = 2 << 20
LARGE_BODY = "x" * 20_000


@asynccontextmanager
async def traffic(cluster: ServerCluster, max_pause_s: float) -> AsyncIterator[None]:
    """Produce, receive and ack with the shipped client, and limit the time of each round."""
    is_ending = False

    async def work() -> None:
        async with cluster.client() as client, aclosing(client.consume("jobs")) as messages:
            for number in count():
                async with asyncio.timeout(max_pause_s):
                    await client.produce("jobs", number, headers={"padding": "x" * 500})
                    while (message := await anext(messages)).body != number:
                        await message.ack()
                    await message.ack()
                if is_ending:
                    return
                await asyncio.sleep(0.1)

    async with asyncio.TaskGroup() as group:
        group.create_task(work())
        await asyncio.sleep(0.5)
        yield
        is_ending = True


def count_elections(cluster: ServerCluster) -> int:
    return sum(m.node.metrics.core_events["owner_elected"] for m in cluster.running if m.node)


def set_fault(machine: Server, fault: str, *, is_active: bool) -> None:
    assert machine.node is not None
    if fault.endswith("on the thread") and is_active:
        machine.node.store.log.prefer_thread()
    if fault.startswith("hung"):
        machine.is_disk_hung = is_active
    elif fault.startswith("slow"):
        machine.sync_s = 5.0 if is_active else 0.0002
    elif is_active:
        machine.capacity_bytes = 64 << 20
        machine.fill_disk()
    else:
        machine.free_disk()


OWNER_CASES = [("hung on the thread", 0), ("full", 0)]
OTHER_CASES = [
    (fault, role)
    for fault in ("hung on the thread", "hung", "slow on the thread", "slow", "full")
    for role in range(3)
    if (fault, role) not in OWNER_CASES
]


@pytest.mark.parametrize(("fault", "role"), OWNER_CASES + sample_matrix(OTHER_CASES, 1))
def test_other_nodes_take_over_until_the_disk_recovers(
    tmp_path: Path, fault: str, role: int
) -> None:
    async def script(cluster: ServerCluster) -> None:
        victim = cluster.roles("jobs")[role]
        problem = "Disk full" if fault == "full" else "Disk stalled"
        cluster.expected_errors.append(problem)
        async with traffic(cluster, MAX_PAUSE_S):
            set_fault(victim, fault, is_active=True)
            await asyncio.sleep(MAX_PAUSE_S)
            elections = count_elections(cluster)
            await asyncio.sleep(9)
            assert count_elections(cluster) == elections, "the owners must not flap"
            if fault != "hung":  # A sync that hangs on the event loop freezes the whole node.
                assert victim.node is not None
                assert not victim.node.leaders
                assert problem in await cluster.warnings(victim)
                assert (await cluster.call("GET", "/metrics", via=victim))["disk_impaired"] == 1
                assert len(cluster.errors) == 1
            set_fault(victim, fault, is_active=False)
            await cluster.until(lambda: victim.process and not victim.process.paused)
            await asyncio.sleep(0.5)
            assert await cluster.until(cluster.is_balanced) < 13
        assert await cluster.warnings(victim) == ""

    simulate(role, tmp_path, script)


@pytest.mark.parametrize("limit", [1, 10])
def test_owner_with_hung_reads_hands_over_its_consumers(tmp_path: Path, limit: int) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append("Disk stalled")
        await cluster.call("POST", "/produce", {"queue": "jobs", "body": "on disk"})
        owner = cluster.roles("jobs")[0]
        owner.kill()  # After a restart, the body is no longer in memory.
        await cluster.start(owner)
        owner.are_reads_hung = True
        path = f"/consume?queue=jobs&max={limit}&wait_ms=5000"
        status, reply = await cluster.request(owner, "GET", path, timeout_s=MAX_PAUSE_S)
        assert status == 200
        assert [(m["body"], m["attempt"]) for m in reply["messages"]] == [("on disk", 1)]
        await asyncio.sleep(7)
        assert "Disk stalled" in await cluster.warnings(owner)
        owner.are_reads_hung = False
        await cluster.until(cluster.is_balanced)

    simulate(1, tmp_path, script)


@pytest.mark.parametrize("sync_s", [1.2, *sample_matrix([0.05, 0.3, 0.6, 1.0, 3.0], 0)])
def test_uniformly_slow_disks_cause_no_failover(tmp_path: Path, sync_s: float) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append("Disk stalled")
        elections = count_elections(cluster)
        for machine in cluster.running:
            assert machine.node is not None
            machine.node.store.log.prefer_thread()
            machine.sync_s = sync_s
        end_s = cluster.loop.time() + 10
        while cluster.loop.time() < end_s:
            await cluster.request(cluster.servers[0], "POST", "/produce", {"queue": "q", "body": 1})
        assert count_elections(cluster) == elections

    simulate(1, tmp_path, script)


async def fill(cluster: ServerCluster) -> list[str]:
    """Produce until the disks are full. Return the IDs of small messages in between."""
    small_ids = []
    while True:
        for queue, body in (("small", 1), *[("large", LARGE_BODY)] * 2):
            message = {"queue": queue, "body": body}
            status, reply = await cluster.request(cluster.servers[0], "POST", "/produce", message)
            if status == 507:
                return small_ids
            assert status in (201, 429), reply
            if (queue, status) == ("small", 201):
                small_ids.append(reply["id"])


@pytest.mark.parametrize("scales", [(1, 1, 1), (1, 1.5, 2)], ids=["equal", "unequal"])
def test_purge_frees_disks_that_the_queue_has_filled(
    tmp_path: Path, scales: tuple[float, ...]
) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append("Disk full")
        machines = cluster.running
        for machine, scale in zip(machines, scales, strict=True):
            machine.capacity_bytes = int(scale * CAPACITY_BYTES)
        small_ids = await fill(cluster)
        assert 2 * len(small_ids) * len(LARGE_BODY) > 0.7 * scales[1] * CAPACITY_BYTES
        await asyncio.sleep(3)
        await cluster.call("DELETE", "/queues/large/messages")
        seconds = await cluster.until(
            lambda: not any(m.node and m.node.disk.problem for m in machines)
        )
        # A disk accepts messages again in the middle of the compaction.
        seconds += await cluster.until(
            lambda: all(m.free_bytes() > CAPACITY_BYTES // 2 + len(LARGE_BODY) for m in machines)
        )
        assert seconds < 6
        await cluster.call("POST", "/produce", {"queue": "large", "body": LARGE_BODY})
        assert all(machine.free_bytes() > CAPACITY_BYTES // 2 for machine in machines)
        await cluster.until(cluster.is_balanced)
        machines[-1].kill()
        assert [message["id"] for message in await cluster.consume_all("small")] == small_ids

    simulate(1, tmp_path, script)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_purge_frees_disks_that_pending_copies_have_filled(
    tmp_path: Path, is_deleted: bool
) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append("Disk full")
        machines = cluster.running
        for machine in machines:
            machine.capacity_bytes = CAPACITY_BYTES
        await cluster.call("PUT", "/queues/capped", {"max_length": 1})
        await cluster.call("PUT", "/topics/news/subscriptions/capped", {})
        message = {"topic": "news", "body": LARGE_BODY}
        while (await cluster.request(machines[0], "POST", "/publish", message))[0] != 507:
            pass
        await asyncio.sleep(3)
        if is_deleted:  # This also removes the queue's limit and its position in the topic.
            await cluster.call("DELETE", "/queues/capped")
            await asyncio.sleep(2)
        await cluster.call("DELETE", "/queues/capped/messages")
        await cluster.until(lambda: all(m.free_bytes() > CAPACITY_BYTES // 2 for m in machines))
        await cluster.call("POST", "/publish", {"topic": "news", "body": "new"})
        assert [message["body"] for message in await cluster.consume_all("capped")] == ["new"]

    simulate(1, tmp_path, script)


def test_full_follower_frees_the_acked_messages_that_it_has_missed(tmp_path: Path) -> None:
    """The backlog would fit on the follower's disk, but not next to the old one."""

    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append("Disk full")
        follower = cluster.roles("large")[2]
        follower.capacity_bytes = CAPACITY_BYTES
        message = {"queue": "large", "body": LARGE_BODY}
        ids = [(await cluster.call("POST", "/produce", message))["id"] for _ in range(120)]
        assert "Disk full" in await cluster.warnings(follower)
        await cluster.call("POST", "/ack", {"message_ids": ids[:80]})
        await cluster.until(lambda: follower.node and not follower.node.disk.problem)
        await cluster.until(cluster.is_balanced)
        assert (await cluster.call("GET", "/status", via=follower))["storage"][
            "stored_records"
        ] == 40

    simulate(1, tmp_path, script)


def test_purge_reports_its_result_although_the_preferred_owner_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery_machine, "SLICE_SIZE", 1)

    async def script(cluster: ServerCluster) -> None:
        preferred, *others = cluster.roles("jobs")
        preferred.kill()
        messages = [{"body": number, "group_id": str(number)} for number in range(40)]
        await cluster.call("POST", "/produce", {"queue": "jobs", "messages": messages})
        for machine in others:
            assert machine.node is not None
            machine.node.store.log.prefer_thread()
            machine.write_delay_s = 0.1
        preferred.start()
        await asyncio.sleep(0.5)
        started_s = cluster.loop.time()
        status, reply = await cluster.request(
            preferred, "DELETE", "/queues/jobs/messages", timeout_s=60
        )
        assert (status, reply.get("messages")) == (200, 40)
        assert cluster.loop.time() - started_s > 3, "the purge must outlast the usual deadline"
        await cluster.until(cluster.is_balanced)

    simulate(1, tmp_path, script)


@pytest.mark.parametrize("is_filled_by_messages", [False, True])
def test_restarted_node_reports_its_full_disk(tmp_path: Path, is_filled_by_messages: bool) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append("Disk full")
        follower = cluster.roles("large")[2]
        follower.capacity_bytes = CAPACITY_BYTES
        for _ in range(120 if is_filled_by_messages else 10):
            await cluster.call("POST", "/produce", {"queue": "large", "body": LARGE_BODY})
        if not is_filled_by_messages:
            follower.fill_disk()
        await cluster.until(lambda: follower.node and follower.node.disk.problem)
        follower.kill()
        follower.node = None
        follower.start()
        await cluster.until(lambda: follower.node)
        for _ in range(10):
            assert re.match("Disk (almost )?full", await cluster.warnings(follower))
            await asyncio.sleep(0.3)

    simulate(1, tmp_path, script)
