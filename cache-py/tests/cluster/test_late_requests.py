"""A request that reaches its node after the call has ended must not replace a later write."""

import asyncio
import secrets
from contextlib import closing, suppress

import pytest

from cache_support.processes import LONG_LEASE, argv, wait_for_backups
from mesi_cache import CacheClient, CacheUnavailable, blocking
from testkit.cluster import Cluster, until, until_blocking
from testkit.cluster.client_calls import public_methods
from testkit.cluster.late_requests import Ending, LateRequests

pytestmark = [pytest.mark.cluster, pytest.mark.full]


# `add` and `cas` write an absent key, which the later write deletes. The others find the value 1.
WRITES = {
    "set": lambda cache, key, **options: cache.set(key, 2, **options),
    "add": lambda cache, key, **options: cache.add(key, 2, **options),
    "cas": lambda cache, key, **options: cache.cas(key, 0, 2, **options),
    "incr": lambda cache, key, **options: cache.incr(key, **options),
    "delete": lambda cache, key, **options: cache.delete(key, **options),
    "touch": lambda cache, key: cache.touch(key, 600),
    "set_many": lambda cache, key: cache.set_many({f"{key}-other": 2, key: 2}),
    "delete_many": lambda cache, key: cache.delete_many([f"{key}-other", key]),
    "clear": lambda cache, key: cache.clear(key),
}
WITH_IDEMPOTENCY_KEY = ["set", "add", "cas", "incr", "delete"]
OTHER_METHODS = {"get", "get_many", "entry", "ttl", "rows", "memoize", "close"}
BLOCKING_HELPERS = {"inner", "reset_state"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    async def start():
        await nodes.start_all()
        await wait_for_backups(nodes)

    with closing(Cluster(argv(LONG_LEASE), 3, root=tmp_path_factory.mktemp("nodes"))) as nodes:
        nodes.prepare()
        asyncio.run(start())
        yield nodes


@pytest.fixture
def relay(cluster):
    with closing(LateRequests(cluster.url(0).removeprefix("http://"))) as late_requests:
        yield late_requests


@pytest.fixture
def observer(cluster):
    with blocking.CacheClient(cluster.urls, timeout=30) as cache:
        yield cache


def is_write(data):
    return b"write_id=" in data or b"Idempotency-Key" in data or b"/clear" in data


def check_result(result, ending):
    if ending is Ending.TIMED_OUT:
        assert isinstance(result, CacheUnavailable), result
        assert not result.definite
        assert "may still" in str(result)
    elif ending is Ending.INTERRUPTED:
        assert isinstance(result, KeyboardInterrupt), result
    else:
        assert not isinstance(result, BaseException), result


def repeat_until_done(relay, function):
    """Repeat a call, because a short timeout can end before an earlier `clear` has drained."""

    def attempt():
        with suppress(CacheUnavailable):
            relay.call(function)
            return True
        return False

    until_blocking(attempt)


@pytest.mark.parametrize("client_class", [CacheClient, blocking.CacheClient])
def test_every_method_is_classified(client_class):
    assert public_methods(client_class) - OTHER_METHODS - BLOCKING_HELPERS == WRITES.keys()


@pytest.mark.parametrize("ending", Ending)
@pytest.mark.parametrize("client_class", [CacheClient, blocking.CacheClient], ids=["async", "sync"])
@pytest.mark.parametrize(
    ("method", "has_key"),
    [*((name, False) for name in WRITES), *((name, True) for name in WITH_IDEMPOTENCY_KEY)],
)
def test_late_request_leaves_the_later_write(
    relay, observer, client_class, method, has_key, ending
):
    key, needs_absent_key = secrets.token_hex(8), method in ("add", "cas")
    options = {"idempotency_key": key} if has_key else {}
    timeout_s = 0.5 if ending is Ending.TIMED_OUT else 30
    cache = client_class(relay.address, route_to_home=False, timeout=timeout_s)
    if not needs_absent_key:
        observer.set(key, 1)
    repeat_until_done(relay, lambda: cache.get(key))  # A new client tries each node only once.

    result = relay.call_with_late_request(
        lambda: WRITES[method](cache, key, **options), ending, is_write
    )
    repeat_until_done(relay, lambda: cache.delete(key) if needs_absent_key else cache.set(key, 7))
    confirmed = observer.entry(key)
    relay.release()
    relay.call(cache.close)

    check_result(result, ending)
    assert observer.entry(key) == confirmed


@pytest.mark.parametrize("later_method", ["set_many", "delete", "delete_many", "clear"])
def test_every_kind_of_later_write_cancels_all_earlier_ones(relay, observer, later_method):
    key = secrets.token_hex(8)
    cache = blocking.CacheClient(relay.address, route_to_home=False, timeout=30)
    for earlier_key in (key, f"{key}-other"):
        relay.call_with_late_request(
            lambda k=earlier_key: cache.set(k, "late"), Ending.INTERRUPTED, is_write
        )
    WRITES[later_method](cache, key)
    confirmed = observer.get_many([key, f"{key}-other"])
    relay.release()
    cache.close()
    if later_method == "delete":
        confirmed[f"{key}-other"] = "late"  # Nothing has replaced this write.
    assert observer.get_many([key, f"{key}-other"]) == confirmed


def test_write_just_after_task_cancel_is_not_replaced(relay, observer):
    key = secrets.token_hex(8)

    async def cancel_and_write():
        async with CacheClient(relay.address, route_to_home=False, timeout=30) as cache:
            relay.hold(is_write)
            task = asyncio.create_task(cache.set(key, "late"))
            await until(lambda: relay.held_count)
            task.cancel()
            await cache.set(key, "new")

    relay.call(cancel_and_write)
    relay.release()
    assert observer.get(key) == "new"


def test_interrupted_write_can_be_repeated_with_its_idempotency_key(relay, observer):
    key = secrets.token_hex(8)
    with blocking.CacheClient(relay.address, route_to_home=False, timeout=30) as cache:
        relay.call_with_late_request(
            lambda: cache.incr(key, idempotency_key=key), Ending.INTERRUPTED, is_write
        )
        assert cache.incr(key, idempotency_key=key) == 1
        relay.release()
    assert observer.get(key) == 1


@pytest.mark.parametrize("ending", [Ending.RETRIED, Ending.INTERRUPTED])
@pytest.mark.parametrize("method", ["delete", "clear"])
def test_django_backends_of_all_threads_share_the_guarantee(relay, monkeypatch, method, ending):
    pytest.importorskip("django")
    from mesi_cache import django
    from mesi_cache.blocking import shared_caches

    monkeypatch.setattr(django, "_get_secrets", lambda: ("secret", ()))
    monkeypatch.setattr(shared_caches, "_clients", {})
    options = {"namespace": secrets.token_hex(8), "route_to_home": False, "timeout": 30}
    first, second = (django.ClientCache(relay.address, {"OPTIONS": options}) for _ in range(2))
    write = first.clear if method == "clear" else lambda: first.delete("key")

    check_result(relay.call_with_late_request(write, ending, is_write), ending)
    relay.call(lambda: asyncio.to_thread(second.set, "key", "new"))
    relay.release()

    assert first.get("key") == "new"
    first._web_cache.cache.close()
