"""Tests of the shipped clients against real nodes that fail."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import aclosing, suppress
from importlib.util import find_spec
from pathlib import Path

import aiohttp
import pytest

from secure_store import Entry, SecureClient, Trust, Unavailable, WrongService, blocking
from store_support.cluster import DEADLINE_S, MAIN, make_pair
from store_support.witnessed_pair import make_witnessed_pair
from testkit.cluster import CLIENTS, namespaces_unavailable, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

TOKEN = "token-admin-123"
needs_namespaces = pytest.mark.skipif(
    namespaces_unavailable() is not None, reason=str(namespaces_unavailable())
)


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


async def test_witness_among_urls_is_skipped_or_reported(tmp_path: Path) -> None:
    async with make_witnessed_pair(tmp_path) as pair:
        trust = Trust(cert=tmp_path / "server.crt")
        async with SecureClient(pair.urls[::-1], TOKEN, tls=trust) as store:
            assert (await store.set("k", 1)).version == 1
        async with SecureClient(pair.urls[-1], TOKEN, tls=trust) as store:
            with pytest.raises(WrongService, match="witness"):
                await store.get("k")


@needs_namespaces
@pytest.mark.parametrize("fault", ["vanishes", "loses its peers", "loses its clients"])
async def test_writes_and_watches_continue_when_primary(tmp_path: Path, fault: str) -> None:
    pair = make_witnessed_pair(tmp_path, namespaces=True)
    async with pair, asyncio.timeout(3 * DEADLINE_S):
        trust = Trust(cert=tmp_path / "server.crt")
        async with (
            SecureClient(pair.urls[:2], TOKEN, tls=trust, timeout=DEADLINE_S) as store,
            aclosing(store.watch()) as changes,
        ):
            first_change = asyncio.ensure_future(anext(changes))
            while not first_change.done():  # The watch may not be open yet.
                await store.set("ready", 1)
            if fault == "vanishes":
                pair.blackhole(0)
            elif fault == "loses its peers":
                pair.partition({1, 2}, silent=True)
            else:
                pair.blackhole(CLIENTS, 0)
            assert [(await store.set("k", n)).version for n in (1, 2)] == [1, 2]
            assert await store.get("k") == Entry(2, 2, stale=False)
            values = []
            async for change in changes:
                if change.key != "ready":
                    values.append(change.value)
                if len(values) == 2:
                    break
            assert values == [1, 2]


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
print(len(list(store.list(sys.argv[2]))))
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
            assert result.stdout.strip() == "5", result.stderr


async def test_watch_misses_and_repeats_nothing_when_primary_restarts(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, asyncio.timeout(3 * DEADLINE_S):
        trust = Trust(cert=tmp_path / "server.crt")
        async with (
            SecureClient(cluster.urls, TOKEN, tls=trust, timeout=DEADLINE_S) as store,
            aclosing(store.watch(last_id="unknown")) as changes,
        ):
            assert (await anext(changes)).kind == "lost"  # The stream is now open.
            await store.set("k", "before")
            last_id = (await anext(changes)).id
            # Without its replica, the restarted primary cannot tell which records were decided.
            cluster.kill(0)
            cluster.pause(1)
            cluster.start(0)
            headers = {"Authorization": f"Bearer {TOKEN}", "Last-Event-ID": last_id}
            async with aiohttp.ClientSession(headers=headers) as session:

                async def open_stream() -> aiohttp.ClientResponse | None:
                    with suppress(aiohttp.ClientError):
                        url = f"{cluster.urls[0]}/watch"
                        return await session.get(url, ssl=trust.context(), raise_for_status=True)
                    return None

                async with await until(open_stream, "the primary to accept a watch") as stream:
                    cluster.resume(1)
                    await store.set("k", "after")
                    await stream.content.readuntil(b"event: ")
                    assert await stream.content.readline() == b"set\n"
                    assert b"after" in await stream.content.readline()
            assert (await anext(changes)).value == "after"
