"""Simulations of a node that is started on an older copy of its data directory."""

import asyncio
import shutil
from pathlib import Path

import pytest

from message_queue.core.operations import Consume
from message_queue.storage.integrity import anchors
from message_queue.vendor.nodekit.lifecycle.record import RECORD_FILE, SIGHTINGS_FILE
from queue_support.sim.full_node import Machine
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script
from queue_support.sim.servers import ServerCluster, simulate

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


def test_running_peer_detects_a_restored_snapshot_without_a_cluster_id(tmp_path: Path) -> None:
    """Data from before 0.5.0 has no cluster ID until all members have been running together."""

    async def script(cluster: ServerCluster) -> None:
        a, b, c = machines = cluster.running
        for machine in machines:
            machine.kill()
            for name in (RECORD_FILE, SIGHTINGS_FILE):
                (machine.directory / name).unlink(missing_ok=True)
        a.start()
        b.start()
        await cluster.call("POST", "/produce", {"queue": "jobs", "body": "before"})
        snapshot = shutil.copytree(b.directory, tmp_path / "snapshot")
        await cluster.call("POST", "/produce", {"queue": "jobs", "body": "after"})
        await asyncio.sleep(2)  # The nodes exchange reports once per second.
        assert (await cluster.call("GET", "/status", via=a))["directory"]["cluster_id"] is None
        b.erase()
        shutil.copytree(snapshot, b.directory)
        anchors.mark_original(b.directory)  # A snapshot keeps the identity of every file.
        b.start()
        await asyncio.sleep(2)
        assert "outdated" in (await cluster.request(b, "GET", "/readyz"))[1]["reason"]
        a.kill()
        c.start()
        await asyncio.sleep(3)
        assert (await cluster.request(c, "GET", "/consume?queue=jobs"))[0] == 503
        await cluster.start(a)
        assert [each["body"] for each in await cluster.consume_all("jobs")] == ["before", "after"]

    simulate(1, tmp_path, script)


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
