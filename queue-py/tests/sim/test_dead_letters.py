"""Simulations of the reasons of dead letters, and of redriving or removing single ones."""

import asyncio
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from message_queue.core.ids import parse_id
from message_queue.core.operations import (
    Nack,
    Peek,
    PurgeMessage,
    Redrive,
    RedriveMessage,
    ShowQueue,
)
from message_queue.core.placement.ring import partition_of
from queue_support.sim.client_world import World, simulate
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]
NEIGHBOR = next(
    name for name in map(str, range(1000)) if partition_of(name) == partition_of("jobs.dead")
)
"""Another queue in the partition of the dead-letter queue."""


async def nack_all(cluster: ScriptedCluster, queue: str, reason: str) -> None:
    for message in await cluster.consume(queue):
        await cluster.call(Nack(*parse_id(message["id"]), message["receipt"], reason=reason))
    await cluster.sleep(0.5)


async def add_letters(cluster: ScriptedCluster, count: int, **fields: Any) -> list[str]:
    """Store dead letters of `jobs`, and return their IDs."""
    provenance = b'"source_id":"x","source":"jobs","reason":"max_deliveries"'
    return await cluster.produce("jobs.dead", *range(count), provenance=provenance, **fields)


async def restart(cluster: ScriptedCluster) -> None:
    cluster.power_cut()
    await cluster.start_all()


def test_dead_letter_has_the_last_reason(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=2)
        await cluster.produce("jobs", 1)
        await nack_all(cluster, "jobs", "first")
        await nack_all(cluster, "jobs", "last")
        await restart(cluster)
        assert (await cluster.call(Peek("jobs.dead")))["messages"][0]["nack_reason"] == "last"
        await cluster.call(Redrive("jobs.dead"))
        await nack_all(cluster, "jobs", "before the crash")
        [message] = await cluster.consume("jobs", visibility_ms=100)
        [letter] = await cluster.consume("jobs.dead", wait_ms=2000)
        assert "nack_reason" not in message
        assert letter["nack_reason"] == "before the crash"

    run_script(tmp_path, script)


def test_next_owner_finishes_a_move_with_its_reason(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1)
        await cluster.configure("jobs.dead", max_length=1)
        [blocker] = await cluster.produce("jobs.dead", "blocker")
        await cluster.produce("jobs", 1)
        await nack_all(cluster, "jobs", "why")
        cluster.roles("jobs")[0].kill()
        await cluster.call(PurgeMessage("jobs.dead", blocker))
        [letter] = await cluster.consume("jobs.dead", wait_ms=20_000)
        assert letter["nack_reason"] == "why"

    run_script(tmp_path, script)


@pytest.mark.parametrize("group", [None, "g"])
def test_single_letters_deep_in_a_backlog(tmp_path: Path, group: str | None) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs")
        for _ in range(1 if group else 12):
            ids = await add_letters(cluster, 1000, group_id=group)
        await restart(cluster)
        before = (await cluster.call(ShowQueue("jobs.dead")))["ready"]
        [head] = await cluster.consume("jobs.dead", 1)
        for operation, status in (
            (RedriveMessage("jobs.dead", message_id=head["id"]), 409),
            (PurgeMessage("jobs.dead", head["id"]), 409),
            (RedriveMessage("jobs.dead", "mails", message_id=ids[900]), 404),
            (RedriveMessage("jobs.dead", queues=("*.dead",), message_id=ids[900]), 404),
            (PurgeMessage(NEIGHBOR, ids[900]), 404),
            (PurgeMessage("jobs", ids[900]), 404),
            (RedriveMessage("jobs.dead", "jobs", message_id=ids[900]), 200),
            (RedriveMessage("jobs.dead", "jobs", message_id=ids[900]), 404),
            (PurgeMessage("jobs.dead", ids[800]), 200),
            (PurgeMessage("jobs.dead", ids[800]), 404),
        ):
            response = await cluster.request(operation, via=cluster.roles("jobs.dead")[1])
            assert response.status == status, operation
        await cluster.ack(head["id"], head["receipt"])
        assert bodies(await cluster.consume("jobs.dead", 1, visibility_ms=0)) == [1]
        await restart(cluster)
        assert bodies(await cluster.consume("jobs")) == [900]
        assert (await cluster.call(ShowQueue("jobs.dead")))["ready"] == before - 3

    run_script(tmp_path, script)


def test_limit_of_a_redrive_holds_across_a_failover(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_length=2)
        await add_letters(cluster, 10)
        assert (await cluster.call(Redrive("jobs.dead", limit=4)))["status"] == "redriving"
        cluster.roles("jobs.dead")[0].kill()
        await cluster.configure("jobs", max_length=None)
        await cluster.sleep(10)
        assert bodies(await cluster.consume("jobs")) == [0, 1, 2, 3]
        stats = await cluster.call(ShowQueue("jobs.dead"))
        assert stats["redrive"] == {"status": "redriven", "messages": 4}

    run_script(tmp_path, script)


@pytest.mark.parametrize(
    ("foreign", "status", "moved"), [(10_000, "redriven", 3), (11_000, "incomplete", 0)]
)
def test_redrive_behind_foreign_letters(
    tmp_path: Path, foreign: int, status: str, moved: int
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        provenance = b'"source_id":"x","source":"mails","reason":"max_deliveries"'
        for _ in range(foreign // 1000):
            await cluster.produce("jobs.dead", *range(1000), provenance=provenance)
        await add_letters(cluster, 3)
        result = await cluster.call(Redrive("jobs.dead", "jobs"))
        stats = await cluster.call(ShowQueue("jobs.dead"))
        assert (result["status"], result["messages"]) == (status, moved)
        assert stats["redrive"] == {"status": status, "messages": moved}
        # A redrive of all sources skips nothing.
        await cluster.call(Redrive("jobs.dead"))
        await cluster.sleep(10)
        assert bodies(await cluster.consume("jobs")) == [0, 1, 2]
        assert (await cluster.call(ShowQueue("jobs.dead")))["redrive"]["status"] == "redriven"

    run_script(tmp_path, script, nodes=1)


def test_reasons_of_the_client(tmp_path: Path) -> None:
    explicit = {"x" * 2_000_000: "x" * 200, 'a\ud800\0\n"é': 'a?\0\n"é', "": None}

    async def scenario(world: World) -> None:
        async def work() -> None:
            async for message in world.client().consume("jobs"):
                with suppress(KeyError, TimeoutError):
                    async with asyncio.timeout(1), message:
                        if message.body == 3:
                            raise KeyError("secret")
                        if message.body == 4:
                            await asyncio.sleep(2)
                        await message.nack(reason=list(explicit)[message.body])

        await world.request("PUT", "/queues/jobs", {"max_deliveries": 1})
        await world.produce("jobs", 5)
        world.program().run(work())
        await world.sleep(5)
        reasons = [letter.get("nack_reason") for letter in await world.consume_all("jobs.dead")]
        assert reasons[:3] == list(explicit.values())
        for reason, name in zip(reasons[3:], ("KeyError", "CancelledError"), strict=True):
            assert re.fullmatch(rf"{name} at sim/test_dead_letters.py:\d+", reason)

    simulate(1, tmp_path, scenario)
