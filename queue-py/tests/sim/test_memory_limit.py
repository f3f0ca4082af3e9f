"""Simulations of a node whose memory for messages is full."""

import json
from pathlib import Path
from typing import Any

import pytest

from message_queue.core.operations import (
    NewMessage,
    Produce,
    Publication,
    Publish,
    Purge,
    Redrive,
    ShowTopic,
    Subscribe,
)
from message_queue.node.partition.memory_budget import CEILING_FACTOR, SETTING_BYTES, MemoryBudget
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]
LIMIT_BYTES = 500_000
KINDS: list[dict[str, Any]] = [{}, {"group_id": "g"}, {"delay_ms": 1}, {"ttl_ms": 3_600_000}]


def limit_memory(cluster: ScriptedCluster) -> MemoryBudget:
    memory = cluster.machines[0].node.memory
    memory.limit = LIMIT_BYTES
    return memory


def warnings(cluster: ScriptedCluster) -> str:
    return "".join(cluster.machines[0].node.memory.warnings())


async def fill(cluster: ScriptedCluster, op: Produce | Publish) -> int:
    """Repeat an operation until the memory limit rejects it. Return how often it succeeded."""
    for count in range(200):
        if (response := await cluster.request(op)).status != 201:
            assert json.loads(response.body)["error"] == "Node's memory is full of messages"
            return count
        await cluster.sleep(0.3)  # The node measures its memory on a tick.
    raise AssertionError("the memory did not fill up")


@pytest.mark.parametrize("fields", KINDS, ids=str)
def test_only_the_large_queue_is_rejected(tmp_path: Path, fields: dict[str, Any]) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        limit_memory(cluster)
        await cluster.configure("small", max_deliveries=1)
        for queue in ("large", "copies"):
            await cluster.call(Subscribe("topic", queue))
        assert not warnings(cluster)
        await fill(cluster, Produce("large", (NewMessage(b"0", **fields),) * 100))
        assert "Messages use" in warnings(cluster)

        for number, kind in enumerate(KINDS):
            await cluster.produce("small", number, **kind)
        await cluster.sleep(0.2)
        assert bodies(await cluster.consume("small", visibility_ms=1)) == [0, 1, 2, 3]
        await cluster.sleep(1)
        assert (await cluster.call(Redrive("small.dead", "small", None)))["messages"] == 4

        await cluster.call(Publish("topic", (Publication(NewMessage(b"7")),)))
        assert bodies(await cluster.consume("copies")) == [7]
        subscriptions = (await cluster.call(ShowTopic("topic")))["subscriptions"]
        assert [each["pending"] for each in subscriptions] == [0, 1]
        await cluster.call(Purge("large"))
        await cluster.sleep(1)
        assert not warnings(cluster)
        await cluster.produce("large", 0, **fields)

    run_script(tmp_path, script, nodes=1)


def test_topic_with_a_stalled_subscriber_is_rejected_and_not_named(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        limit_memory(cluster)
        await cluster.configure("full", max_length=1)
        await cluster.call(Subscribe("payroll", "full"))
        await fill(cluster, Publish("payroll", (Publication(NewMessage(b"0")),) * 500))
        assert "Messages use" in warnings(cluster)
        assert "payroll" not in warnings(cluster)  # /readyz needs no token.
        await cluster.produce("other", 0)

    run_script(tmp_path, script, nodes=1)


def test_dedupe_ids_count_toward_their_queue_until_they_are_removed(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        memory = limit_memory(cluster)
        while memory.used <= LIMIT_BYTES:
            ids = [str(cluster.rng.random()) for _ in range(1000)]
            messages = tuple(NewMessage(b"0", ttl_ms=1, dedupe_id=each) for each in ids)
            await cluster.call(Produce("busy", messages))
            await cluster.sleep(1)
        assert await fill(cluster, Produce("busy", (NewMessage(b"0"),))) == 0
        await cluster.produce("other", 0)
        await cluster.call(Purge("busy"))
        leaders = cluster.machines[0].node.leaders.values()
        assert not any(leader.machine.dedupe_window.bytes_by_queue for leader in leaders)

    run_script(tmp_path, script, nodes=1)


def test_many_growing_queues_stay_below_the_ceiling(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        memory, batch = limit_memory(cluster), (NewMessage(b"0", group_id="g"),) * 10
        counts = [await fill(cluster, Produce(f"q{n}", batch)) for n in range(40)]
        assert counts == sorted(counts, reverse=True)
        assert counts[10] > counts[-1] == 0
        assert memory.used < CEILING_FACTOR * LIMIT_BYTES + 15_000  # One batch can overshoot.

    run_script(tmp_path, script, nodes=1)


def test_deleted_queues_cause_a_warning_but_no_rejection(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        memory = limit_memory(cluster)
        memory.limit = 100 * SETTING_BYTES
        for number in range(200):
            await cluster.call(Purge(f"reply{number}", delete=True))
        await cluster.sleep(1)
        assert memory.used > CEILING_FACTOR * memory.limit
        assert "restart the nodes" in warnings(cluster)
        assert await fill(cluster, Produce("jobs", (NewMessage(b"0", group_id="g"),) * 10)) > 1
        assert "Messages use" in warnings(cluster)
        assert "jobs" not in warnings(cluster)

    run_script(tmp_path, script, nodes=1)


def test_deleted_queues_count_on_every_replica_until_a_restart(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        def usage() -> list[int]:
            return [machine.node.memory.used for machine in cluster.machines]

        before = usage()
        for number in range(100):
            await cluster.configure(f"reply{number}")
            await cluster.call(Purge(f"reply{number}", delete=True))
        await cluster.sleep(1)
        assert usage() == [used + 100 * SETTING_BYTES for used in before]
        for machine in cluster.machines:
            machine.kill()
            await cluster.sleep(5)
            await cluster.start_all()
        assert usage() == before

    run_script(tmp_path, script)
