"""A node refuses peers that are too old, and both ways forward keep the data."""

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

# The message that a node logs, by its service and the release of its peers.
REFUSALS = {
    **{
        (service, version): "upgrade all nodes to 0.5.0 first, or stop all nodes"
        for service in MAIN_FILES
        for version in RELEASES
        if version not in versions_since("0.5.0")
    },
    ("lock", "0.5.0"): "cannot read this cluster's log: upgrade the node",
    ("queue", "0.5.0"): "upgrade the older node",
    ("queue", "0.6.0"): "upgrade the older node",
}


async def upgrade_one_node_too_early(service: str, version: str, cluster: Cluster) -> None:
    """Restart the last node with the current code, and wait until it logs the refusal."""
    node = cluster.nodes[-1]
    await node.terminate()
    install(cluster, main_file_of(service))  # The other nodes keep running the old release.
    node.start()
    await node.wait_log(REFUSALS[service, version])


@pytest.mark.parametrize(("service", "version"), REFUSALS)
async def test_refused_cluster_is_upgraded_by_stopping_all_nodes(
    service: str, version: str, tmp_path: Path
) -> None:
    state = STATES[service](version)
    async with service_cluster(service, main_file_of(service, version), tmp_path) as cluster:
        await state.write(cluster)
        await state.write_more(cluster)
        await upgrade_one_node_too_early(service, version, cluster)
        await cluster.terminate_all()
        await cluster.start_all()
        await state.check(cluster)


@pytest.mark.parametrize("service", MAIN_FILES)
async def test_refused_cluster_is_upgraded_through_later_releases(
    service: str, tmp_path: Path
) -> None:
    state = STATES[service]("0.4.0")
    async with service_cluster(service, main_file_of(service, "0.4.0"), tmp_path) as cluster:
        await state.write(cluster)
        await upgrade_one_node_too_early(service, "0.4.0", cluster)
        await state.write_more(cluster)  # The other nodes keep serving.
        # The last node cannot go back to 0.5.0, so only the others run the releases in between.
        for version in ("0.5.0", "0.7.0", None):
            install(cluster, main_file_of(service, version))
            for index, node in enumerate(cluster.nodes[:-1]):
                await node.terminate()
                node.start()
                await cluster.ready(index)
        await cluster.ready(cluster.size - 1)
        await state.check(cluster)
