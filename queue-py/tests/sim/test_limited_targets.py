"""Simulations of moves into queues that have little room or that the caller may not use."""

from pathlib import Path

import pytest

from message_queue.core.operations import (
    NewMessage,
    Publication,
    Publish,
    Redrive,
    Subscribe,
)
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]


async def drain(cluster: ScriptedCluster, queue: str, max_length: int) -> list[object]:
    """Consume and ack until a queue stays empty, and check that it never exceeds its limit."""
    received: list[object] = []
    while messages := await cluster.consume(queue, wait_ms=6000, whole_groups=True):
        assert len(messages) <= max_length
        received += bodies(messages)
        for message in messages:
            await cluster.ack(message["id"], message["receipt"])
    return received


@pytest.mark.parametrize("max_length", [1, 7])
def test_dead_letters_enter_a_small_queue_in_order(tmp_path: Path, max_length: int) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1, visibility_ms=100)
        await cluster.configure("jobs.dead", max_length=max_length)
        await cluster.produce("jobs", *range(20))
        await cluster.consume("jobs")
        await cluster.sleep(1)
        cluster.roles("jobs")[0].kill()  # The next leader resumes a move that is partly done.
        assert await drain(cluster, "jobs.dead", max_length) == list(range(20))
        assert await cluster.consume("jobs") == []

    run_script(tmp_path, script)


@pytest.mark.parametrize("group", [None, "g"])
def test_redrive_into_a_small_queue_keeps_the_order(tmp_path: Path, group: str | None) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1)
        await cluster.produce("jobs", *range(20), group_id=group)
        await cluster.consume("jobs", visibility_ms=100, whole_groups=True)
        await cluster.sleep(1)
        await cluster.configure("jobs", max_length=3)
        assert (await cluster.call(Redrive("jobs.dead")))["messages"] == 3
        assert await drain(cluster, "jobs", 3) == list(range(20))
        assert await cluster.consume("jobs.dead") == []

    run_script(tmp_path, script)


def test_redrive_skips_sources_that_the_caller_may_not_use(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for queue in ("shop-a", "bank"):
            await cluster.configure(queue, max_deliveries=1, dead_letter="shop-dead")
            await cluster.produce(queue, queue)
            await cluster.consume(queue, visibility_ms=100)
        await cluster.sleep(1)
        assert (await cluster.call(Redrive("shop-dead", queues=("shop-*",))))["messages"] == 1
        assert bodies(await cluster.consume("shop-dead")) == ["bank"]

    run_script(tmp_path, script)


def test_moved_message_keeps_its_topic(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1, visibility_ms=100)
        await cluster.call(Subscribe("orders", "jobs"))
        await cluster.call(Publish("orders", (Publication(NewMessage(b"1")),)))
        await cluster.consume("jobs")
        [letter] = await cluster.consume("jobs.dead", wait_ms=1000, visibility_ms=100)
        assert (letter["topic"], letter["source"]) == ("orders", "jobs")
        await cluster.sleep(0.5)
        await cluster.call(Redrive("jobs.dead"))
        [message] = await cluster.consume("jobs")
        assert (message["topic"], "source" in message) == ("orders", False)

    run_script(tmp_path, script)
