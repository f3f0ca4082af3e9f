"""The current code restores the backups that a release's own command has written.

By default, only the last release runs. `TESTED_RELEASES=all` runs every release.
"""

from pathlib import Path

import pytest

from scripts.tests.released_states import STATES
from scripts.tests.releases import (
    TESTED_VERSIONS,
    client_environment,
    main_file_of,
    run_python,
    service_cluster,
    versions_since,
)
from testkit.cluster import Cluster
from testkit.fixtures.services import LAYOUTS
from testkit.releases import LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def check_backup(service: str, root: Path, *, writer: str | None, reader: str | None) -> None:
    """Back up with one release and restore with another. None stands for the current code."""

    async def run_command(cluster: Cluster, release: str | None, *arguments: str) -> None:
        environment = client_environment(service, cluster, release)
        await run_python("-m", LAYOUTS[service].package, *arguments, cwd=root, env=environment)

    state = STATES[service](writer or LAST_VERSION)
    async with service_cluster(service, main_file_of(service, writer), root) as cluster:
        await state.write(cluster)
        await state.write_more(cluster)
        await run_command(cluster, writer, "backup", "backup")
    async with service_cluster(service, main_file_of(service, reader), root / "new") as cluster:
        await run_command(cluster, reader, "restore", "backup")
        await state.check(cluster)


async def check_backup_of_the_store(root: Path, *, writer: str | None, reader: str | None) -> None:
    """Like `check_backup`, but with the store's commands, which work on a node's files."""
    writer_file, reader_file = main_file_of("secure", writer), main_file_of("secure", reader)
    state = STATES["secure"](writer or LAST_VERSION)
    async with service_cluster("secure", writer_file, root) as cluster:
        await state.write(cluster)
        await state.write_more(cluster)
        arguments = ["backup", "--id=nodeA", "--data_dir=data0", "--out=backup"]
        await run_python(writer_file, *arguments, cwd=root, env={})

    master_key = f"--master_key_file={root / 'data0/master.key'}"
    arguments = ["restore", "--id=nodeA", "--data_dir=new/data0", "--from=backup", master_key]
    await run_python(reader_file, *arguments, cwd=root, env={})
    async with service_cluster(
        "secure", reader_file, root / "new", flags=lambda _: [master_key]
    ) as cluster:
        await state.check(cluster)


# 0.3.0 is the first release with these commands.
@pytest.mark.parametrize("version", [v for v in TESTED_VERSIONS if v in versions_since("0.3.0")])
@pytest.mark.parametrize("service", ["lock", "queue"])
async def test_backup_is_restored(service: str, version: str, tmp_path: Path) -> None:
    await check_backup(service, tmp_path, writer=version, reader=None)


@pytest.mark.parametrize("version", TESTED_VERSIONS)
async def test_backup_of_the_store_is_restored(version: str, tmp_path: Path) -> None:
    await check_backup_of_the_store(tmp_path, writer=version, reader=None)
