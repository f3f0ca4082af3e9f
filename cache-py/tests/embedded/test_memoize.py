"""Tests of `@cache.memoize` with real nodes.

While a node computes a result, it stores a *claim* under the result's key, which makes other
callers wait. A key's *home* is the node that stores it.
"""

import asyncio
import dataclasses
import datetime as dt
import functools
import math
import random
from collections.abc import AsyncIterator
from decimal import Decimal
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
import pytest

from cache_support.embedded_nodes import key_at, nodes
from mesi_cache import CacheNode
from testkit.cluster import until

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("memoize")


@pytest.fixture
async def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[CacheNode]]:
    # Raise the timeout, so that a slow machine does not make memoized calls bypass the cache.
    monkeypatch.setattr("mesi_cache.client.memoize.circuit_breaker.REQUEST_TIMEOUT_S", 30.0)
    async with nodes(2, tmp_path, lease_ms=500) as started:
        yield started


class Source:
    """A data source that counts its calls. Clear `proceed` to block `load`."""

    def __init__(self) -> None:
        self.calls = 0
        self.value: Any = "first"
        self.proceed = asyncio.Event()
        self.proceed.set()
        self.started = asyncio.Event()

    async def load(self, name: str) -> Any:
        self.calls += 1
        value = self.value
        self.started.set()
        await self.proceed.wait()
        if isinstance(value, Exception):
            raise value
        return value


async def test_concurrent_calls_on_all_nodes_compute_once(pair: list[CacheNode]) -> None:
    source = Source()
    memoized = [node.memoize(ttl=60, prefix="one")(source.load) for node in pair]
    source.proceed.clear()
    calls = [asyncio.ensure_future(memoized[n % 2]("x")) for n in range(100)]
    await source.started.wait()
    source.proceed.set()
    assert await asyncio.gather(*calls) == ["first"] * 100
    assert source.calls == 1
    assert [await load("x") for load in memoized] == ["first"] * 2
    await memoized[0]("y")
    assert source.calls == 2


async def test_result_computed_before_invalidation_is_not_cached(pair: list[CacheNode]) -> None:
    for invalidator in (0, 1):  # Invalidate on the computing node, and then on the other node.
        source = Source()
        memoized = [node.memoize(prefix=f"old{invalidator}")(source.load) for node in pair]
        source.proceed.clear()
        earlier_call = asyncio.ensure_future(memoized[0]("x"))
        await source.started.wait()
        source.value = "second"
        assert await memoized[invalidator].invalidate("x") is True
        later_calls = [asyncio.ensure_future(load("x")) for load in memoized]
        await until(lambda s=source: s.calls == 2, "a new computation has started")
        source.proceed.set()
        assert await earlier_call == "first"  # This call started before the invalidation.
        assert await asyncio.gather(*later_calls) == ["second"] * 2
        assert [await load("x") for load in memoized] == ["second"] * 2
        assert source.calls == 2


async def test_invalidated_computation_leaves_no_result(pair: list[CacheNode]) -> None:
    source = Source()
    load = pair[0].memoize(prefix="invalidated")(source.load)
    source.proceed.clear()
    earlier_call = asyncio.ensure_future(load("x"))
    await source.started.wait()
    source.value = "second"
    await load.invalidate("x")
    source.proceed.set()
    assert await earlier_call == "first"
    assert await load("x") == "second"


async def test_none_is_cached(pair: list[CacheNode]) -> None:
    source = Source()
    source.value = None
    load = pair[0].memoize(prefix="none")(source.load)
    assert [await load("x") for _ in range(3)] == [None] * 3
    assert source.calls == 1


async def test_exception_reaches_waiters_and_is_not_cached(pair: list[CacheNode]) -> None:
    source = Source()
    source.value = LookupError("not found")
    load = pair[0].memoize(prefix="exception")(source.load)
    source.proceed.clear()
    calls = [asyncio.ensure_future(load("x")) for _ in range(5)]
    await source.started.wait()
    await asyncio.sleep(0)
    source.proceed.set()
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(error, LookupError) for error in errors)
    source.value = "recovered"
    assert await load("x") == "recovered"


