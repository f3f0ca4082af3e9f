"""A node refuses peers of 0.4.0 and earlier, and both ways forward that it names keep the data."""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.tests.released_states import STATES
from scripts.tests.releases import (
    MAIN_FILES,
    install,
    main_file_of,
    service_cluster,
    versions_since,
)
from testkit.cluster import Cluster
from testkit.releases import RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.full]

REFUSED_VERSIONS = [version for version in RELEASES if version not in versions_since("0.5.0")]


async def upgrade_one_node_too_early(service: str, cluster: Cluster) -> None:
    """Restart the last node with the current code, and wait until it logs both ways forward."""
    node = cluster.nodes[-1]
    await node.terminate()
    install(cluster, main_file_of(service))  # The other nodes keep running the old release.
    node.start()
    assert "upgrade all nodes to 0.5.0" in await node.wait_log("stop all nodes")


@pytest.mark.parametrize("version", REFUSED_VERSIONS)
@pytest.mark.parametrize("service", MAIN_FILES)
async def test_refused_cluster_is_upgraded_by_stopping_all_nodes(
    service: str, version: str, tmp_path: Path
) -> None:
    state = STATES[service](version)
    async with service_cluster(service, main_file_of(service, version), tmp_path) as cluster:
        await state.write(cluster)
        await state.write_more(cluster)
        await upgrade_one_node_too_early(service, cluster)
        await cluster.terminate_all()
        await cluster.start_all()
        await state.check(cluster)


@pytest.mark.parametrize("service", MAIN_FILES)
async def test_refused_cluster_is_upgraded_through_the_next_release(
    service: str, tmp_path: Path
) -> None:
    state = STATES[service]("0.4.0")
    async with service_cluster(service, main_file_of(service, "0.4.0"), tmp_path) as cluster:
        await state.write(cluster)
        await upgrade_one_node_too_early(service, cluster)
        await state.write_more(cluster)  # The other nodes keep serving.
        # A node cannot be downgraded, so only the other nodes go through 0.5.0.
        for version in ("0.5.0", None):
            install(cluster, main_file_of(service, version))
            for index, node in enumerate(cluster.nodes[:-1]):
                await node.terminate()
                node.start()
                await cluster.ready(index)
            await cluster.ready(cluster.size - 1)
        await state.check(cluster)
