"""The last release reads the data directories and the backups that the current code has written.

All nodes change their release together, so no peer can supply what a node has failed to read.
"""

import shutil
from pathlib import Path

import pytest

from scripts.tests.released_states import STATES
from scripts.tests.releases import MAIN_FILES, install, main_file_of, service_cluster
from scripts.tests.rollback_states import (
    FILES,
    StaticDescendants,
    check_no_repairs,
    use_small_limits,
)
from scripts.tests.test_released_backups import check_backup, check_backup_of_the_store
from scripts.tests.test_released_clusters import stop
from testkit.cluster import Cluster, until
from testkit.releases import LAST_RELEASE, LAST_VERSION

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.parametrize("version", [pytest.param(LAST_VERSION, id=LAST_RELEASE)]),
]


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("service", MAIN_FILES)
async def test_data_is_whole_after_all_nodes_are_rolled_back(
    service: str, version: str, signal_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, files = STATES[service](version), FILES[service]()
    main_file = use_small_limits(service, tmp_path, monkeypatch)
    async with service_cluster(service, main_file, tmp_path) as cluster:
        await state.write(cluster)
        await files.write(cluster)
        await state.write_more(cluster)  # These writes follow the snapshots.
        await stop(cluster.nodes, signal_name)

        install(cluster, main_file_of(service, version))
        await cluster.start_all()
        await state.check(cluster)
        await files.check(cluster, version)
        check_no_repairs(cluster)


def count_upgrades(cluster: Cluster) -> int:
    """Return the number of records with which the nodes have added static IDs."""
    logs = (view.data_dir / "audit/audit.log" for view in cluster.views)
    return sum(log.read_text("utf-8").count('"upgrade_credentials"') for log in logs)


async def test_static_token_keeps_its_descendants_until_it_is_replaced(
    version: str, tmp_path: Path
) -> None:
    state = StaticDescendants(tmp_path)
    old, new = main_file_of("secure", version), main_file_of("secure")
    async with service_cluster("secure", old, tmp_path, flags=lambda _: [state.FLAG]) as cluster:
        await state.write(cluster)
        # Each upgrade writes one record for an AppRole, and one for the tokens, in the background.
        for main_file, record_count in ((new, 2), (old, 2), (new, 4)):
            await cluster.terminate_all()
            install(cluster, main_file)
            await cluster.start_all()
            await state.write(cluster)
            await state.check(cluster)
            await until(
                lambda count=record_count: count_upgrades(cluster) >= count,
                "the upgrade of the credentials",
            )
        await cluster.terminate_all()
        state.set_secret("second")
        await cluster.start_all()
        await state.check(cluster, 401)


@pytest.mark.parametrize("service", ["lock", "queue"])
async def test_backup_is_restored(service: str, version: str, tmp_path: Path) -> None:
    await check_backup(service, tmp_path, writer=None, reader=version)


async def test_backup_of_the_store_is_restored(version: str, tmp_path: Path) -> None:
    await check_backup_of_the_store(tmp_path, writer=None, reader=version)


async def test_copied_directories_of_the_cache_are_restored(version: str, tmp_path: Path) -> None:
    state = STATES["cache"](version)
    async with service_cluster("cache", main_file_of("cache"), tmp_path) as cluster:
        await state.write(cluster)
        await state.write_more(cluster)
        await cluster.terminate_all()
        for view in cluster.views:
            shutil.copytree(view.data_dir, tmp_path / f"copy{view.index}")
        for view in cluster.views:
            shutil.rmtree(view.data_dir)
            (tmp_path / f"copy{view.index}").rename(view.data_dir)

        install(cluster, main_file_of("cache", version))
        await cluster.start_all()
        await state.check(cluster)
