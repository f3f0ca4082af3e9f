"""Keys at a real HTTP origin, which maps them onto the files of a directory."""

import asyncio
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import aiohttp
import pytest

from cache_support.embedded_nodes import nodes
from cache_support.fake_origin import FakeOrigin
from cache_support.origin_servers import WebDav, needs_nginx, nginx_origin
from mesi_cache import CacheClient, CacheNode, CacheUnavailable, blocking
from mesi_cache.core.records import Record
from mesi_cache.core.stored_form import MAX_BATCH
from mesi_cache.storage.origin.origin_file import OriginFile
from mesi_cache.storage.origin.origin_store import OriginStore
from mesi_cache.storage.origin.origins import HttpOrigin
from mesi_cache.storage.store import EXPIRY_GRACE_MS, SaveBatch, StoreUnavailableError
from testkit.cluster import free_port

pytestmark = [needs_nginx, pytest.mark.cluster, pytest.mark.full]

FILES = {"private/keys": b'"secret"', "cache/user/7": b'"a"'}
UNSAFE_KEYS = (
    *("../private/keys", "../private/new", "user/../../private/keys", "..", "."),
    *("user//7", "user/./7", "/user/7", "user/", "..\\private\\keys", "../" + "x" * 300),
)


@pytest.fixture
async def origin(tmp_path: Path) -> AsyncIterator[WebDav]:
    async with nginx_origin(tmp_path, FILES) as origin:
        yield origin


@pytest.fixture
async def node(origin: WebDav, tmp_path: Path) -> AsyncIterator[CacheNode]:
    """Run a node that writes through, and caches only the latest key."""
    async with nodes(1, tmp_path, store=origin.url, write_policy="through", capacity=1) as (node,):
        yield node


async def test_every_route_rejects_an_unsafe_key(origin: WebDav, node: CacheNode) -> None:
    once = {"Idempotency-Key": "once"}
    async with aiohttp.ClientSession(node.url) as http:
        for key in UNSAFE_KEYS:
            write, keys = {"key": key, "value": 1}, ["user/7", key]
            for request in (
                *(
                    http.get(path, params={"key": key})
                    for path in ("/read", "/bytes", "/directory")
                ),
                http.put("/bytes", params={"key": key}, data=b"1"),
                *(http.post(path, json=write) for path in ("/write", "/add")),
                http.post("/write", json=write, headers=once),
                http.post("/cas", json=write | {"expected_version": 1}),
                *(http.post(path, json={"key": key}) for path in ("/delete", "/incr")),
                http.post("/touch", json={"key": key, "ttl_ms": 1}),
                *(http.post(path, json={"keys": keys}) for path in ("/mread", "/mdelete")),
                http.post("/mwrite", json={"items": [{"key": "user/7", "value": 1}, write]}),
            ):
                async with request as response:
                    body = await response.json()
                    assert (response.status, body["error"]) == (400, "Unsafe key"), response.url
        assert origin.read_files() == FILES
        async with http.post("/write", json={"key": "k", "value": 1}, headers=once) as response:
            assert response.status == 200  # The rejected writes have not used the idempotency key.


@pytest.mark.parametrize("is_embedded", [True, False])
async def test_python_api_rejects_an_unsafe_key(
    origin: WebDav, node: CacheNode, is_embedded: bool
) -> None:
    async with CacheClient(node.url, miss_on_outage=True, capacity=10) as client:
        cache, key = node if is_embedded else client, "user//7"
        keys = ["user/7", *map(str, range(MAX_BATCH)), key]  # A client needs two requests.
        for call in (
            *(method(key) for method in (cache.get, cache.entry, cache.delete, cache.incr)),
            *(method(key, 1) for method in (cache.set, cache.add, cache.touch)),
            cache.cas(key, 1, "b"),
            cache.get_many(keys),
            cache.set_many(dict.fromkeys(keys, "b")),
            cache.delete_many(keys),
        ):
            with pytest.raises(ValueError, match="remove that segment"):
                await call
    assert origin.read_files() == FILES


async def test_blocking_node_rejects_an_unsafe_key(origin: WebDav, tmp_path: Path) -> None:
    def read() -> None:
        with blocking.CacheNode(
            f"127.0.0.1:{free_port()}", data_dir=tmp_path / "d", store=origin.url
        ) as cache:
            cache.get("../private/keys")

    with pytest.raises(ValueError, match="remove that segment"):
        await asyncio.to_thread(read)


async def test_memoize_accepts_any_text(origin: WebDav, node: CacheNode) -> None:
    texts, calls = ["https://a/b", "https://a//b", "/../../private/new", "a\\..\\b"], []

    @node.memoize(ttl=60, prefix="page")
    async def fetch(text: str) -> str:
        calls.append(text)
        return text

    assert [await fetch(text) for text in texts * 2] == texts * 2
    assert calls == texts
    assert [name for name in origin.read_files() if name.startswith("private")] == ["private/keys"]


async def test_each_safe_key_has_its_own_file(origin: WebDav, node: CacheNode) -> None:
    keys = ["user/8", "user%2F8", "%2e%2e/x", "...", "a b", "a+b", "a?b", "a#b", "a;b", "a\\b", "é"]
    await node.set_many({key: number for number, key in enumerate(keys)})
    written = {f"cache/{key}": b"%d" % number for number, key in enumerate(keys)}
    assert origin.read_files() == FILES | written
    assert await node.delete_many(keys) == len(keys)
    assert origin.read_files() == FILES


async def test_key_that_names_a_directory_fails_alone(origin: WebDav, node: CacheNode) -> None:
    for call in (node.get("user"), node.set("user", 1), node.delete("user")):
        with pytest.raises(CacheUnavailable, match="names a directory"):
            await call
    assert await node.get("user/7") == "a"
    assert origin.read_files() == FILES


async def test_other_stores_accept_any_segment(tmp_path: Path) -> None:
    values = {key: number for number, key in enumerate(UNSAFE_KEYS)}
    async with nodes(1, tmp_path) as (node,), CacheClient(node.url) as client:
        await client.set_many(values)
        assert await node.get_many(values) == values


async def test_unsafe_keys_of_the_last_release_never_reach_the_origin(
    origin: WebDav, tmp_path: Path
) -> None:
    """0.8.0 accepts such keys, so it can forward them, or leave them in a data directory."""
    now_ms = int(time.time() * 1000)
    later_ms = now_ms + 1000 + 2 * EXPIRY_GRACE_MS
    pending = {"../private/new": Record(b"1", 1), "user//7": Record(None, 2)}
    file, earlier_origin = OriginFile(tmp_path / "memory.db", "me", "origin"), FakeOrigin()
    earlier_origin.failing_keys = set(pending)
    with ThreadPoolExecutor(1) as thread:
        records = [*pending.items(), ("user/./7", Record(b'"a"', 1, now_ms + 1000))]
        await OriginStore(earlier_origin, file, thread, thread).save(
            SaveBatch(records, [], [], now_ms)
        )
        store = OriginStore(HttpOrigin(origin.url, 1000), file, thread, thread)
        await store.save(SaveBatch([], [], [], later_ms))
        assert await store.load(list(pending)) == list(pending.values())
        (forwarded,) = await store.load(["../private/keys"])
        await store.stop()
    assert isinstance(forwarded, StoreUnavailableError)
    assert (store.pending_count, store.outage_reason, file.expired_at_origin(later_ms)) == (
        0,
        "",
        {},
    )
    assert "keeping it in the data directory" in str(store.warnings)
    store.close()
    assert origin.read_files() == FILES
