"""Tests of the public API of `CacheNode`, with nodes in the test process.

A key's *home* is the node that stores it. The argument `once` is an idempotency key.
"""

import asyncio
import datetime as dt
import gc
import json
import logging
import math
import signal
import urllib.request
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cache_support.embedded_nodes import free_ports, key_at, nodes, wait_ready
from mesi_cache import (
    CacheNode,
    CacheUnavailable,
    ConfigError,
    Entry,
    KeyReused,
    NotAnInteger,
    VersionMismatch,
)
from mesi_cache.transport.wire import NewEpoch
from mesi_cache.vendor.nodekit.peers.link import Link
from testkit.cluster import until


async def test_reads_see_writes_from_other_node(tmp_path: Path) -> None:
    async with nodes(2, tmp_path) as (a, b):
        for home in (0, 1):
            key = key_at([a, b], home)
            for number in range(5):
                assert await a.set(key, {"n": number}) == 2 * number + 1
                assert await b.get(key) == {"n": number}
                assert await b.set(key, [number, None]) == 2 * number + 2
                assert await a.get(key) == [number, None]


async def test_hit_sends_no_message_and_returns_a_copy(tmp_path: Path) -> None:
    async with nodes(2, tmp_path) as (a, b):
        key = key_at([a, b], 1)
        await a.set(key, {"list": [1]})
        sent = a.metrics()["coherence_messages"]
        hits = a.metrics()["hits"]
        assert isinstance(hits, int)
        for _ in range(100):
            value = await a.get(key)
            assert value == {"list": [1]}
            value["list"].append(2)  # Must not affect the cached value.
        assert a.metrics()["hits"] == hits + 100
        assert a.metrics()["coherence_messages"] == sent


async def test_basic_operations(tmp_path: Path) -> None:
    async with nodes(2, tmp_path) as (a, b):
        assert await a.get("absent") is None
        assert await a.get("absent", "default") == "default"
        assert await a.entry("absent") is None
        assert await a.cas("k", 0, "one") == 1
        with pytest.raises(VersionMismatch) as mismatch:
            await b.cas("k", 0, "two")
        assert mismatch.value.version == 1
        entry = await b.entry("k")
        assert entry is not None
        assert (entry.value, entry.version, entry.ttl) == ("one", 1, None)
        assert await b.delete("k") is True
        assert await a.delete("k") is False
        assert await a.incr("n") == 1
        assert await b.incr("n", 41) == 42
        await a.set("session:0123456789", "x")
        with pytest.raises(NotAnInteger) as raised:
            await a.incr("session:0123456789")
        assert "0123456789" not in str(raised.value)
        versions = await a.set_many({f"m{n}": n for n in range(50)})
        assert set(versions.values()) == {1}
        many = await b.get_many([*(f"m{n}" for n in range(50)), "absent"])
        assert many == {f"m{n}": n for n in range(50)}
        await a.set("none", None)
        assert await b.get("none", "default") is None


async def test_idempotency_key_applies_write_once_across_nodes(tmp_path: Path) -> None:
    async with nodes(2, tmp_path) as (a, b):
        assert [await node.incr("n", 5, idempotency_key="one") for node in (a, b, a)] == [5, 5, 5]
        assert [await node.set("k", "x", idempotency_key="two") for node in (b, a)] == [1, 1]
        assert [await node.cas("k", 1, "y", idempotency_key="three") for node in (a, b)] == [2, 2]
        assert [await node.delete("k", idempotency_key="four") for node in (a, b)] == [True, True]
        for node in (a, b):
            with pytest.raises(KeyReused):
                await node.incr("n", 6, idempotency_key="one")
            for number in range(32):  # Reuse is also detected for keys with other homes.
                with pytest.raises(KeyReused):
                    await node.incr(f"other {number}", 5, idempotency_key="one")
        with pytest.raises(ValueError, match="idempotency_key"):
            await a.incr("n", idempotency_key="")
        assert await a.get("n") == 5
        # The internal records that reserve idempotency keys start with NUL, and are never cached.
        assert [
            key for key in a._member.require_node().machine.cache.lines if key.startswith("\x00")
        ] == []


