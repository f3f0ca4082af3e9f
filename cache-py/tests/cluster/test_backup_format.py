"""Compatibility with the data directories of a cluster with backups.

`fixtures/fourth_format.tar.xz` holds nodeA to nodeC, which ran on ports 21310 to 21312. Each key
`k0` to `k19` was set to 1. nodeA was then killed, each key was incremented under the idempotency
key of the same name, and the other two nodes were killed too. nodeA thus has outdated values.
"""

import shutil
import sys
import tarfile
import time
from pathlib import Path

import pytest

from cache_support.processes import MAIN, wait_for_backups
from testkit.cluster import Cluster, NodeView

pytestmark = [pytest.mark.cluster, pytest.mark.full]
FIXTURE = Path(__file__).parents[1] / "fixtures" / "fourth_format.tar.xz"
# Idempotency keys expire after an hour, so the nodes run with their clock set back. The arguments
# are the number of seconds, and then main.py with its flags.
RUN_IN_THE_PAST = """
import os, runpy, sys, time
age_ns, real_time_ns = int(float(sys.argv[1]) * 1e9), time.time_ns
time.time_ns = lambda: real_time_ns() - age_ns
time.time = lambda: time.time_ns() / 1e9
sys.argv = sys.argv[2:]
sys.path.insert(0, os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
"""


async def test_views_values_and_idempotency_keys_are_recovered(tmp_path: Path) -> None:
    def argv(view: NodeView) -> list[str]:
        node_id = f"node{'ABC'[view.index]}"
        peers = ",".join(f"http://{view.real(peer)}" for peer in view.others())
        flags = [f"--addr={view.bind()}", f"--peers={peers}", f"--data_dir={tmp_path / node_id}"]
        return [
            sys.executable,
            "-c",
            RUN_IN_THE_PAST,
            str(age_s),
            str(MAIN),
            f"--id={node_id}",
            *flags,
        ]

    shutil.unpack_archive(FIXTURE, tmp_path)
    with tarfile.open(FIXTURE) as archive:
        age_s = time.time() - max(member.mtime for member in archive) - 60
    async with Cluster(argv, 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        for key in (f"k{number}" for number in range(20)):
            async with cluster.client(0, {"Idempotency-Key": key}) as client:
                assert (await client.post("/incr", {"key": key})).json["value"] == 2
                assert (await client.get(f"/read?key={key}")).json["version"] == 2
