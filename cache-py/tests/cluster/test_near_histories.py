"""Linearizability of near caches in real processes that fork, freeze, die and are cut off."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from cache_support.processes import MAIN, argv, get_json, until, wait_in_sync
from mesi_cache import CacheClient
from testkit.checkers.linearizable import Register, check
from testkit.cluster import Cluster
from testkit.cluster.proxy import LinkProxy
from testkit.history import History

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork"),
]

KEYS = [f"key{number}" for number in range(6)]


def start_reader(stack, directory, urls):
    reader = subprocess.Popen(
        [sys.executable, Path(__file__).with_name("near_reader.py"), ",".join(urls), *KEYS],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, MAIN.parents[:2]))},
        start_new_session=True,
    )
    stack.enter_context(reader)
    stack.callback(os.killpg, reader.pid, signal.SIGKILL)
    return reader


async def test_reads_are_linearizable(tmp_path):
    history = History()

    async def write_all():
        for key in KEYS:
            write = history.invoke("writer", "write", key, len(history))
            await cache.set(key, write.argument, idempotency_key=str(write.argument))
            history.ok(write)

    async def until_copied(readers, running=(0, 1, 2)):
        async def is_copied():
            metrics = [await get_json(cluster, index, "/metrics") for index in running]
            return sum(each["near_copies"] for each in metrics) == readers * len(KEYS)

        await until(is_copied, f"{readers} readers hold every key", timeout_s=90)

    async with (
        Cluster(argv("--lease_ms=2000"), 3, root=tmp_path) as cluster,
        CacheClient(cluster.urls, timeout=30) as cache,
    ):
        await wait_in_sync(cluster)
        await write_all()
        with ExitStack() as stack:
            addresses = [url.removeprefix("http://") for url in cluster.urls]
            proxies = [stack.enter_context(closing(LinkProxy(address))) for address in addresses]
            direct = start_reader(stack, tmp_path, cluster.urls)
            await until_copied(1)
            (tmp_path / "fork").touch()
            await until(lambda: asyncio.to_thread(lambda: not (tmp_path / "fork").exists()), "fork")
            await write_all()
            start_reader(stack, tmp_path, [proxy.address for proxy in proxies])
            await until_copied(3)

            direct.send_signal(signal.SIGSTOP)
            for proxy in proxies:
                proxy.blackhole()
            await write_all()
            direct.send_signal(signal.SIGCONT)
            for proxy in proxies:
                proxy.heal()
            await until_copied(3)

            direct.kill()
            direct.wait()  # The test supervisor would take a zombie for a crashed worker.
            deletes = [history.invoke(f"clear {key}", "delete", key) for key in KEYS]
            await cache.clear()
            for delete in deletes:
                history.ok(delete)
            await write_all()
            await until_copied(2)

            cluster.kill(0)
            await write_all()
            await until_copied(2, running=(1, 2))
            await write_all()
            await until_copied(2, running=(1, 2))
    reads = [History.load(path) for path in tmp_path.glob("*.jsonl")]
    assert len(reads) == 3
    check([each for part in (history, *reads) for each in part], Register()).require()
