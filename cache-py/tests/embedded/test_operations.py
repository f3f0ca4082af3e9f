"""Tests that run each operation on the node, on the client and on their blocking forms."""

import asyncio
import datetime as dt
import json
import pickle
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from decimal import Decimal
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cache_support.embedded_nodes import free_ports, key_at, nodes
from cache_support.origin_servers import http_origin, needs_redis, redis_command, redis_server
from mesi_cache import (
    CacheClient,
    CacheNode,
    CacheUnavailable,
    KeyReused,
    ListingUnsupportedError,
    PickleSerializer,
    UnreadableValue,
    blocking,
)
from testkit.cluster import until

pytestmark = pytest.mark.full

FORMS = ("node", "client", "blocking node", "blocking client")
SECRET = PickleSerializer("secret")


class InThread:
    """An asynchronous view of a blocking cache."""

    def __init__(self, cache: Any) -> None:
        self.cache = cache

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *args, **kwargs: asyncio.to_thread(getattr(self.cache, name), *args, **kwargs)


class Pair:
    """Opens the cache under test, in one cluster with `other`, which is a plain node."""

    def __init__(self, form: str, root: Path, stack: AsyncExitStack) -> None:
        self._form, self._root, self._stack = form, root, stack
        self.other: CacheNode

    async def open(self, **options: Any) -> Any:
        addrs = [f"127.0.0.1:{port}" for port in free_ports(2)]
        urls = [f"http://{addr}" for addr in addrs]
        self.other = await self._enter(CacheNode(addrs[0], urls, data_dir=self._root / "0"))
        node_options = options if self._form.endswith("node") else {}
        node_class: Any = blocking.CacheNode if self._form == "blocking node" else CacheNode
        cache = await self._enter(
            node_class(addrs[1], urls, data_dir=self._root / "1", **node_options)
        )
        await until(lambda: bool(self.other.status()["ready"]), "the cluster is ready")
        await until(lambda: bool(self.other.status()["peers_connected"]), "the nodes are connected")
        if self._form.endswith("client"):
            client_class: Any = CacheClient if self._form == "client" else blocking.CacheClient
            cache = await self._enter(client_class(urls, timeout=20, **options))
        return cache

    async def _enter(self, cache: Any) -> Any:
        if isinstance(cache, CacheNode | CacheClient):
            return await self._stack.enter_async_context(cache)
        await asyncio.to_thread(cache.__enter__)
        self._stack.push_async_callback(asyncio.to_thread, cache.close)
        return InThread(cache)


@pytest.fixture(params=FORMS)
async def pair(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Pair]:
    async with AsyncExitStack() as stack:
        yield Pair(request.param, tmp_path, stack)


async def test_single_key_operations(pair: Pair) -> None:
    cache = await pair.open()
    for value in (b"", b"123", bytes(range(256))):
        await cache.set("binary", value)
        assert [await cache.get("binary") for _ in range(2)] == [value] * 2
        assert [await pair.other.get("binary") for _ in range(2)] == [value] * 2
    with pytest.raises(ValueError, match="mesi_"):
        await cache.set("k", {"$mesi_bytes": "aGk="})
    with pytest.raises(TypeError, match="serializer="):
        await cache.set("k", {"when": dt.date.today()})

    assert await cache.touch("k", 60) is False
    assert [await cache.add("k", n, ttl=dt.timedelta(minutes=1)) for n in (1, 2)] == [True, False]
    assert 0 < await cache.ttl("k") <= 60
    assert await cache.touch("k", dt.timedelta(hours=1)) is True
    assert 60 < (await pair.other.ttl("k") or 0) <= 3600
    assert await cache.touch("k", None) is True
    assert (await pair.other.get("k"), await pair.other.ttl("k")) == (1, None)

    assert [await cache.incr("n", idempotency_key="a") for _ in range(2)] == [1, 1]
    with pytest.raises(KeyReused):
        await cache.add("n", 5, idempotency_key="a")
    with pytest.raises(TypeError, match="timedelta"):
        await cache.set("k", 1, ttl="60")


