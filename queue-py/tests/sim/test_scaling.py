"""Simulations of routine events on a cluster that has data and traffic."""

import asyncio
from pathlib import Path

import pytest

from message_queue.core.messages import Append
from message_queue.core.replication.election import Fetch
from message_queue.node.node import QueueNode
from message_queue.node.pacing import peer_reads
from queue_support.sim.servers import ServerCluster, simulate
from testkit.sim.work import DATA_FACTOR, Work, check_scaling, count_work

pytestmark = [pytest.mark.sim, pytest.mark.full]

QUEUES = [f"q{number}" for number in range(8)]
EVENTS = ["restart", "new disk", "new member"]


async def start_event(cluster: ServerCluster, event: str) -> None:
    """Start the stopped third node, and wait until no node lacks anything."""
    returning, members = cluster.servers[2], 3 + (event == "new member")
    if event == "new disk":
        returning.erase()
    returning.node = None
    returning.start()
    if event == "new member":
        cluster.servers[3].start()
    await cluster.until(
        lambda: (
            cluster.is_balanced()
            and not any(machine.node.replicator.find_lagging() for machine in cluster.running)
            and all(machine.node.leaders for machine in cluster.servers[:members])
        )
    )


async def miss_writes(cluster: ServerCluster, messages: int) -> None:
    """Stop the third node, and then produce and consume some messages in each queue."""
    cluster.servers[2].kill()
    async with cluster.client() as client:

        async def produce_singly(queue: str) -> None:
            for number in range(messages):  # Each leaves a dedupe mark between two gaps.
                await client.produce(queue, number)
            ids = [message["id"] for message in await cluster.consume_all(queue)]
            await cluster.call("POST", "/ack", {"message_ids": ids})

        await asyncio.gather(*map(produce_singly, QUEUES))


def count_event(root: Path, event: str, messages: int) -> Work:
    async def script(cluster: ServerCluster) -> Work:
        await miss_writes(cluster, messages)
        with count_work() as work:
            await start_event(cluster, event)
        return work

    return simulate(1, root, script)


@pytest.mark.parametrize("event", EVENTS)
def test_work_is_linear_in_the_missed_writes(tmp_path: Path, event: str) -> None:
    small = count_event(tmp_path / "small", event, 40)
    large = count_event(tmp_path / "large", event, 40 * DATA_FACTOR)
    check_scaling(small, large)


def test_node_stores_one_limited_page_in_each_loop_iteration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_copies, this_iteration, totals = Fetch.on_copies, [], []
    on_batch, unread = QueueNode.on_batch, []

    def receive_as_if_busy(*frame) -> None:
        if not unread:
            asyncio.get_running_loop().call_later(0.02, read_all)
        unread.append(frame)

    def read_all() -> None:
        while unread:
            on_batch(*unread.pop(0))

    def count_puts(fetch, sender, page) -> None:
        asyncio.get_running_loop().call_soon(this_iteration.clear)
        this_iteration.extend(page.copies)
        totals.append(len(this_iteration))
        on_copies(fetch, sender, page)

    async def script(cluster: ServerCluster) -> None:
        await miss_writes(cluster, 150)
        monkeypatch.setattr(QueueNode, "on_batch", receive_as_if_busy)
        monkeypatch.setattr(Fetch, "on_copies", count_puts)
        await start_event(cluster, "new member")

    monkeypatch.setattr(peer_reads, "MAX_PAGE_PUTS", peer_reads.READ_BATCH_SIZE)
    simulate(1, tmp_path, script)
    assert max(totals) == peer_reads.READ_BATCH_SIZE


def test_returning_node_receives_no_replay_of_the_missed_appends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_batch, appends = QueueNode.on_batch, []

    def count_appends(node, position, incarnation, batch) -> None:
        appends.extend(message for message in batch if type(message) is Append)
        on_batch(node, position, incarnation, batch)

    async def script(cluster: ServerCluster) -> None:
        await miss_writes(cluster, 100)
        await asyncio.sleep(1)  # A follower counts as absent after an election timeout.
        monkeypatch.setattr(QueueNode, "on_batch", count_appends)
        await start_event(cluster, "restart")

    simulate(1, tmp_path, script)
    assert len(appends) < 100


def test_slow_reads_for_a_returning_node_do_not_pile_up(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        await miss_writes(cluster, 60)
        logs = [machine.node.store.log for machine in cluster.running]
        reads_before = sum(log.finished_reads for log in logs)
        healthy = cluster.running
        for machine in healthy:
            machine.are_reads_hung = True
        event = asyncio.create_task(start_event(cluster, "restart"))
        await cluster.until(lambda: any(log.pending_reads for log in logs))
        await asyncio.sleep(0.9)  # The seals and the requests are repeated meanwhile.
        assert max(log.pending_reads for log in logs) == 1
        for machine in healthy:
            machine.are_reads_hung = False
        await event
        # Each queue's marks take one read, or two if they span two segments. Some are repeated.
        assert sum(log.finished_reads for log in logs) - reads_before <= 4 * len(QUEUES)

    simulate(1, tmp_path, script)


def test_node_catches_up_although_messages_are_acked_before_it_can_fetch(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.servers[2].kill()
        async with cluster.client() as client:

            async def produce() -> None:
                while True:
                    await client.produce("busy", 1)

            async def consume() -> None:
                async for message in client.consume("busy"):
                    await message.ack()

            tasks = [asyncio.create_task(work()) for work in (produce, produce, consume, consume)]
            await asyncio.sleep(1.2)
            cluster.loop.net.delay_ms_by_port[cluster.servers[2].port] = (10, 20)
            started_s = cluster.loop.time()
            await start_event(cluster, "new disk")
            assert cluster.loop.time() - started_s < 5
            for task in tasks:
                assert task.cancel()

    simulate(1, tmp_path, script)
