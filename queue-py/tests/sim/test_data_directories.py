"""Tests for a node's reports about its data directory, and the operator's tools."""

import asyncio
import errno
import shutil
from pathlib import Path

import pytest

from message_queue.node.lifecycle import startup
from queue_support.sim.mistakes import QueueAdapter, run_doctor
from queue_support.sim.servers import Server, ServerCluster, simulate
from testkit.damage import Damage, apply_damage
from testkit.file_systems import placeholder_inodes
from testkit.mistakes.steps import Scenario

pytestmark = [pytest.mark.sim, pytest.mark.full]

FIRST_SEGMENT = "log/segment-00000001.log"


async def produce(cluster: ServerCluster, *bodies: object) -> None:
    for body in bodies:
        await cluster.call("POST", "/produce", {"queue": "jobs", "body": body})


async def consume(cluster: ServerCluster) -> list[object]:
    return [message["body"] for message in await cluster.consume_all("jobs")]


async def is_ready(cluster: ServerCluster, machine: Server) -> bool:
    return (await cluster.request(machine, "GET", "/readyz"))[0] == 200


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def corrupt_message(cluster: ServerCluster, machine: Server, body: bytes) -> None:
    path = machine.directory / FIRST_SEGMENT
    apply_damage(path, Damage.FLIPPED_BIT, cluster.rng, offset=path.read_bytes().index(body))


async def require_refusal(cluster: ServerCluster, machine: Server, text: str) -> None:
    cluster.expected_refusal, directory = text, machine.directory
    files = read_files(directory)
    machine.start()
    await cluster.until(lambda: machine.process is None)
    assert text in machine.refusal
    assert read_files(directory) == files


