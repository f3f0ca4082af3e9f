"""The option `ignore_exceptions`, against real nodes that are killed or frozen."""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cache_support.embedded_nodes import free_ports
from cache_support.processes import argv, wait_for_backups
from mesi_cache.blocking import outage_guard
from mesi_cache.core.placement import Placement
from testkit.cluster import Cluster, until

pytestmark = [pytest.mark.full, pytest.mark.cluster]

VALUES = {f"key{number}": number for number in range(60)}


def count_failed_calls(caplog):
    """Return how many calls were sent and failed. Skipped calls are not logged."""
    return sum(record.name == "mesi_cache.blocking.web_cache" for record in caplog.records)


def use_every_operation(cache):
    for key in VALUES:
        assert cache.set(key, 0) is None
        assert cache.get(key, "default") == cache.get_or_set(key, "default") == "default"
        assert not any((cache.add(key, 0), cache.touch(key), cache.delete(key), key in cache))
        assert (cache.incr(key), cache.decr(key, 0.5), cache.incr_version(key)) == (None,) * 3
        assert (cache.ttl(key), cache.delete_pattern(f"{key}*")) == (0, 0)
    assert (cache.get_many(VALUES), cache.set_many(VALUES)) == ({}, list(VALUES))
    assert (cache.delete_many(VALUES), cache.clear()) == (None, None)
    assert asyncio.run(cache.adecr_version("key0")) is None


async def test_only_one_call_waits_for_an_outage(create_backend, tmp_path, caplog):
    async with Cluster(argv(), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        create_backend(cluster.urls, timeout=30).set_many(VALUES)
        cache = create_backend(cluster.urls, IGNORE_EXCEPTIONS=True, timeout=1)
        for fail, recover in ((cluster.pause, cluster.resume), (cluster.kill, cluster.start)):
            await until(lambda: cache.get_many(VALUES) == VALUES)
            caplog.clear()
            for index in range(3):
                fail(index)
            assert cache.get("key0") is None
            await asyncio.to_thread(use_every_operation, cache)
            assert count_failed_calls(caplog) == 1
            for index in range(3):
                recover(index)
        await until(lambda: cache.get_many(VALUES) == VALUES)


async def test_failover_skips_no_invalidation(create_backend, tmp_path):
    async with Cluster(argv("--fsync=always"), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        cache = create_backend(cluster.urls, ignore_exceptions=True, timeout=30)
        assert cache.set_many(VALUES) == []
        cluster.kill(0)
        assert all(cache.delete(key) for key in VALUES)


async def test_keys_of_running_homes_stay_in_use(create_backend, tmp_path):
    async with Cluster(argv("--copies=1"), 3, root=tmp_path) as cluster:
        create_backend(cluster.urls, timeout=30).set_many(VALUES)
        cache = create_backend(cluster.urls, ignore_exceptions=True, timeout=1)
        await until(lambda: cache.get_many(VALUES) and cache._web_cache.cache._home("key0"))
        cluster.kill(0)
        await until(lambda: 0 < len(cache.set_many(VALUES)) < len(VALUES))
        await until(lambda: 0 < len(cache.get_many(VALUES)) < len(VALUES))


@pytest.mark.usefixtures("create_backend")
def test_flask_site_works_without_a_cache():
    from flask import Flask
    from flask_caching import Cache

    app = Flask(__name__)
    app.config.update(
        DEBUG=True,  # Otherwise, Flask-Caching's decorators catch all exceptions.
        SECRET_KEY="secret",
        CACHE_TYPE="mesi_cache.flask.ClientCache",
        CACHE_MESI_LOCATION=f"127.0.0.1:{free_ports(1)[0]}",
        CACHE_OPTIONS={"ignore_exceptions": True},
    )
    cache = Cache(app)

    @cache.memoize()
    def square(number):
        return number * number

    with app.app_context():
        assert square(3) == 9
        cache.delete_memoized(square)
        assert (cache.set("k", 1), cache.clear(), cache.cache.inc("k")) == (False, False, None)
        assert cache.delete_many("k") == cache.set_many({"k": 1}) == []


async def test_sessions_and_the_tests_of_django_ratelimit(tmp_path):
    async with Cluster(argv(), 1, root=tmp_path) as cluster:
        script = Path(__file__).with_name("run_outage_suite.py")
        command = [sys.executable, script, cluster.url(0), f"127.0.0.1:{free_ports(1)[0]}"]
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "Ran 53 tests" in result.stderr


async def test_worker_that_starts_in_an_outage_uses_the_running_homes(create_backend, tmp_path):
    async with Cluster(argv("--copies=1"), 3, root=tmp_path) as cluster:
        cluster.power_cut()
        cache = create_backend(cluster.urls, ignore_exceptions=True, timeout=1)
        assert cache.get("key0") is None
        (probe,) = cache._web_cache._guard._probes.values()
        probed_home = Placement(sorted(cluster.urls)).home(probe.key)
        for index, url in enumerate(cluster.urls):
            if url != probed_home:
                cluster.start(index)
        await until(lambda: 0 < len(cache.set_many(VALUES)) < len(VALUES))


def test_deletes_reach_a_home_with_a_full_disk(create_backend, tmp_path, monkeypatch):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    strict = create_backend(address, "EmbeddedCache", data_dir=tmp_path)
    cache = create_backend(address, "EmbeddedCache", data_dir=tmp_path, ignore_exceptions=True)
    strict.set_many(VALUES)
    usage = shutil.disk_usage(tmp_path)._replace(free=1 << 19)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(outage_guard, "FIRST_PROBE_TIMEOUT_S", 60)
    asyncio.run(until(lambda: cache.set_many({"new": 1})))

    assert cache.delete("key0")
    cache.delete_many(["key1"])
    cache.set("key2", 0, timeout=0)
    cache.set_many({"key3": 0}, timeout=0)
    assert list(strict.get_many(VALUES)) == list(VALUES)[4:]
    cache.clear()
    assert strict.get_many(VALUES) == {}


def test_miss_on_outage_does_not_hide_the_outage(create_backend, caplog):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    cache = create_backend(address, ignore_exceptions=True, miss_on_outage=True)
    assert cache.incr_version("key0") is None
    assert count_failed_calls(caplog) == 1
