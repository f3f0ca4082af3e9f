"""Tests of the blocking client, which needs real sockets and so cannot run in a simulation."""

import asyncio
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from secure_store import Entry, Trust, Unavailable, blocking
from store_support.cluster import DEADLINE_S, MAIN, make_pair

pytestmark = [pytest.mark.cluster, pytest.mark.full]

TOKEN = "token-admin-123"


async def test_blocking_client_reads_from_replica_while_primary_is_frozen(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        trust = Trust(cert=tmp_path / "server.crt")
        with blocking.SecureClient(cluster.urls, TOKEN, tls=trust, timeout=DEADLINE_S) as store:
            store.set("k", 1)
            cluster.pause(0)
            assert store.get("k") == Entry(1, 1, stale=True)
            assert list(store.list()) == ["k"]
        with pytest.raises(Unavailable):
            blocking.SecureClient(cluster.urls, TOKEN, tls=trust, timeout=1).set("k", 2)


GREENLET_PROGRAM = """
import sys
from gevent import joinall, monkey, spawn
if sys.argv[2] == "before":
    monkey.patch_all()
from secure_store.blocking import SecureClient, Trust
if sys.argv[2] == "after":
    monkey.patch_all()
store = SecureClient(sys.argv[1], "token-admin-123", tls=Trust(cert="server.crt"))
joinall([spawn(store.set, f"{sys.argv[2]}/{n}", n) for n in range(5)], raise_error=True)
print(len(list(store.list(sys.argv[2]))), len(store.get_prefix(sys.argv[2])))
"""


@pytest.mark.skipif(find_spec("gevent") is None, reason="requires gevent")
async def test_blocking_client_works_whenever_gevent_patches(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(MAIN.parent))
    async with make_pair(tmp_path) as cluster:
        for moment in ("before", "after"):
            command = [sys.executable, "-c", GREENLET_PROGRAM, cluster.url(0), moment]
            result = await asyncio.to_thread(
                subprocess.run, command, cwd=tmp_path, capture_output=True, text=True, timeout=60
            )
            assert result.stdout.strip() == "5 5", result.stderr
