"""Simulations of a node that is started on an older copy of its data directory.

These nodes exchange no reports about their directories, as in a cluster with release 0.4.0.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from message_queue.core.operations import Consume
from message_queue.storage import anchors
from queue_support.sim.full_node import Machine
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]


def save_copy(machine: Machine) -> None:
    shutil.copytree(machine.directory, f"{machine.directory}.copy")


def roll_back(machine: Machine) -> None:
    machine.erase()
    shutil.copytree(f"{machine.directory}.copy", machine.directory)


def roll_back_log(machine: Machine) -> None:
    machine.kill()
    shutil.rmtree(machine.directory / "log")
    shutil.copytree(f"{machine.directory}.copy/log", machine.directory / "log")


@pytest.mark.parametrize("restore", [roll_back, roll_back_log])
def test_copied_directory_does_not_vote(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, restore
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        a, b, c = cluster.machines
        await cluster.produce("jobs", "before")
        await c.stop()
        save_copy(b)
        await cluster.produce("jobs", "after")
        a.kill()
        restore(b)
        for _ in range(2):  # The node must stay suspicious after another restart.
            b.kill()
            b.start()
            c.start()
            await cluster.sleep(5)
            assert (await cluster.request(Consume("jobs"))).status == 503
        await cluster.start_all()
        assert bodies(await cluster.consume("jobs")) == ["before", "after"]

    run_script(tmp_path, script)
    assert caplog.text.count("is a copy") == 1


def test_running_peer_detects_a_restored_snapshot(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        a, b, c = cluster.machines
        save_copy(b)
        for node in (a, b):
            cluster.cut(node, c)
            cluster.cut(c, node)
        await cluster.produce("jobs", "confirmed by a and b")
        await cluster.sleep(0.5)
        roll_back(b)
        anchors.mark_original(b.directory)  # A snapshot keeps the identity of every file.
        b.start()
        await cluster.until(lambda: b.node and "rolled_back" in b.node.metrics.core_events)
        a.kill()
        cluster.heal()
        await cluster.sleep(3)
        await cluster.start_all()
        assert bodies(await cluster.consume("jobs")) == ["confirmed by a and b"]

    run_script(tmp_path, script)


def test_restarts_are_not_mistaken_for_a_rollback(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        a, b, _ = cluster.machines
        for restarted in ([a], [a, b], cluster.machines):
            await cluster.produce("jobs", 1)
            await cluster.sleep(2)
            for machine in restarted:
                machine.kill(power=True)
            await cluster.start_all()

    run_script(tmp_path, script)
    assert "rolled_back" not in caplog.text


def test_restarted_and_renamed_directories_are_trusted(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        a, b, c = cluster.machines
        await cluster.produce("jobs", 1)
        c.kill()
        for machine in (a, b):
            await cluster.sleep(2)
            machine.kill(power=True)
            machine.directory = machine.directory.rename(f"{machine.directory}.renamed")
            machine.start()
        await cluster.sleep(2)
        assert bodies(await cluster.consume("jobs")) == [1]

    run_script(tmp_path, script)
