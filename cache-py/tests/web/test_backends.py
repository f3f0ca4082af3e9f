"""Tests of the Django backends with a real node, including unreadable values and outages."""

import asyncio
import json
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from cache_support.embedded_nodes import free_ports
from mesi_cache.blocking import (
    CacheNode,
    CacheUnavailable,
    PickleSerializer,
    shared_caches,
    web_cache,
)
from mesi_cache.errors import NotAnInteger, ValueTooLarge

pytestmark = [pytest.mark.full, pytest.mark.cluster]

type CreateBackend = Callable[..., Any]


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with CacheNode(address, data_dir=tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.mark.parametrize("is_async", [False, True])
def test_get_or_set_replaces_an_unreadable_value(
    create_backend: CreateBackend, url: str, is_async: bool
) -> None:
    create_backend(url, signer="old").set("menu", "outdated", None)
    cache = create_backend(url, signer="new")
    results = iter(["first", "second"])

    def get_or_set() -> Any:
        arguments = "menu", lambda: next(results), None
        return (
            asyncio.run(cache.aget_or_set(*arguments)) if is_async else cache.get_or_set(*arguments)
        )

    assert [get_or_set(), get_or_set()] == ["first", "first"]


def test_add_respects_a_lock_that_was_signed_with_another_secret(
    create_backend: CreateBackend, url: str
) -> None:
    assert create_backend(url, signer="new").add("lock", "worker 1")
    assert not create_backend(url, signer="old").add("lock", "worker 2")


def test_add_replaces_an_unreadable_value_after_a_miss(
    create_backend: CreateBackend, url: str
) -> None:
    create_backend(url, signer="old").set("banner", "outdated", None)
    first, second = (create_backend(url, signer="new") for _ in range(2))
    assert (first.get("banner"), second.has_key("banner")) == (None, False)
    assert (first.add("banner", "first"), second.add("banner", "second")) == (True, False)
    assert second.get("banner") == "first"


@pytest.mark.parametrize("is_taken_again", [False, True])
def test_add_replaces_only_the_value_that_was_a_miss(
    create_backend: CreateBackend, url: str, is_taken_again: bool
) -> None:
    old, new = (create_backend(url, signer=signer) for signer in ("old", "new"))
    old.set("job", "held")
    assert new.get("job") is None
    old.delete("job")
    if is_taken_again:
        assert old.add("job", "held")
    assert new.add("job", "mine") != is_taken_again


def test_get_or_set_keeps_a_value_that_was_written_meanwhile(
    create_backend: CreateBackend, url: str
) -> None:
    old, new = (create_backend(url, signer=signer) for signer in ("old", "new"))
    old.set("report", "first")
    assert new.get_or_set("report", lambda: old.set("report", "second") or "mine") == "mine"
    assert old.get("report") == "second"


@pytest.mark.parametrize(
    ("value", "delta"), [(1.5, 1), (1, 0.5), (1, 2**53 + 1), (2**63 - 1, 1), (None, 0.5)]
)
def test_flask_inc_adds_numbers_that_a_node_cannot(
    create_backend: CreateBackend, url: str, value: Any, delta: Any
) -> None:
    pytest.importorskip("flask_caching")
    from mesi_cache.flask import ClientCache

    shared = web_cache.WebCache(url, {}, "flask:", lambda: ("s", ()), is_embedded=False)
    cache = ClientCache(shared)
    cache.delete("number")
    if value is not None:
        cache.set("number", value)
    assert cache.inc("number", delta) == cache.get("number") == (value or 0) + delta
    assert (shared.cache.ttl("flask:number") is None) == (value is None)
    cache.set("number", "text")
    with pytest.raises(NotAnInteger):
        cache.inc("number", delta)


@pytest.mark.parametrize("delta", [1, -1, 0.5])
def test_counter_that_flask_creates_does_not_expire(
    create_backend: CreateBackend, url: str, delta: Any
) -> None:
    pytest.importorskip("flask_caching")
    from mesi_cache.flask import ClientCache

    shared = web_cache.WebCache(url, {}, f"flask{delta}:", lambda: ("s", ()), is_embedded=False)
    cache = ClientCache(shared)
    assert (cache.inc("up", delta), cache.dec("down", delta)) == (delta, -delta)
    assert (shared.ttl("up"), shared.ttl("down")) == (None, None)


def test_django_accepts_a_timeout_as_a_string(create_backend: CreateBackend, url: str) -> None:
    cache = create_backend(url)
    cache.set("text-timeout", 1, "600")
    assert 300 < cache.ttl("text-timeout") <= 600


def test_incr_is_one_request_on_a_busy_counter(create_backend: CreateBackend, url: str) -> None:
    def count_writes() -> tuple[int, int]:
        with urlopen(f"{url}/metrics") as response:  # noqa: S310 - the test's own node
            metrics = json.load(response)
        return metrics["writes"], metrics["reads"]

    cache = create_backend(url)
    cache.set("busy", 0, 100)
    writes, reads = count_writes()
    with ThreadPoolExecutor(16) as threads:
        assert sorted(threads.map(cache.incr, ["busy"] * 160)) == list(range(1, 161))
    assert count_writes() == (writes + 160, reads)
    assert cache._web_cache.cache.ttl("django::1:busy") is not None


@pytest.mark.parametrize(
    ("value", "delta"),
    [(1.5, 1), (1, 0.5), (True, 1), (Decimal(2), 1), (2**63 - 1, 1), (2**70, -1), (1, 2**60)],
)
def test_incr_adds_numbers_that_a_node_cannot(
    create_backend: CreateBackend, url: str, value: Any, delta: Any
) -> None:
    cache = create_backend(url)
    cache.set("number", value)
    assert cache.incr("number", delta) == cache.get("number") == value + delta


def test_incr_does_not_create_a_key(create_backend: CreateBackend, url: str) -> None:
    cache = create_backend(url)
    cache.set("deleted", 1)
    cache.delete("deleted")
    with pytest.raises(ValueError, match="not found"):
        cache.incr("deleted")
    assert not cache.has_key("deleted")


def test_warning_about_a_large_value_names_the_limit(
    create_backend: CreateBackend, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    create_backend(url).set("page", "x" * 800_000)
    assert "1066" in caplog.text  # The beginning of the size in base64.
    assert "--max_body_bytes=1048576" in caplog.text


@pytest.mark.parametrize("prefix", ["shop", ""])
def test_clear_rejects_a_prefix_without_a_separator(
    create_backend: CreateBackend, url: str, prefix: str
) -> None:
    def create(namespace: str) -> web_cache.WebCache:
        return web_cache.WebCache(url, {}, namespace, lambda: ("s", ()), is_embedded=False)

    create("shop2_").set("key", 1, None)
    with pytest.raises(ValueError, match="CACHE_KEY_PREFIX"):
        create(prefix).clear()
    assert create("shop2_").clear() == 1


def test_incr_version_keeps_a_value_that_it_cannot_copy(
    create_backend: CreateBackend, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(*_: object, **__: object) -> None:
        raise ValueTooLarge(413, {"error": "Value too large"})

    cache = create_backend(url)
    cache.set("moved", 1)
    monkeypatch.setattr(cache._web_cache.cache, "set", reject)
    assert (cache.incr_version("moved"), cache.get("moved")) == (None, 1)


def test_incr_treats_an_unreadable_value_as_absent(create_backend: CreateBackend, url: str) -> None:
    create_backend(url, signer="old").set("total", 1.5)
    with pytest.raises(ValueError, match="not found"):
        create_backend(url, signer="new").incr("total")


def test_incr_distinguishes_an_outage_from_an_absent_key(
    create_backend: CreateBackend, url: str
) -> None:
    # Applications respond to ValueError by resetting the counter.
    with pytest.raises(ValueError, match="not found"):
        create_backend(url, miss_on_outage=True).incr("absent")
    unreachable = create_backend(f"127.0.0.1:{free_ports(1)[0]}", miss_on_outage=True, timeout=0.2)
    with pytest.raises(CacheUnavailable):
        unreachable.incr("attempts")


@pytest.mark.filterwarnings("ignore:Cache key contains characters")
def test_distinct_keys_never_collide(create_backend: CreateBackend, url: str) -> None:
    keys = ["\x00", "\uffff", "\uffff0000", "\uffff\x00", "\x00\uffff", "\udc80", "\udc81"]
    values = {f"name:{key}": index for index, key in enumerate(keys)}
    cache = create_backend(url)
    assert cache.set_many(values) == []
    assert cache.get_many(values) == values
    assert cache.delete_prefix("name:\x00") == 2


def test_clear_spares_a_namespace_with_a_longer_name(
    create_backend: CreateBackend, url: str
) -> None:
    shop, shop2 = (create_backend(url, namespace=name) for name in ("shop", "shop2"))
    shop.set("key", 1)
    shop2.set("key", 2)
    shop.clear()
    assert (shop.get("key"), shop2.get("key")) == (None, 2)


def test_embedded_aliases_never_start_a_second_node(
    create_backend: CreateBackend, tmp_path: Path
) -> None:
    from django.core.exceptions import ImproperlyConfigured

    addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
    first, second = (
        create_backend(
            location, "EmbeddedCache", data_dir=tmp_path, serializer=PickleSerializer("s")
        )
        for location in (addresses, addresses[::-1])
    )
    assert first._web_cache.cache is second._web_cache.cache
    with pytest.raises(ImproperlyConfigured, match="capacity"):
        create_backend(addresses, "EmbeddedCache", data_dir=tmp_path, capacity=5)


def test_backends_of_all_threads_share_a_client(create_backend: CreateBackend, url: str) -> None:
    assert create_backend(url)._web_cache.cache is create_backend(url)._web_cache.cache


def test_warnings_do_not_reveal_keys(
    create_backend: CreateBackend, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    key = "session-k3x9'q7"
    create_backend(url, signer="old").set(key, "outdated")
    cache = create_backend(url, signer="new")
    unreachable = create_backend("127.0.0.1:1", ignore_write_errors=True, timeout=0)
    assert cache.get(key) is None
    assert cache.get_or_set(key, 1) == 1
    assert not cache.add(key, "x" * 2_000_000)
    cache.set(key, "x" * 2_000_000)
    unreachable.set(key, 1)
    unreachable.set_many({key: 1})
    assert len([record for record in caplog.records if record.name == web_cache.__name__]) == 6
    assert "k3x9" not in caplog.text


def test_ttl_has_the_results_of_django_redis(create_backend: CreateBackend, url: str) -> None:
    cache = create_backend(url, namespace="ttl", capacity=10)
    cache.set("brief", 1, 1000, version=2)
    cache.set("forever", 1, None)
    assert cache.ttl("brief", version=2) in range(500, 1001)
    assert (cache.ttl("forever"), cache.ttl("brief")) == (None, 0)


def test_delete_pattern_accepts_only_a_prefix(create_backend: CreateBackend, url: str) -> None:
    cache, keys = create_backend(url, namespace="pattern"), ["a:1", "a:2", "ab", "a*[1]"]
    cache.set_many(dict.fromkeys(keys, 1))
    for pattern in ("", "ab", "*b", "a*1*", "a?*", "a[:b]*", "a\\*"):
        with pytest.raises(ValueError, match=re.escape(repr(pattern))):
            cache.delete_pattern(pattern)
    assert cache.delete_pattern("a:*", version=2) == cache.delete_pattern("*", prefix="x") == 0
    assert cache.delete_pattern("a:*", itersize=10) == 2
    assert cache.delete_pattern("a\\*\\[*") == 1
    assert cache.get_many(keys) == {"ab": 1}
    assert cache.delete_pattern("*") == 1


def test_threads_that_start_together_share_one_client(monkeypatch: pytest.MonkeyPatch) -> None:
    barrier, client_class = threading.Barrier(2), shared_caches.CacheClient

    def create_client_together(*args, **kwargs):
        barrier.wait(60)
        return client_class(*args, **kwargs)

    def create_backend(_):
        return web_cache.WebCache(
            "127.0.0.1:1", {}, "shop:", lambda: ("secret", []), is_embedded=False
        )

    monkeypatch.setattr(shared_caches, "CacheClient", create_client_together)
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(create_backend, range(2))
    assert first.cache is second.cache


@pytest.mark.parametrize("template", ["{key}:1", "{key}a", "{digest}", "{letters}"])
def test_key_function_that_hides_prefixes_is_reported(create_backend, url, template):
    from django.core.exceptions import ImproperlyConfigured

    cache = create_backend(url)
    cache.key_func = lambda key, *_: template.format(
        key=key, digest=hash(key), letters=key.replace(":", "")
    )
    for delete in (cache.delete_prefix, cache.delete_pattern):
        with pytest.raises(ImproperlyConfigured, match="KEY_FUNCTION"):
            delete("a:*")
