"""A member is recognized at its new address, although the committed ring has its old one."""

import shutil
from pathlib import Path

import pytest

from queue_support.ring_cluster import bootstrapped, get_ring, post_with_retry, wait_for_members
from testkit.cluster import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def test_moved_member_recovers_from_a_lost_disk(tmp_path: Path) -> None:
    async with bootstrapped(tmp_path, 5) as cluster:
        cluster.start(3)
        for index in range(4):
            await wait_for_members(cluster, index, 0, {0, 1, 2, 3})
        node, address = cluster.nodes[3], cluster.views[4].bind()
        await node.terminate()
        node.argv = [f"--addr={address}" if arg.startswith("--addr") else arg for arg in node.argv]
        node.start()

        async def is_known() -> bool:
            rings = [await get_ring(cluster, index) for index in range(3)]
            return all(ring["nodes"][3]["addr"] == address for ring in rings)

        await until(is_known, "all members know the new address")
        reply = await post_with_retry(cluster, 0, "/admin/join", {"addr": address})
        assert (reply.json["status"], reply.json["position"]) == ("member", 3)

        node.kill()
        shutil.rmtree(cluster.views[3].data_dir)
        node.start()
        await node.wait_url(cluster.url(4, "/readyz"))
        await wait_for_members(cluster, 4, 0, {0, 1, 2, 3})
