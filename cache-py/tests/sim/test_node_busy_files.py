"""Files that another program keeps open, so that Windows does not let the nodes delete them."""

import asyncio
import errno
from pathlib import Path

import pytest

from cache_support.disk_faults import KEYS, Dataset
from cache_support.simulated_servers import simulate
from mesi_cache.storage.log.log_reader import list_segments

pytestmark = pytest.mark.sim


def test_busy_segments_are_deleted_later_and_never_replayed(tmp_path, monkeypatch):
    def refuse(path, missing_ok=False):
        if path.exists() or not missing_ok:
            error = PermissionError(errno.EACCES, "used by another process", str(path))
            error.winerror = 32  # ERROR_SHARING_VIOLATION
            raise error

    async def script(cluster):
        hosts, data = await cluster.start(3), Dataset(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(Path, "unlink", refuse)
            for deleted in ((), (), KEYS[:5]):
                await data.write(deleting=deleted)
                await asyncio.sleep(2)
            await cluster.stop(*hosts)
            cluster.start_all()
            await cluster.until_healthy()
            await data.check()
            await asyncio.sleep(3)
            assert all(len(list_segments(host.directory)) > 3 for host in hosts)
        await asyncio.sleep(3)
        assert [len(list_segments(host.directory)) for host in hosts] == [1, 1, 1]

    simulate(tmp_path, script)
