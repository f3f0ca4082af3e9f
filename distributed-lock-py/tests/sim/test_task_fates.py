"""An unexpected exception in each long-lived task of a real node and of the client."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from lock_manager.client import LockClient
from lock_support.liveness import LockLiveness
from lock_support.simulated_cluster import ADMIN_TOKEN, SimulatedCluster, simulate
from testkit.sim.task_fates import PLANTED, Fate, TaskFates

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