def test_copying_node_is_not_ready_and_its_peers_must_not_stop(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        adapter = QueueAdapter(Scenario("three", ()), cluster)
        owner, other, replaced = cluster.roles("jobs")
        await produce(cluster, 1)
        assert await adapter.is_safe_to_stop(other)
        replaced.erase()
        owner.are_reads_hung = other.are_reads_hung = True
        replaced.start()
        await asyncio.sleep(0.9)
        assert not await is_ready(cluster, replaced)
        assert not await adapter.is_safe_to_stop(other)
        assert await adapter.is_safe_to_stop(replaced)
        owner.are_reads_hung = other.are_reads_hung = False
        await asyncio.sleep(1)
        assert await is_ready(cluster, replaced)

    simulate(1, tmp_path, script)


def test_peer_that_has_not_read_its_directory_is_not_reported_as_lost(
    tmp_path, monkeypatch
) -> None:
    def fail(*_):
        raise OSError(errno.EBUSY, "Device or resource busy")

    async def script(cluster: ServerCluster) -> None:
        survivor, starting, stopped = cluster.roles("jobs")
        await produce(cluster, 1)
        await asyncio.sleep(5)
        starting.kill()
        stopped.kill()
        monkeypatch.setattr(startup, "inspect_log", fail)
        starting.start()
        await asyncio.sleep(10)
        reason = str(await cluster.request(survivor, "GET", "/readyz"))
        assert "have no owner" in reason
        assert "delete" not in reason
        assert "lack their data" not in reason

    simulate(1, tmp_path, script)


def test_nodes_stay_ready_when_one_link_is_cut(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.loop.net.blackhole_between("node0", "node1")
        await asyncio.sleep(5)
        assert all([await is_ready(cluster, machine) for machine in cluster.running])
        cluster.isolate(cluster.servers[0])
        await asyncio.sleep(4)
        assert not await is_ready(cluster, cluster.servers[0])

    simulate(1, tmp_path, script)


@pytest.mark.parametrize("size", [1, 3])
def test_join_is_aborted_after_the_new_disk_is_lost_midway(tmp_path: Path, size: int) -> None:
    async def script(cluster: ServerCluster) -> None:
        first, joiner = cluster.servers[0], cluster.servers[-1]
        await produce(cluster, 1)
        joiner.start()
        await cluster.until(lambda: first.node.replicator.progress[0] >= 8)
        joiner.erase()
        await cluster.call("POST", "/admin/leave", {"addr": joiner.addr})
        if size == 1:  # The partitions that have moved need both nodes for a majority.
            joiner.start()
        await cluster.until(lambda: first.node.replicator.ring.version == 4)
        joiner.kill()
        assert len(first.node.replicator.ring.members) == size
        assert await consume(cluster) == [1]

    simulate(1, tmp_path, script, size=size)


def test_lost_majority_waits_until_the_loss_is_accepted(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        await produce(cluster, 1)
        await asyncio.sleep(0.1)
        lost = cluster.running[:2]
        for machine in lost:
            machine.erase()
            machine.start()
        await asyncio.sleep(2)
        assert (
            "--accept_data_loss" in (await cluster.request(lost[0], "GET", "/readyz"))[1]["reason"]
        )
        lost[0].kill()
        assert run_doctor(lost[0], "--accept_data_loss").exit_code == 0
        lost[0].start()
        assert await consume(cluster) == [1]

    simulate(1, tmp_path, script)


@pytest.mark.parametrize("pattern", ["log/segment-*", "*"])
def test_deleted_open_segment_is_restored(tmp_path: Path, pattern: str) -> None:
    async def script(cluster: ServerCluster) -> None:
        (machine,) = cluster.running
        await produce(cluster, "before")
        for path in list(machine.directory.glob(pattern)):
            (shutil.rmtree if path.is_dir() else Path.unlink)(path)
        await produce(cluster, "meanwhile")
        await asyncio.sleep(0.6)
        await produce(cluster, "after")
        machine.kill(loses_power=True)
        assert (machine.directory / "identity.json").exists()
        await cluster.start()
        assert await consume(cluster) == ["before", "meanwhile", "after"]

    simulate(1, tmp_path, script, size=1)


def test_single_node_keeps_messages_whose_seal_is_lost(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        (machine,) = cluster.running
        path = machine.directory / FIRST_SEGMENT
        seals_end = path.stat().st_size
        await produce(cluster, 1, 2, 3)
        first = await cluster.call("GET", "/consume?queue=jobs")
        await cluster.call("POST", "/ack", {"message_id": first["id"]})
        path.write_bytes(bytes(seals_end) + path.read_bytes()[seals_end:])
        cluster.expected_errors.append("has damaged records")
        for _ in range(2):
            machine.kill()
            await cluster.start()
            assert await consume(cluster) == [2, 3]
            assert "--accept_data_loss" in await cluster.warnings(machine)
        machine.kill()
        assert run_doctor(machine, "--accept_data_loss").exit_code == 0
        await cluster.start()
        assert await cluster.warnings(machine) == ""
        assert await consume(cluster) == [2, 3]

    simulate(1, tmp_path, script, size=1)


def test_running_single_node_reports_a_lost_message(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        (machine,) = cluster.running
        await produce(cluster, "lost", "intact")
        machine.kill()
        await cluster.start()
        cluster.expected_errors.append("has damaged records")
        corrupt_message(cluster, machine, b"lost")
        assert await consume(cluster) == ["intact"]
        await asyncio.sleep(0.1)
        assert "--accept_data_loss" in await cluster.warnings(machine)

    simulate(1, tmp_path, script, size=1)


def test_segment_that_returns_after_an_accepted_loss_is_kept(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        (machine,) = cluster.running
        await produce(cluster, "old")
        machine.kill()
        await cluster.start()
        await produce(cluster, "new")
        machine.kill()
        segment = (machine.directory / FIRST_SEGMENT).rename(tmp_path / "segment")
        await require_refusal(cluster, machine, "--accept_data_loss")
        files, result = read_files(machine.directory), run_doctor(machine)
        assert (result.exit_code, read_files(machine.directory)) == (1, files)
        assert "segment-00000001.log" in result.output
        assert run_doctor(machine, "--accept_data_loss").exit_code == 0
        shutil.copy(segment, machine.directory / FIRST_SEGMENT)
        await cluster.start()
        assert await consume(cluster) == ["new"]
        (quarantined,) = machine.directory.glob("log/quarantine/*")
        assert quarantined.read_bytes() == segment.read_bytes()

    simulate(1, tmp_path, script, size=1)


def test_segments_of_an_earlier_run_are_not_trusted(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        (machine,) = cluster.running
        machine.kill()
        await cluster.start()
        machine.kill()
        for name in ("segment-00000002.log", "segments.json", "end"):
            (machine.directory / "log" / name).unlink()
        await require_refusal(cluster, machine, "segment-00000002.log")

    simulate(1, tmp_path, script, size=1)


def test_busy_file_is_no_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read_bytes = Path.read_bytes

    def read_unless_segment(path: Path) -> bytes:
        if path.suffix == ".log":
            raise OSError(errno.EBUSY, "Resource busy", str(path))
        return read_bytes(path)

    async def script(cluster: ServerCluster) -> None:
        (machine,) = cluster.running
        await produce(cluster, 1)
        machine.kill()
        with monkeypatch.context() as patch:
            patch.setattr(Path, "read_bytes", read_unless_segment)
            machine.start()
            await asyncio.sleep(2)
            assert (
                "Resource busy" in (await cluster.request(machine, "GET", "/readyz"))[1]["reason"]
            )
        assert await consume(cluster) == [1]

    simulate(1, tmp_path, script, size=1)


def test_placeholder_inodes_raise_no_alarm(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.servers[0].kill()
        await cluster.start()
        await produce(cluster, 1)
        await asyncio.sleep(2)
        assert not caplog.messages

    with placeholder_inodes():
        simulate(1, tmp_path, script, size=1)


def test_unprepared_directory_is_refused(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        machine = cluster.servers[0]
        cluster.flags.append("--require_prepared_dir")
        await require_refusal(cluster, machine, "--prepare")
        assert run_doctor(machine, f"--prepare={machine.name}").exit_code == 0
        await cluster.start()
        assert await is_ready(cluster, machine)

    simulate(1, tmp_path, script, size=1, is_started=False)


@pytest.mark.parametrize("fsync", ["interval", "never"])
def test_automatic_salvage_is_reported_until_it_is_accepted(tmp_path: Path, fsync: str) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.flags.append(f"--fsync={fsync}")
        cluster.expected_errors += ["has damaged records"]
        await cluster.start()
        await produce(cluster, "lost", "intact")
        await asyncio.sleep(1)
        machines = list(cluster.running)
        for machine in machines:
            machine.kill()
            corrupt_message(cluster, machine, b"lost")
        await cluster.start()
        salvaged = [m for m in machines if "--accept_data_loss" in await cluster.warnings(m)]
        assert len(salvaged) >= 2  # Two salvaged nodes can repair the third.
        for machine in salvaged:
            machine.kill()
            assert run_doctor(machine, "--accept_data_loss").exit_code == 0
            await cluster.start(machine)
            assert "--accept_data_loss" not in await cluster.warnings(machine)
        assert await consume(cluster) == ["intact"]

    simulate(1, tmp_path, script, is_started=False)


def test_salvage_keeps_a_message_that_only_a_lagging_replica_has(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors += ["has damaged records"]
        owner, *others = cluster.roles("jobs")
        await produce(cluster, "first")
        owner.kill()
        await asyncio.sleep(3)
        await produce(cluster, "second")
        for machine in others:
            machine.kill()
            corrupt_message(cluster, machine, b"first")
            assert run_doctor(machine, "--accept_data_loss").exit_code == 0
        await cluster.start()
        assert await consume(cluster) == ["first", "second"]

    simulate(1, tmp_path, script)


def test_automatic_salvage_waits_for_a_missing_volume(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.flags.append("--fsync=interval")
        cluster.expected_errors += ["has damaged records"]
        await cluster.start()
        corrupt, unmounted, lagging = machines = cluster.roles("jobs")
        lagging.kill()
        await produce(cluster, "first", "second")
        await asyncio.sleep(1)
        corrupt.kill()
        unmounted.kill()
        corrupt_message(cluster, corrupt, b"first")
        volume = unmounted.directory.rename(tmp_path / "volume")
        for machine in machines:
            machine.start()
        await asyncio.sleep(4)
        unmounted.kill()
        shutil.rmtree(unmounted.directory)
        volume.rename(unmounted.directory)
        await cluster.start(unmounted)
        assert await consume(cluster) == ["first", "second"]

    simulate(1, tmp_path, script, is_started=False)
