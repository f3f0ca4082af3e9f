"""The services run on Apple's SQLite and on old releases, or name the version that they need."""

import ctypes.util
import sys
from pathlib import Path

import pytest

from scripts.tests.released_data import CHECKS, WRITERS
from scripts.tests.releases import MAIN_FILES, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster.process import ProcessFailure

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(
        sys.platform != "linux" or not ctypes.util.find_library("sqlite3"),
        reason="requires Linux with a shared SQLite library",
    ),
]
DATABASES = {"lock": "raft.sqlite3", "cache": "memory.db", "secure": "store.db"}


def make_cluster(service, root, build):
    env = {
        "PYTHONPATH": str(Path(__file__).with_name("sqlite_builds")),
        "PYTHON_SQLITE_BUILD": build,
    }
    return service_cluster(service, ROOT / MAIN_FILES[service], root, env)


@pytest.mark.parametrize("service", DATABASES)
async def test_cluster_starts_and_restarts_on_apples_sqlite(service, tmp_path):
    async with make_cluster(service, tmp_path, "apple") as cluster:
        await WRITERS[service](cluster)
        cluster.power_cut()
        database = cluster.views[0].data_dir / DATABASES[service]
        assert database.read_bytes()[20] == 12
        database.with_name(f"{database.name}-shm").unlink(missing_ok=True)  # As in a backup.
        await cluster.start_all()
        await CHECKS[service](cluster)
    assert not list(tmp_path.rglob("damaged-*"))


@pytest.mark.parametrize("service", DATABASES)
async def test_node_names_the_required_version(service, tmp_path):
    cluster = make_cluster(service, tmp_path, "3.7.17")
    with pytest.raises(ProcessFailure, match=r"(?s)exited with.* 2\b.*SQLite 3\.\d\d .*3\.7\.17"):
        async with cluster:
            pass