async def test_long_keys_and_clearing(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesi_cache.node.key_listing.PAGE_SIZE", 7)
    monkeypatch.setattr("mesi_cache.node.compound.CLEAR_STEP_S", 0)
    cache = await pair.open()
    long_keys = [f"a:{'é' * 5000}{suffix}" for suffix in "xy"]
    values = {key: key[-1] for key in (*long_keys, *(f"a:{n}" for n in range(40)), "a", "a;", "b")}
    assert (await cache.set_many(values)).keys() == values.keys()
    assert await pair.other.get_many(values) == await cache.get_many(values) == values
    assert await cache.get(long_keys[1]) == "y"
    assert await cache.delete_many(["a:0", long_keys[0], "absent"]) == 2
    with pytest.raises(TypeError, match="list of keys"):
        await cache.delete_many("ab")
    assert await cache.incr("a:n", idempotency_key="kept") == 1
    assert await cache.clear("a:") == 41
    assert list(await pair.other.get_many(values)) == ["a", "a;", "b"]
    assert await cache.clear() == 3
    assert await pair.other.get_many(values) == await cache.get_many(values) == {}
    with pytest.raises(KeyReused):  # Idempotency keys are not cleared.
        await cache.delete("b", idempotency_key="kept")


executed: list[str] = []


class Exploit:
    def __reduce__(self) -> tuple[Any, ...]:
        return _record_execution, ()


def _record_execution() -> None:
    executed.append("code")


async def test_pickles_are_signed(pair: Pair) -> None:
    cache = await pair.open(serializer=PickleSerializer("new", fallback_secrets=["secret"]))
    value = {"when": dt.date(2026, 1, 2), (1, 2): {Decimal("1.50")}, "flag": True}
    await cache.set("k", value)
    assert await cache.get("k") == value
    await cache.set("n", 41)
    assert await cache.incr("n") == 42
    await pair.other.set("old", SECRET.dumps(value))
    assert await cache.get("old") == value
    payload = pickle.dumps(Exploit())
    for forged in (payload, bytes(32) + payload, PickleSerializer("guess").dumps(Exploit())):
        await pair.other.set("k", forged)
        with pytest.raises(UnreadableValue, match="signature"):
            await cache.get("k")
    assert not executed


def test_unsigned_pickle_is_refused() -> None:
    for unsafe in (pickle, "pickle"):
        with pytest.raises(ValueError, match="PickleSerializer"):
            CacheClient(serializer=unsafe)  # type: ignore[arg-type]  # deliberately wrong
    CacheClient(serializer=json)


@pytest.mark.parametrize("value", [{"point": (1, 2)}, {1: "one"}])
async def test_value_that_the_serializer_would_change_is_refused(pair: Pair, value: Any) -> None:
    cache = await pair.open(serializer=json)
    await cache.set("k", {"point": [1, 2]})
    with pytest.raises(TypeError, match="cannot restore its types"):
        await cache.set("k", value)
    assert await cache.get("k") == {"point": [1, 2]}


async def test_memoize(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesi_cache.client.memoize.circuit_breaker.REQUEST_TIMEOUT_S", 30.0)
    cache = await pair.open(serializer=SECRET)
    calls: list[int] = []

    def load(number: int) -> Any:
        calls.append(number)
        return range(number) if number < 10 else "x" * (2 << 20)

    async def load_async(number: int) -> Any:
        return load(number)

    if isinstance(cache, InThread):
        memoized: Any = InThread(cache.cache.memoize(prefix="f", ttl=dt.timedelta(1))(load))
        call = memoized.__getattr__("__call__")
    else:
        call = memoized = cache.memoize(prefix="f", ttl=dt.timedelta(1))(load_async)
    assert await asyncio.gather(call(1), call(1)) == [range(1)] * 2
    assert [await call(2), await call(2)] == [range(2)] * 2
    assert await memoized.invalidate(1) is True
    assert [await call(1), await call(2)] == [range(1), range(2)]
    assert calls == [1, 2, 1]
    await memoized.invalidate_all()
    for _ in range(2):
        assert [await call(1), await call(2)] == [range(1), range(2)]
    assert calls == [1, 2, 1, 1, 2]
    assert len(await call(10)) == 2 << 20  # A client cannot store a result of this size.

    stored = await pair.other.get("f:[2]")
    await pair.other.set("f:[2]", {**stored, "serialized": "AAAA"})  # An invalid signature.
    calls.clear()
    assert [await call(2), await call(2)] == [range(2)] * 2
    assert calls == [2]


async def test_node_turns_an_outage_into_a_miss(tmp_path: Path) -> None:
    async with nodes(2, tmp_path, miss_on_outage=True, lease_ms=300) as (a, b):
        local, remote = key_at([a, b], 0), key_at([a, b], 1)
        await b.set_many({local: 1, remote: 2})
        await b.stop()
        assert await a.get(remote, "miss") == "miss"
        assert await a.get_many([local, remote]) == {local: 1}
        with pytest.raises(CacheUnavailable):
            await a.delete(remote)


@pytest.mark.parametrize("store", ["", "memory"])
async def test_clear_finds_saved_and_uncached_keys(tmp_path: Path, store: str) -> None:
    keys = [f"{prefix}{n}" for prefix in ("a", "b%", "b_") for n in range(900)]
    # All nodes share one event loop, so a single batch could exceed the timeout of a call.
    batches = [keys[start : start + 100] for start in range(0, len(keys), 100)]
    async with nodes(3, tmp_path, capacity=10, store=store or None, lease_ms=5000) as (a, b, c):
        for batch in batches:
            await a.set_many(dict.fromkeys(batch, 1))
        for node in (a, b, c):
            await node._member.require_node()._memory.checkpoints.save()
        assert await b.clear("b%") == 900
        assert sum([len(await c.get_many(batch)) for batch in batches]) == 1800


@needs_redis
async def test_clear_covers_keys_that_only_redis_has(tmp_path: Path) -> None:
    async with (
        redis_server(tmp_path) as port,
        nodes(2, tmp_path, store=f"redis://127.0.0.1:{port}") as (a, b),
    ):
        await redis_command(port, "MSET", "mesi_cache:a:1", "1", "mesi_cache:b", "1", "a:2", "1")
        await a.set("a:3", b"\xff")
        assert await b.clear("a:") == 2
        assert await a.get_many(["a:1", "a:3", "b"]) == {"b": 1}

        async def is_deleted() -> bool:
            return await redis_command(port, "EXISTS", "mesi_cache:a:1", "a:2") == b":1\r\n"

        await until(is_deleted, "Redis has only the other application's key")


async def test_oversized_value_at_origin_can_be_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mesi_cache.storage.origin.origins.MAX_VALUE_BYTES", 3000)
    async with (
        http_origin() as origin,
        nodes(1, tmp_path, store=origin.url, max_body_bytes=2000) as (node,),
        CacheClient(node.url, timeout=20) as client,
    ):
        for cache, key in ((node, "a"), (client, "b")):
            origin.values[key] = b"x" * 5000
            with pytest.raises(UnreadableValue, match="too large"):
                await cache.get(key)
            await cache.set(key, 1)
            assert await cache.get(key) == 1
            with pytest.raises(ListingUnsupportedError):
                await cache.clear()


async def test_bytes_stay_unchanged_and_json_must_be_unicode(tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (node,), aiohttp.ClientSession(node.url) as http:
        for content_type, content in (
            ("text/csv; charset=windows-1252", b"caf\xe9;5\x80"),
            ("text/plain; charset=utf-16", b"\xff\xfeh\x00i\x00"),
            ("image/png; charset=binary", b"\x89PNG"),
            ("application/json; charset=iso-8859-1", b'"caf\xe9"'),
            ("application/json; charset=utf-8", b"\xef\xbb\xbf\xff"),  # The fast path.
        ):
            headers = {"Content-Type": content_type}
            async with http.put("/bytes?key=f", data=content, headers=headers) as response:
                assert response.status == 200
            async with http.get("/bytes?key=f", headers=headers) as response:
                assert await response.read() == content
        for charset, status, value in (("iso-8859-1", 400, None), ("utf-16", 200, "café")):
            body = f'{{"key":"{charset}","value":"café"}}'.encode(charset)
            headers = {"Content-Type": f"application/json; charset={charset}"}
            async with http.post("/write", data=body, headers=headers) as response:
                assert (response.status, await node.get(charset)) == (status, value)


async def test_http_routes(tmp_path: Path) -> None:
    long_key = "k" * 1000
    async with nodes(1, tmp_path) as (node,), aiohttp.ClientSession(node.url) as http:

        async def post(path: str, **body: object) -> tuple[int, Any]:
            async with http.post(path, json=body) as response:
                return response.status, await response.json()

        async with http.put("/bytes?key=b&ttl_ms=60000", data=b"\x00\xff") as response:
            assert await response.json() == {"status": "ok", "key": "b", "version": 1}
        async with http.get("/bytes?key=b") as response:
            assert await response.read() == await node.get("b") == b"\x00\xff"
        async with http.get("/read?key=b") as response:
            assert (await response.json())["value"] == {"$mesi_bytes": "AP8="}
        assert [(await post("/add", key=long_key, value=n))[0] for n in (1, 2)] == [200, 409]
        async with http.get(f"/read?key={long_key}") as response:
            assert (await response.json())["key"] == long_key
        assert await node.get(long_key) == 1
        for key, status in ((long_key, 409), ("absent", 404)):
            async with http.get(f"/bytes?key={key}") as response:
                assert response.status == status
        for path, body in (
            ("/clear", {}),
            ("/clear", {"prefix": "é" * 101}),
            ("/clear", {"prefix": "\x00"}),
            ("/clear", {"prefix": "", "cursor": "ox"}),
            ("/touch", {"key": "b"}),
            ("/write", {"key": "é" * 32_769, "value": 1}),
            ("/mdelete", {"keys": [""]}),
        ):
            assert (await post(path, **body))[0] == 400, (path, body)
        assert await post("/clear", prefix="") == (
            200,
            {"status": "ok", "deleted": 2, "next": None},
        )