async def test_result_expires_after_ttl(pair: list[CacheNode]) -> None:
    source = Source()
    load = pair[0].memoize(ttl=0.2, prefix="expiring")(source.load)
    assert await load("x") == "first"
    source.value = "second"

    async def recomputed() -> bool:
        return await load("x") == "second"

    await until(recomputed, "the result is recomputed")
    assert source.calls == 2


async def test_claim_is_renewed_during_long_computation(
    pair: list[CacheNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mesi_cache.client.memoize.claims.CLAIM_TTL_S", 3.0)
    source = Source()
    memoized = [node.memoize(prefix="long")(source.load) for node in pair]
    source.proceed.clear()
    calls = [asyncio.ensure_future(load("x")) for load in memoized]
    await source.started.wait()

    async def renewed() -> bool:
        claim = await pair[1].entry(memoized[1].key("x"))
        return bool(claim and claim.version > 1 and claim.ttl and claim.ttl > 2.1)

    await until(renewed, "the claim has been renewed")
    source.proceed.set()
    assert await asyncio.gather(*calls) == ["first"] * 2
    assert source.calls == 1


async def test_function_is_called_directly_while_home_is_down(tmp_path: Path) -> None:
    async with nodes(2, tmp_path, lease_ms=300) as (a, b):
        source = Source()
        text = key_at([a, b], 1, prefix="down:").removeprefix("down:")
        load = a.memoize(prefix="down", key=lambda name: name)(source.load)
        assert load.key(text) == f"down:{text}"
        await b.stop()
        assert await asyncio.gather(load(text), load(text)) == ["first"] * 2
        assert source.calls == 2


def test_equivalent_calls_share_a_key() -> None:
    cache = CacheNode(addr="127.0.0.1:9000")

    async def f(a: Any, b: Any = 2, *, c: Any = 3) -> None:
        """Never called."""

    memoized = cache.memoize()(f)
    equivalent_keys = {
        memoized.key(1),
        memoized.key(a=1),
        memoized.key(1, 2),
        memoized.key(1, b=2, c=3),
        memoized.key(c=3, a=1),
    }
    assert len(equivalent_keys) == 1
    distinct_values = [1, 1.0, "1", True, None, [1], {"a": 1}, "x" * 300, "x" * 301, "\x00"]
    assert len({memoized.key(value) for value in distinct_values}) == len(distinct_values)
    assert all(len(memoized.key(value).encode()) <= 256 for value in distinct_values)
    with pytest.raises(TypeError, match="key="):
        memoized.key(object())
    with pytest.raises(TypeError):
        cache.memoize()(print)  # type: ignore[arg-type]  # not a coroutine function


async def test_result_is_decoded_as_explicit_type(pair: list[CacheNode]) -> None:
    class City(msgspec.Struct):
        name: str

    calls = 0

    @pair[0].memoize(type=City, prefix="typed")
    async def city(name: str) -> City:
        nonlocal calls
        calls += 1
        return City(name)

    assert [await city("x") for _ in range(2)] == [City("x")] * 2
    assert calls == 1
    stored = await pair[1].get(city.key("x"))
    await pair[1].set(city.key("x"), {**stored, "annotated": 7})  # A result of an earlier type.
    assert await city("x") == City("x")
    assert calls == 2


class City(msgspec.Struct, eq=False):
    name: str


@dataclasses.dataclass
class Place:
    name: str
    at: tuple[float, float]


async def pairs() -> dict[int, tuple[int, int]]:
    return {1: (2, 3)}


async def place() -> Place | None:
    return Place("Balikpapan", (-1.2, 116.8))


async def cities() -> list[City]:
    return [City("Balikpapan")]


async def rows() -> Any:
    return [
        {
            "id": UUID(int=7),
            "born": dt.date(2001, 2, 3),
            "seen": dt.datetime(2026, 1, 1, tzinfo=dt.UTC),
        },
        {"price": Decimal("1.50"), "raw": b"\x00", "for": dt.timedelta(hours=1), "at": dt.time(12)},
        {1: (2, {3}), (4, 5): frozenset({"six"}), None: math.inf, "dict": {"tuple": []}},
    ]


async def big() -> tuple[int, ...]:
    return (2**80, 10**30)


@pytest.mark.parametrize("function", [pairs, place, rows, big, cities])
async def test_cached_result_equals_original(pair: list[CacheNode], function: Any) -> None:
    calls = 0

    @functools.wraps(function)
    async def counted() -> Any:
        nonlocal calls
        calls += 1
        return await function()

    memoized = [node.memoize()(counted) for node in pair]
    for f in (memoized[0], memoized[0], memoized[1]):
        result, original = await f(), await function()
        assert type(result) is type(original)
        if function is cities:  # `City` objects compare by identity, so compare only their types.
            result, original = [type(item) for item in result], [City]
        assert result == original
    assert calls == 1


@pytest.mark.skipif(find_spec("pydantic") is None, reason="pydantic is not installed")
async def test_pydantic_models_as_arguments_and_results(pair: list[CacheNode]) -> None:
    import pydantic

    class Search(pydantic.BaseModel):
        text: str
        tags: set[str] = set()

    class Item(pydantic.BaseModel):
        name: str = pydantic.Field(alias="itemName")
        created: dt.date

    calls = 0

    async def search(by: Search) -> list[Item]:
        nonlocal calls
        calls += 1
        return [Item(itemName=by.text, created=dt.date(2026, 12, 18))]

    search.__annotations__["return"] = list[Item]
    for node in pair:
        items = await node.memoize(prefix="search")(search)(Search(text="x", tags={"a", "b"}))
        assert items == await search(Search(text="x"))
    assert calls == 3  # One memoized call and two direct ones.


@pytest.mark.skipif(find_spec("pydantic") is None, reason="pydantic is not installed")
async def test_pydantic_model_that_would_change_raises(pair: list[CacheNode]) -> None:
    import pydantic

    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr

    class Price(pydantic.BaseModel):
        cents: int

        @pydantic.field_validator("cents")
        @classmethod
        def to_cents(cls, value: int) -> int:
            return value * 100

    class Visit(pydantic.BaseModel):
        at: dt.datetime
        count: int = 1

    source = Source()
    for source.value in (Login(password=pydantic.SecretStr("hunter2")), Price(cents=1)):
        with pytest.raises(TypeError, match="would change"):
            await pair[0].memoize(prefix="lossy", type=type(source.value))(source.load)("x")
    source.value = Visit(at=dt.datetime.now(dt.UTC))
    assert await pair[0].memoize(prefix="visit", type=Visit)(source.load)("x") == source.value


async def test_invalidate_all_covers_running_computations(pair: list[CacheNode]) -> None:
    source = Source()
    memoized = [node.memoize(prefix="all")(source.load) for node in pair]
    unrelated = pair[0].memoize(prefix="all:other")(source.load)
    assert [await memoized[0]("cached"), await unrelated("x")] == ["first"] * 2
    source.proceed.clear()
    earlier_call = asyncio.ensure_future(memoized[0]("running"))
    await until(lambda: source.calls == 3, "the computation has started")
    source.value = "second"
    await memoized[1].invalidate_all()
    later_call = asyncio.ensure_future(memoized[0]("running"))
    await until(lambda: source.calls == 4, "a new computation has started")
    source.proceed.set()
    assert [await earlier_call, await later_call] == ["first", "second"]
    assert [await load(name) for load in memoized for name in ("cached", "running")] == [
        "second"
    ] * 4
    assert await unrelated("x") == "first"


async def test_call_that_reenters_itself_returns(pair: list[CacheNode]) -> None:
    calls = 0

    @pair[0].memoize(prefix="reenter")
    async def flag(name: str) -> str:
        nonlocal calls
        calls += 1
        return await asyncio.create_task(flag(name)) if calls == 1 else "on"

    assert [await flag("a"), await flag("a"), calls] == ["on", "on", 2]


async def test_method_is_invalidated_per_instance(pair: list[CacheNode]) -> None:
    @dataclasses.dataclass(frozen=True)
    class Api:
        shop: str

        @pair[0].memoize(prefix="page")
        async def page(self, n: int = 1) -> list[Any]:
            loads.append(n)
            return [self.shop, n]

    loads: list[int] = []
    one, other = Api("one"), Api("other")
    assert [await one.page(2), await one.page(n=2), await other.page(2)] == [
        ["one", 2],
        ["one", 2],
        ["other", 2],
    ]
    assert await one.page.invalidate(2) is True
    assert await one.page.invalidate(2) is False
    await one.page(2)
    await other.page(2)
    assert loads == [2, 2, 2]
    assert await Api.page.invalidate(other, 2) is True


async def test_unserializable_result_raises_type_error(pair: list[CacheNode]) -> None:
    source = Source()
    source.value = object()
    load = pair[0].memoize(prefix="unserializable")(source.load)
    for _ in range(2):
        with pytest.raises(TypeError):
            await load("x")
    source.value = "fine"
    assert await load("x") == "fine"


async def test_oversized_result_is_returned_but_not_cached(
    pair: list[CacheNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mesi_cache.client.memoize.computations.MAX_RESULT_BYTES", 1000)
    source = Source()
    source.value = "x" * 1000
    load = pair[0].memoize(prefix="oversized")(source.load)
    assert [await load("x") for _ in range(2)] == [source.value] * 2
    assert source.calls == 2
    source.value = "small"
    assert [await load("x") for _ in range(2)] == ["small"] * 2
    assert source.calls == 3


async def test_expired_claim_is_taken_over(pair: list[CacheNode]) -> None:
    source = Source()
    load = pair[0].memoize(prefix="dead")(source.load)
    await load("y")
    generation = (await pair[1].get(load.key("y")))["generation"]
    claim = {"generation": generation, "pending": "token of a dead process"}
    await pair[1].set(load.key("x"), claim, ttl=0.5)
    assert await load("x") == "first"
    assert source.calls == 2


async def test_no_stale_result_after_invalidation(tmp_path: Path) -> None:
    """Stress three nodes with a constantly changing source and computations of varying length."""
    rng = random.Random(11)
    async with nodes(3, tmp_path, capacity=2) as cluster:
        newest, invalidated, calls, reads = dict.fromkeys("abc", 0), dict.fromkeys("abc", 0), 0, 0

        async def compute(name: str) -> int:
            nonlocal calls
            calls += 1
            value = newest[name]
            await asyncio.sleep(rng.choice((0, 0, 0.001, 0.01)))
            return value

        memoized = [
            node.memoize(prefix="stress", ttl=rng.choice((None, 0.05)))(compute) for node in cluster
        ]

        async def writer() -> None:
            for _ in range(120):
                name = rng.choice("abc")
                newest[name] += 1
                version = newest[name]
                await rng.choice(memoized).invalidate(name)
                invalidated[name] = max(invalidated[name], version)
                await asyncio.sleep(rng.choice((0, 0.002, 0.02)))

        async def reader() -> None:
            nonlocal reads
            while not writing.done():
                name = rng.choice("abc")
                min_version = invalidated[name]
                assert await rng.choice(memoized)(name) >= min_version
                reads += 1
                await asyncio.sleep(rng.choice((0, 0.001)))

        writing = asyncio.ensure_future(asyncio.gather(writer(), writer()))
        await asyncio.gather(writing, *(reader() for _ in range(12)))
        assert reads > calls > 0  # Some reads must have been hits.
