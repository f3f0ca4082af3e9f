"""The current code restores the backups that each release's own command has written."""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.tests.released_states import STATES
from scripts.tests.releases import (
    client_environment,
    main_file_of,
    run_python,
    service_cluster,
    versions_since,
)
from testkit.cluster import Cluster
from testkit.fixtures.services import LAYOUTS
from testkit.releases import RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.mark.parametrize("version", versions_since("0.3.0"))  # The first with these commands.
@pytest.mark.parametrize("service", ["lock", "queue"])
async def test_backup_is_restored(service: str, version: str, tmp_path: Path) -> None:
    async def run_command(cluster: Cluster, release: str | None, *arguments: str) -> None:
        environment = client_environment(service, cluster, release)
        await run_python("-m", LAYOUTS[service].package, *arguments, cwd=tmp_path, env=environment)

    state = STATES[service](version)
    async with service_cluster(service, main_file_of(service, version), tmp_path) as cluster:
        await state.write(cluster)
        await state.write_more(cluster)
        await run_command(cluster, version, "backup", "backup")
    async with service_cluster(service, main_file_of(service), tmp_path / "new") as cluster:
        await run_command(cluster, None, "restore", "backup")
        await state.check(cluster)


@pytest.mark.parametrize("version", RELEASES)
async def test_backup_of_the_store_is_restored(version: str, tmp_path: Path) -> None:
    old_main_file, new_main_file = main_file_of("secure", version), main_file_of("secure")
    state = STATES["secure"](version)
    async with service_cluster("secure", old_main_file, tmp_path) as cluster:
        await state.write(cluster)
        await state.write_more(cluster)
        arguments = ["backup", "--id=nodeA", "--data_dir=data0", "--out=backup"]
        await run_python(old_main_file, *arguments, cwd=tmp_path, env={})

    master_key = f"--master_key_file={tmp_path / 'data0/master.key'}"
    arguments = ["restore", "--id=nodeA", "--data_dir=new/data0", "--from=backup", master_key]
    await run_python(new_main_file, *arguments, cwd=tmp_path, env={})
    async with service_cluster(
        "secure", new_main_file, tmp_path / "new", flags=lambda _: [master_key]
    ) as cluster:
        await state.check(cluster)
