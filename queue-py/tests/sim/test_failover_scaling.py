"""The work of a failover at two sizes of the backlog, and the memory that it leaves."""

import asyncio
import gc
import weakref
from pathlib import Path

import pytest

from message_queue.core.operations import NewMessage, Produce, ShowQueue
from message_queue.core.placement.ring import partition_of
from message_queue.node.partition.reclaiming import DELAY_S
from message_queue.node.partition.takeover import Takeover
from queue_support.sim.scripted import ScriptedCluster, run_script
from testkit.sim.work import DATA_FACTOR, Work, check_scaling, count_work

pytestmark = [pytest.mark.sim, pytest.mark.full]
SMALL_COUNT = 1000
BATCH_SIZE = 1000
MAX_CALLS_PER_ENTRY = 16
HOUR_MS = 3_600_000


def not_plain(number: int) -> NewMessage:
    fields = ({"group_id": str(number % 999)}, {"delay_ms": HOUR_MS}, {"ttl_ms": HOUR_MS})
    return NewMessage(b"0", **fields[number % 3])


def measure_failover(root: Path, messages: list[NewMessage], *, is_planned: bool) -> Work:
    """Count the work from the end of the owner until its successor has stored a message."""
    results: list[Work] = []

    async def script(cluster: ScriptedCluster) -> None:
        for start in range(0, len(messages), BATCH_SIZE):
            await cluster.call(Produce("q", tuple(messages[start : start + BATCH_SIZE])))
        await cluster.sleep(1)
        owner = cluster.roles("q")[0]
        with count_work() as work:
            if is_planned:
                await owner.stop()
            else:
                owner.kill()
            await cluster.produce("q", 0)
        stats = await cluster.call(ShowQueue("q"))
        assert stats["ready"] + stats["delayed"] == len(messages) + 1
        results.append(work)

    root.mkdir()
    run_script(root, script)
    return results[0]


def test_failover_does_no_work_for_each_plain_message(tmp_path: Path) -> None:
    counts = (SMALL_COUNT, DATA_FACTOR * SMALL_COUNT)
    small, large = (
        measure_failover(tmp_path / str(count), [NewMessage(b"0")] * count, is_planned=False)
        for count in counts
    )
    assert large.calls - small.calls < counts[1] - counts[0]


@pytest.mark.parametrize("is_planned", [False, True], ids=["kill", "handover"])
def test_failover_is_linear_in_groups_delays_and_ttls(tmp_path: Path, is_planned: bool) -> None:
    counts = (SMALL_COUNT, DATA_FACTOR * SMALL_COUNT)
    small, large = (
        measure_failover(
            tmp_path / str(count), list(map(not_plain, range(count))), is_planned=is_planned
        )
        for count in counts
    )
    check_scaling(small, large)
    # Elections take a fixed amount of work, which would hide much of the growth from that check.
    assert large.calls - small.calls < MAX_CALLS_PER_ENTRY * (counts[1] - counts[0])


def test_requested_partition_is_restored_before_smaller_idle_ones(tmp_path, monkeypatch) -> None:
    describe_chunk = Takeover.describe_chunk

    async def describe_slowly(takeover, chunk):
        await asyncio.sleep(0.05)
        return await describe_chunk(takeover, chunk)

    async def script(cluster: ScriptedCluster) -> None:
        owner = cluster.roles("q")[0]
        replicas_of, requested = owner.node.replicator.nodes, partition_of("q")
        idle = next(
            name
            for name in map(str, range(1000))
            if partition_of(name) != requested
            and replicas_of(partition_of(name)) == replicas_of(requested)
        )
        for queue in [idle] * 10 + ["q"] * 20:
            await cluster.call(Produce(queue, (NewMessage(b"0"),) * BATCH_SIZE))
        await cluster.sleep(1)
        monkeypatch.setattr(Takeover, "describe_chunk", describe_slowly)
        await owner.stop()
        await cluster.produce("q", 0)
        successor = cluster.roles("q")[0].node
        assert partition_of(idle) not in successor.leaders
        await cluster.until(lambda: partition_of(idle) in successor.leaders)

    run_script(tmp_path, script)


def test_former_owner_frees_its_delivery_state(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for _ in range(5):
            await cluster.call(Produce("q", tuple(map(not_plain, range(BATCH_SIZE)))))
        owner = cluster.roles("q")[0]
        await owner.stop()
        partition = (await cluster.call(ShowQueue("q")))["partition"]
        successor = cluster.roles("q")[0].node
        state = weakref.ref(successor.leaders[partition].machine)
        owner.start()
        await cluster.until(lambda: partition not in successor.leaders)
        await cluster.sleep(DELAY_S + 1)
        assert state() is None

    gc.disable()  # A real node almost never starts a full collection by itself.
    try:
        run_script(tmp_path, script)
    finally:
        gc.enable()
