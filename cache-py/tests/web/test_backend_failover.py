"""Every operation of the web backends, in flight while one of three real nodes fails."""

import asyncio
import itertools
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from cache_support.processes import argv, wait_for_backups
from mesi_cache.core.placement import Placement
from testkit.cluster import Cluster, until

pytestmark = [pytest.mark.full, pytest.mark.cluster]

# Each operation is applied to a key with the value 1. The last item is the value that it leaves.
DJANGO_OPERATIONS = [
    ("get", lambda cache, key: cache.get(key), 1),
    ("get_many", lambda cache, key: cache.get_many([key]), 1),
    ("get_or_set", lambda cache, key: cache.get_or_set(key, 2), 1),
    ("ttl", lambda cache, key: cache.ttl(key), 1),
    ("add", lambda cache, key: cache.add(key, 2), 1),
    ("set", lambda cache, key: cache.set(key, 2), 2),
    ("set_many", lambda cache, key: cache.set_many({key: 2}), 2),
    ("touch", lambda cache, key: cache.touch(key, 600), 1),
    ("incr", lambda cache, key: cache.incr(key), 2),
    ("incr by a float", lambda cache, key: cache.incr(key, 0.5), 1.5),
    ("incr_version", lambda cache, key: cache.incr_version(key), None),
    ("delete", lambda cache, key: cache.delete(key), None),
    ("delete_many", lambda cache, key: cache.delete_many([key]), None),
    ("delete_pattern", lambda cache, key: cache.delete_pattern(f"{key}*"), None),
    ("clear", lambda cache, _: cache.clear(), None),
]
FLASK_OPERATIONS = [
    ("Flask's inc", lambda cache, key: cache.inc(key), 2),
    ("Flask's delete_many", lambda cache, key: cache.delete_many(key), None),
    ("Flask's clear", lambda cache, _: cache.clear(), None),
]


def find_key(prefix, urls, home_url):
    placement = Placement(sorted(urls))
    keys = (f"key{number}" for number in itertools.count())
    return next(key for key in keys if placement.home(prefix + key) == home_url)


@pytest.mark.parametrize("fault", ["SIGSTOP", "SIGKILL", "SIGTERM"])
async def test_successful_failover_skips_nothing(create_backend, tmp_path, caplog, fault):
    from mesi_cache import flask

    async with Cluster(argv("--lease_ms=2000"), 3, root=tmp_path) as cluster:
        await wait_for_backups(cluster)
        calls, expected = {}, {}
        for number, (case, home) in enumerate(
            itertools.product(DJANGO_OPERATIONS + FLASK_OPERATIONS, range(3))
        ):
            name, operation, expected[case[0], home] = case
            # A different timeout gives each backend its own client, which meets the fault itself.
            options = {"namespace": f"{number}:", "timeout": 30 + number / 1000}
            cache = create_backend(cluster.urls, ignore_exceptions=True, **options)
            key = find_key(f"{number}::1:", cluster.urls, cluster.url(home))
            if case in FLASK_OPERATIONS:
                cache, key = flask.ClientCache(cache._web_cache), f":1:{key}"
            cache.set(key, 1)
            calls[name, home] = operation, cache, key
        for _, cache, key in calls.values():
            await until(lambda cache=cache, key=key: cache._web_cache.cache._home(key))

        # The node is frozen first, so that it has received the requests when the signal arrives.
        cluster.pause(0)
        with ThreadPoolExecutor(len(calls)) as pool:
            results = [asyncio.wrap_future(pool.submit(*call)) for call in calls.values()]
            await asyncio.wait(results, timeout=0.2)
            os.kill(cluster.nodes[0].pid, getattr(signal, fault))
            if fault == "SIGTERM":
                cluster.resume(0)
            await asyncio.gather(*results)

        assert {case: cache.get(key) for case, (_, cache, key) in calls.items()} == expected
        # The circuit breaker opens only after this logger has reported a failed call.
        assert [each.message for each in caplog.records if each.name.endswith("web_cache")] == []
