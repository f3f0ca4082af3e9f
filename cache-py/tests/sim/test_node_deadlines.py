"""Response and shutdown times of real nodes without backups, on virtual time (guarantee 7)."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from cache_support.simulated_servers import Servers, simulate
from mesi_cache import CacheUnavailable
from mesi_cache.core import machine
from mesi_cache.node import client_calls

pytestmark = pytest.mark.sim

LEASE_S = 2.0  # The default.


def test_paused_sharer_delays_a_write_by_at_most_one_lease(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        home, writer, sharer = await cluster.start(3, "--copies=1")
        (key,) = cluster.keys_at(home, 1)
        async with cluster.client([writer]) as cache:
            await cache.set(key, "old")
            assert (await cluster.get(sharer, f"/read?key={key}"))["state"] == "S"
            assert sharer.process is not None
            sharer.process.pause()
            async with asyncio.timeout(LEASE_S + 0.03):  # The home's timer has a 20 ms resolution.
                await cache.set(key, "new")
        sharer.process.resume()
        # The paused node has missed the invalidation, but its lease has expired.
        assert (await cluster.get(sharer, f"/read?key={key}"))["value"] == "new"

    simulate(tmp_path, script)


def test_every_request_gets_result_or_503_within_five_seconds(tmp_path: Path) -> None:
    """Node b is killed, and messages from a to c are held back."""

    async def script(cluster: Servers) -> None:
        a, b, c = await cluster.start(3, "--copies=1")
        (partitioned_key,), dead_keys = cluster.keys_at(a, 1), cluster.keys_at(b, 6)
        for key in (partitioned_key, dead_keys[0]):
            await cluster.request(a, "/write", {"key": key, "value": "old"})
            await cluster.get(c, f"/read?key={key}")
        cluster.loop.net.blackhole_between(a.name, c.name, one_way=True)
        b.kill()
        status, _ = await cluster.request(a, "/write", {"key": partitioned_key, "value": "new"})
        assert status == 200
        await asyncio.sleep(LEASE_S)
        writes = {
            "/write": {"key": dead_keys[1], "value": 1},
            "/incr": {"key": dead_keys[2]},
            "/delete": {"key": dead_keys[3]},
            "/cas": {"key": dead_keys[4], "expected_version": 0, "value": 1},
        }
        paths = [f"/directory?key={dead_keys[5]}", *(f"/read?key={key}" for key in dead_keys)]
        reads = asyncio.gather(
            cluster.request(c, f"/read?key={partitioned_key}"),
            *(cluster.request(host, path) for host in (a, c) for path in paths),
        )
        changes = asyncio.gather(
            *(cluster.request(host, *write) for host in (a, c) for write in writes.items()),
            *(
                cluster.request(a, path, body, **{"Idempotency-Key": f"retry{path}"})
                for path, body in writes.items()
            ),
        )
        batches = asyncio.gather(
            cluster.request(a, "/mread", {"keys": [partitioned_key, *dead_keys]}),
            cluster.request(a, "/mwrite", {"items": [writes["/write"]]}),
        )
        async with asyncio.timeout(5):
            await asyncio.gather(reads, changes, batches)
        for status, body in (*reads.result(), *changes.result()):
            assert (status, body["error"]) == (503, "Unavailable")
            assert body["reason"]
        assert all(body["definite"] for _, body in reads.result())
        results = [result for _, body in batches.result() for result in body["results"]]
        assert [each.get("value", each.get("error")) for each in results] == [
            "new",
            *["Unavailable"] * 7,
        ]
        cluster.loop.net.heal()
        b.start()
        await cluster.until_healthy()
        async with cluster.client([c]) as cache:
            assert [await cache.get(key) for key in (partitioned_key, dead_keys[0])] == [
                "new",
                "old",
            ]

    simulate(tmp_path, script)


def test_shutdown_does_not_wait_for_a_dead_node(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        dead, *others = await cluster.start(3)
        async with cluster.client([others[0]]) as cache:
            await cache.set_many(dict.fromkeys(cluster.keys_at(dead, 3), 1))
        dead.kill()
        await cluster.stop(*others)  # This fails after five seconds.
        assert [host.exit_codes for host in others] == [[0], [0]]

    simulate(tmp_path, script)


@pytest.mark.full
def test_client_waits_for_a_frozen_home_only_once(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        home, *_ = await cluster.start(3, "--copies=1")
        (key,) = cluster.keys_at(home, 1)
        assert home.process is not None
        async with cluster.client(timeout=3) as cache:
            await cache.set(key, 1)
            await asyncio.sleep(0.1)  # The client fetches the member list.
            home.process.pause()
            with pytest.raises(CacheUnavailable):
                async with asyncio.timeout(3.01):
                    await cache.get(key)
            await asyncio.sleep(15)  # The other nodes' connections to the home time out.
            with pytest.raises(CacheUnavailable):
                async with asyncio.timeout(0.05):
                    await cache.get(key)
            home.process.resume()
            await cluster.until_healthy()
            assert await cache.get(key) == 1

    simulate(tmp_path, script)


@pytest.mark.parametrize("limit", ["operations", "idempotency keys"])
def test_refusal_by_a_limit_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    log_limit = Mock()
    monkeypatch.setattr(client_calls, "log_limit", log_limit)
    monkeypatch.setattr(machine, "MAX_ENTRIES", 0)

    async def script(cluster: Servers) -> None:
        (host,) = await cluster.start(1)
        if limit == "operations":
            monkeypatch.setattr(client_calls, "MAX_CALLS", 0)
        headers = {"Idempotency-Key": "once"}
        assert (await cluster.request(host, "/incr", {"key": "a"}, **headers))[0] == 503

    simulate(tmp_path, script)
    assert limit in log_limit.call_args.args[0]
