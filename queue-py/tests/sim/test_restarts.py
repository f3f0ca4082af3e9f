"""Simulations of what clients see while the nodes restart one after another."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from message_queue.core.ids import parse_id
from message_queue.core.operations import ConfigureTopic, Nack
from message_queue.node.service import NodeService
from queue_support.sim.full_node import Machine
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]
NAMES = sorted(f"name-{number}" for number in range(40))


async def restart(cluster: ScriptedCluster, machine: Machine, is_planned: bool = True) -> None:
    if is_planned:
        await machine.stop()
    else:
        machine.kill()
    await cluster.sleep(1.5)
    await cluster.start_all()


def test_delay_of_a_nack_survives_a_rolling_restart(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.produce("jobs", "plain", "expired lease")
        await cluster.produce("jobs", "head", "behind", group_id="g")
        messages = await cluster.consume("jobs", 1)
        messages += await cluster.consume("jobs", 1, visibility_ms=100)
        messages += await cluster.consume("jobs", 1)
        await cluster.sleep(1)
        due_s = cluster.loop.time() + 40
        for message in messages:
            await cluster.call(Nack(*parse_id(message["id"]), message["receipt"], 40_000))
        for machine in cluster.roles("jobs"):
            await restart(cluster, machine)
            assert await cluster.consume("jobs") == []
        cluster.roles("jobs")[0].kill()  # Its followers have restarted since the nacks.
        await cluster.sleep(due_s - 0.5 - cluster.loop.time())
        assert await cluster.consume("jobs") == []
        await cluster.sleep(1.5)
        messages = await cluster.consume("jobs")
        assert bodies(messages) == ["plain", "expired lease", "head"]
        assert [message["attempt"] for message in messages] == [2, 2, 2]

    run_script(tmp_path, script)


@pytest.mark.parametrize(
    "step",
    [
        "node.node.QueueNode._check_leaders",
        "storage.disk_space.DiskSpace.check",
        "storage.compaction.Compactor._is_compaction_due",
    ],
)
def test_node_halts_if_a_periodic_task_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        reasons: list[str] = []
        monkeypatch.setattr(cluster, "on_halted", lambda _, reason: reasons.append(reason))
        monkeypatch.setattr(f"message_queue.{step}", Mock(side_effect=RuntimeError("a bug")))
        await cluster.until(lambda: reasons)
        assert "a bug" in reasons[0]

    run_script(tmp_path, script, nodes=1)


async def create_names(cluster: ScriptedCluster) -> None:
    for name in NAMES:
        await cluster.configure(name)
        await cluster.call(ConfigureTopic(name))


async def list_names(cluster: ScriptedCluster, via: Machine) -> list[tuple[list[str], bool]]:
    queues, topics = await asyncio.gather(
        cluster.spawn(lambda node: NodeService(node).queues(), via),
        cluster.spawn(lambda node: NodeService(node).topics(), via),
    )
    return [
        ([row["queue"] for row in queues["queues"]], queues["complete"]),
        ([row["topic"] for row in topics["topics"]], topics["complete"]),
    ]


@pytest.mark.parametrize("is_planned", [True, False])
def test_lists_are_complete_during_a_restart(tmp_path: Path, is_planned: bool) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await create_names(cluster)
        observer, machine, _ = cluster.machines
        restarting = asyncio.ensure_future(restart(cluster, machine, is_planned))
        while not restarting.done():
            assert await list_names(cluster, observer) == [(NAMES, True)] * 2
            await cluster.sleep(0.01)
        await restarting

    run_script(tmp_path, script)


def test_lists_cross_a_silent_link_and_report_a_lost_quorum(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await create_names(cluster)
        observer, second, third = cluster.machines
        cluster.stall(observer, second)
        cluster.stall(second, observer)
        assert await list_names(cluster, observer) == [(NAMES, True)] * 2
        second.kill()
        third.kill()
        assert [is_complete for _, is_complete in await list_names(cluster, observer)] == [
            False
        ] * 2

    run_script(tmp_path, script)
