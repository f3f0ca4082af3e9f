"""An unexpected exception in each long-lived task of a real node and of the client."""

from pathlib import Path

import pytest

from cache_support.liveness import CacheLiveness
from cache_support.simulated_servers import Servers, simulate
from testkit.sim.task_fates import PLANTED, Fate, TaskFates

pytestmark = [pytest.mark.sim, pytest.mark.full]

# The tasks that do not restart. Only one that guards durable state or safety may halt the node.
NODE_FATES = {
    "CommitLog.run": Fate.HALTS,
    "Checkpointer.run": Fate.HALTS,
    "Loader.run": Fate.HALTS,
    "Evictor.run": Fate.HALTS,
    "DiskMonitor.run": Fate.HALTS,
    "DirectoryGuard._run": Fate.HALTS,
    "watch_files": Fate.HALTS,
    "scan_forever": Fate.HALTS,
    "run_clock": Fate.HALTS,
    "PeerLinks.accept": Fate.ENDS,
}


def test_no_task_stops_silently(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        cluster.expected_errors = (PLANTED, "halted after a fatal error")
        cluster.flags.append("--store_bytes=100000000")
        cluster.create(3)
        (tmp_path / "secret").write_text("two\nlines")
        cluster.flags.append(f"--cluster_secret_file={tmp_path / 'secret'}")
        tasks = TaskFates(CacheLiveness(cluster), "mesi_cache")
        with tasks.recording():
            await tasks.recover()
            async with cluster.client(capacity=100) as cache:
                await cache.set("key", 1)
                for _ in range(10):
                    await cache.get("key")
                await tasks.check({"NearCache._run": Fate.ENDS}, in_clients=True)
                assert "PeerLinks._follow_secret_file" in await tasks.check(NODE_FATES)

    simulate(tmp_path, script)
