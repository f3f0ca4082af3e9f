"""An unexpected exception in each long-lived task of a real node and of the client."""

import asyncio
from functools import partial
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from lock_manager.client import LockClient
from lock_manager.client.protocol import LockProtocol
from lock_manager.core.locks.snapshot import SnapshotWriter
from lock_support.liveness import LockLiveness
from lock_support.simulated_cluster import ADMIN_TOKEN, SimulatedCluster, simulate
from testkit.sim.task_fates import PLANTED, Fate, PlantedError, TaskFates

pytestmark = [pytest.mark.sim, pytest.mark.full]

# The tasks that do not restart. Only one that guards durable state or safety may halt the node.
NODE_FATES = {
    "PeerTransport.accept": Fate.ENDS,
}


def test_no_task_stops_silently(tmp_path: Path) -> None:
    async def script(cluster: SimulatedCluster) -> None:
        cluster.expected_error = PLANTED
        (tmp_path / "secret").write_text("two\nlines")
        cluster.flags.append(f"--cluster_secret_file={tmp_path / 'secret'}")
        tasks = TaskFates(LockLiveness(cluster, cluster.machines), "lock_manager")
        with tasks.recording():
            await tasks.recover()
            urls = list(map(cluster.url, cluster.machines))
            async with LockClient(urls, token=ADMIN_TOKEN) as client:
                async with client.lock("job") as held:
                    await tasks.check({}, in_clients=True)
                    assert not held.lost
                assert "PeerLinks._follow_secret_file" in await tasks.check(NODE_FATES)

    simulate(tmp_path, Random(0), script)


def test_node_halts_if_it_cannot_write_a_snapshot(tmp_path: Path, monkeypatch) -> None:
    async def script(cluster: SimulatedCluster) -> None:
        cluster.expected_error = PLANTED
        cluster.flags.append("--snapshot_entries=10")
        monkeypatch.setattr(SnapshotWriter, "step", mock.Mock(side_effect=PlantedError(PLANTED)))
        (machine,) = cluster.machines
        machine.start()
        await asyncio.sleep(2)
        for number in range(20):
            await cluster.request(machine, "/acquire", {"lock_name": f"{number}", "client_id": "a"})
        await asyncio.sleep(5)
        assert machine.exit_codes == [1]

    simulate(tmp_path, Random(0), script, size=1)


def test_failed_cleanup_is_repeated(tmp_path: Path, monkeypatch) -> None:
    clean_up, errors = LockProtocol.clean_up, [PlantedError(PLANTED)]

    async def fail_once(*arguments) -> None:
        if errors:
            raise errors.pop()
        await clean_up(*arguments)

    async def script(cluster: SimulatedCluster) -> None:
        cluster.expected_error = PLANTED
        (machine,) = cluster.machines
        machine.start()
        connect = partial(LockClient, cluster.url(machine), token=ADMIN_TOKEN)
        async with connect() as holder, connect() as client:
            async with holder.lock("job"):
                monkeypatch.setattr(LockProtocol, "clean_up", fail_once)
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(client.lock("job").acquire(), 1)
                await asyncio.sleep(0.1)
                assert not errors
            async with asyncio.timeout(5), client.lock("job"):
                assert len(await client.holders("job")) == 1

    simulate(tmp_path, Random(0), script, size=1)
