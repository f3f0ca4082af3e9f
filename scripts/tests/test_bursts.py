"""A burst of calls needs only a few connections, in the client and in the nodes."""

import asyncio
import os
import sys

import psutil
import pytest

from scripts.tests.releases import MAIN_FILES, service_cluster
from scripts.tests.sandbox import ROOT

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(sys.platform == "win32", reason="requires a limit on file descriptors"),
]


@pytest.mark.parametrize("service", MAIN_FILES)
async def test_burst_on_a_fresh_client_stays_below_the_descriptor_limit(service, tmp_path):
    paths = [ROOT, *((ROOT / file).parent for file in MAIN_FILES.values())]
    async with service_cluster(service, ROOT / MAIN_FILES[service], tmp_path) as cluster:
        client = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "scripts.tests.burst", service, ",".join(cluster.urls)),
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))},
        )
        nodes, exit_code = (
            [psutil.Process(node.pid) for node in cluster.nodes],
            asyncio.create_task(client.wait()),
        )
        peak = 0
        while not exit_code.done():
            peak = max(peak, *(node.num_fds() for node in nodes))
            await asyncio.wait([exit_code], timeout=0.1)
    assert exit_code.result() == 0
    assert peak < 256