async def test_ttl_is_visible_on_every_node(tmp_path: Path) -> None:
    async with nodes(2, tmp_path) as (a, b):
        await a.set("short", 1, ttl=0.3)
        await a.set("longer", 1, ttl=600)
        remaining = await b.ttl("longer")
        assert remaining is not None
        assert 500 < remaining <= 600
        await a.set("long", 1)
        assert await b.ttl("long") is None
        with pytest.raises(KeyError):
            await b.ttl("absent")

        for change in (a.cas("longer", 1, 2), b.incr("longer"), b.incr("new", ttl=600)):
            await change
        for key in ("longer", "new"):
            assert await a.ttl(key) is not None
        await a.cas("longer", 3, 4, ttl=None)
        assert await b.ttl("longer") is None

        async def expired() -> bool:
            return await b.get("short") is None and await a.get("short") is None

        await until(expired, "the value has expired on both nodes")
        assert await b.ttl("new") is not None


@pytest.mark.parametrize("key", ["", "x" * 65_537, "ö" * 32_769, "a\x00b"], ids=len)
async def test_invalid_key_is_rejected(key: str, tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (a,):
        for call in (a.get(key), a.set(key, 1), a.delete(key), a.get_many([key])):
            with pytest.raises(ValueError, match="key"):
                await call


async def test_invalid_arguments_are_rejected(tmp_path: Path) -> None:
    async with nodes(1, tmp_path, max_body_bytes=1000) as (a,):
        with pytest.raises(TypeError):
            await a.set("k", object())
        with pytest.raises(ValueError, match="max_body_bytes"):
            await a.set("k", "x" * 1000)
        for ttl in (0, -1, float("nan"), 1e12):
            with pytest.raises(ValueError, match="ttl"):
                await a.set("k", 1, ttl=ttl)
        for by in (True, 1.5, 1 << 60):
            with pytest.raises(ValueError, match="by"):
                await a.incr("k", by)  # type: ignore[arg-type]  # invalid on purpose
        with pytest.raises(TypeError):
            await a.get_many([1])  # type: ignore[list-item]  # invalid on purpose
        assert await a.get("k") is None


@pytest.mark.parametrize(
    ("value", "error", "message"),
    [
        (math.inf, ValueError, "cannot represent inf"),
        ({"a": [1, math.nan]}, ValueError, r"value.a\[1\]: JSON cannot represent nan"),
        ([1, {2}], TypeError, r"value\[1\]: JSON cannot represent set"),
        ({1: 2}, TypeError, "JSON keys must be strings, got 1"),
        ({"at": dt.date(2026, 12, 18)}, TypeError, "value.at: JSON cannot represent date"),
        ([b"bytes"], TypeError, "cannot represent bytes"),
        (Entry(1, 2, None), TypeError, "cannot represent Entry"),
        ({"price": Decimal("0.10")}, TypeError, "value.price: JSON cannot represent Decimal"),
        (bytearray(b"a"), TypeError, "convert it with bytes"),
    ],
)
async def test_value_that_json_would_alter_is_rejected(
    value: Any, error: type[Exception], message: str, tmp_path: Path
) -> None:
    async with nodes(1, tmp_path) as (a,):
        for call in (a.set("k", value), a.cas("k", 0, value), a.set_many({"k": value})):
            with pytest.raises(error, match=message):
                await call
        assert await a.get("k") is None


async def test_json_values_round_trip(tmp_path: Path) -> None:
    numbers = [2**70, -(2**63) - 1, 1e308, 5e-324, 0.1, True, 1, 1.0]
    values = [*numbers, "\x00é\u2028😀", [[]], {"": {}}]
    async with nodes(2, tmp_path) as (a, b):
        for value in values:
            await a.set("k", value)
            actual = await b.get("k")
            assert (actual, type(actual)) == (value, type(value))
        await a.set("k", msgspec.Raw(b"[1.10, 1e999]"))
        assert [await b.get("k"), await b.get("k")] == [[1.1, math.inf]] * 2  # A miss, then a hit.


async def test_node_does_not_change_process_state(tmp_path: Path) -> None:
    unfrozen: list[object] = []

    def default_loop_type() -> type:
        with closing(asyncio.new_event_loop()) as loop:
            return type(loop)

    def process_state() -> tuple[Any, ...]:
        return (
            [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)],
            list(logging.getLogger().handlers),
            logging.getLogger().level,
            logging.getLogger("aiohttp").level,
            gc.get_threshold(),
            any(tracked is unfrozen for tracked in gc.get_objects()),  # False after `gc.freeze`.
            default_loop_type(),
        )

    before = process_state()
    async with nodes(1, tmp_path) as (a,):
        await a.set("k", 1)
        assert process_state() == before
    assert process_state() == before


async def test_node_serves_http_api(tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (a,):
        await a.set("k", "x")

        def read() -> Any:
            with urllib.request.urlopen(a.url + "/read?key=k") as response:  # noqa: S310 - http
                return json.load(response)

        body = await asyncio.to_thread(read)
        assert (body["value"], body["hit"], body["state"]) == ("x", True, "M")


async def test_values_survive_restart(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    node = CacheNode(addr=f"127.0.0.1:{port}", data_dir=tmp_path, lease_ms=200)
    async with node:
        await node.set("k", "kept")
    with pytest.raises(RuntimeError, match="not running"):
        await node.get("k")
    async with node:
        assert await node.get("k") == "kept"


async def test_reads_fail_after_home_stops_and_lease_expires(tmp_path: Path) -> None:
    async with nodes(2, tmp_path, lease_ms=300) as (a, b):
        key = key_at([a, b], 1)
        await a.set(key, 1)
        await b.stop()
        started = asyncio.get_running_loop().time()

        async def read_until_lease_expires() -> None:
            while asyncio.get_running_loop().time() < started + 10:
                assert await a.get(key) == 1
                await asyncio.sleep(0.01)

        with pytest.raises(CacheUnavailable) as unavailable:
            await read_until_lease_expires()
        assert unavailable.value.definite is True


async def test_each_node_claims_first_free_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    # On a slow machine, the first node stands in at the second address. The second node must wait
    # for that address instead of starting without one.
    monkeypatch.setattr("mesi_cache.embedded.lifecycle.SLOT_TIMEOUT_S", 20.0)
    addrs = [f"127.0.0.1:{port}" for port in free_ports(2)]
    async with CacheNode(addr=addrs) as a, CacheNode(addr=addrs) as b:
        assert [a.url, b.url] == [f"http://{addr}" for addr in addrs]
        await wait_ready(a, b)
        await a.set("k", 1)
        assert await b.get("k") == 1
        with pytest.raises(ConfigError, match="already in use"):
            await CacheNode(addr=addrs).start()


def test_repeatable_flag_accepts_list() -> None:
    peers = ["http://127.0.0.1:9001", "http://127.0.0.1:9002"]
    dial = [f"{peer}=http://127.0.0.1:{9100 + number}" for number, peer in enumerate(peers)]
    cache = CacheNode(addr="127.0.0.1:9000", peers=peers, dial=dial)
    assert cache._member.config.dial[peers[1]] == "http://127.0.0.1:9101"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"capacity": 0}, "--capacity"),
        ({"color": "red"}, "--color"),
        ({"addr": "0.0.0.0:1"}, "non-loopback address"),
        ({"addr": []}, "at least one address"),
        ({"addr": ["127.0.0.1:1", "127.0.0.1:2"], "id": "x"}, "several addresses"),
        ({"peers": ["somewhere"]}, "--peers"),
        ({"peers": ""}, "cannot be empty"),
        ({"data_dir": ""}, "cannot be empty"),
    ],
)
def test_invalid_flags_raise_config_error(flags: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        CacheNode(**{"addr": "127.0.0.1:9000", **flags})


@pytest.mark.full
async def test_writes_resume_after_a_takeover_on_a_congested_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = Link.send
    congested_links: list[object] = []

    def send_unless_congested(link: Any, message: object) -> bool:
        is_dropped = link in congested_links and isinstance(message, NewEpoch)
        return not is_dropped and send(link, message)

    def is_in_sync(node: Any) -> bool:
        return bool(node.status()["backups"]["state"] == "in_sync")

    monkeypatch.setattr(Link, "send", send_unless_congested)
    async with nodes(3, tmp_path) as (first, second, third):
        await until(lambda: all(map(is_in_sync, (first, second, third))), "backups are in sync")
        congested_links += first._member.require_node().peers.links.outgoing.values()
        await third.stop()
        await second.set_many({f"key{number}": number for number in range(20)})


async def test_read_on_a_busy_single_node_sees_a_write_that_started_earlier(tmp_path: Path) -> None:
    """A write that waits for a sync stays invisible until then, so this needs periodic syncs."""
    async with nodes(1, tmp_path, fsync="interval") as (cache,):

        async def read_after(write: Any, read: Any) -> Any:
            other_writes = [cache.set(f"other{number}", 1) for number in range(3)]
            return (await asyncio.gather(*other_writes, write, read))[-1]

        await cache.set("a", 0)
        assert await cache.get("a") == 0
        assert await read_after(cache.set("a", 1), cache.get("a")) == 1
        assert await read_after(cache.incr("a"), cache.get_many(["a"])) == {"a": 2}
        assert await read_after(cache.delete("a"), cache.get("a")) is None
