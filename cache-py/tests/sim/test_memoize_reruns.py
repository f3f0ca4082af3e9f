"""Memoized functions that hang, are slow or fail, with several clients in virtual time."""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from itertools import cycle
from typing import Any

import pytest

from cache_support.simulated_servers import Servers, simulate
from mesi_cache import CacheClient, blocking
from mesi_cache.client.memoize.circuit_breaker import CircuitBreaker
from mesi_cache.client.memoize.claims import CLAIM_TTL_S, ClaimWriter
from mesi_cache.client.memoize.computations import MAX_RERUN_CHECKS_PER_S

pytestmark = [pytest.mark.sim, pytest.mark.full]

HANG = 100_000
LATENCY_S = 0.5  # Several polls and round trips.


class Source:
    """A function whose runs take the given times, and return or raise `outcome(run number)`."""

    def __init__(self, *durations_s: float, outcome: Callable[[int], Any] = int) -> None:
        self.starts_s: list[float] = []
        self._durations_s = durations_s
        self._outcome = outcome
        self._origin_s = asyncio.get_running_loop().time()

    def now_s(self) -> float:
        return asyncio.get_running_loop().time() - self._origin_s

    async def load(self) -> Any:
        self.starts_s.append(self.now_s())
        number = len(self.starts_s)
        await asyncio.sleep(self._durations_s[min(number, len(self._durations_s)) - 1])
        if isinstance(outcome := self._outcome(number), Exception):
            raise outcome
        return outcome

    def clients(self, cluster: Servers, count: int, **options: Any) -> list[Any]:
        return [cluster.client().memoize(prefix="f", **options)(self.load) for _ in range(count)]


def about(expected: Any) -> Any:
    return pytest.approx(expected, abs=LATENCY_S)


def call_all(functions: list[Any]) -> asyncio.Future[list[Any]]:
    return asyncio.gather(*(function() for function in functions), return_exceptions=True)


async def call_briefly(function: Any) -> Any:
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            return await function()
    return None


@pytest.fixture
def run(tmp_path):
    def run_script(script):
        async def main(cluster):
            await cluster.start(1)
            await script(cluster)

        simulate(tmp_path, main)

    return run_script


@pytest.mark.parametrize("client_count", [1, 3])
def test_slow_function_is_cached_after_three_reruns(run, caplog, client_count):
    async def script(cluster):
        source = Source(300)
        functions = source.clients(cluster, client_count)
        assert await call_all(functions * (6 // client_count)) == [1] * 6
        assert source.now_s() == about(300)
        await asyncio.sleep(300)
        assert await functions[-1]() == 1  # The later results have not replaced the first.
        assert source.starts_s == about([0, 30, 90, 210])

    run(script)
    assert sum("rerun_after" in message for message in caplog.messages) == 3


@pytest.mark.parametrize("client_count", [1, 3])
@pytest.mark.parametrize("option", [2, timedelta(seconds=2)])
def test_first_result_serves_the_callers_of_hung_runs(run, client_count, option):
    async def script(cluster):
        source = Source(HANG, HANG, 1)
        functions = source.clients(cluster, client_count, rerun_after=option)
        assert await call_all(functions * 4) == [3] * 4 * client_count
        assert [*source.starts_s, source.now_s()] == about([0, 2, 6, 7])

    run(script)


def test_callers_of_many_hung_runs_share_a_polling_budget(run, monkeypatch):
    read, keys = CircuitBreaker.read, []

    async def record_read(breaker, key):
        keys.append(key)
        return await read(breaker, key)

    async def script(cluster):
        @cluster.client().memoize(prefix="f", rerun_after=1)
        async def load(_number):
            await asyncio.sleep(3)

        await asyncio.gather(*map(load, range(200)))
        assert 200 < sum(key.startswith("f:") for key in keys) <= 200 + 3 * MAX_RERUN_CHECKS_PER_S

    monkeypatch.setattr(CircuitBreaker, "read", record_read)
    run(script)


@pytest.mark.parametrize(("callers", "options"), [(1, {}), (3, {"rerun_after": None})])
def test_no_rerun_without_a_waiting_caller_or_if_turned_off(run, callers, options):
    async def script(cluster):
        source = Source(100)
        assert await call_all(source.clients(cluster, callers, **options)) == [1] * callers
        assert len(source.starts_s) == 1

    run(script)


@pytest.mark.parametrize("client_count", [1, 3])
def test_late_caller_reruns_immediately(run, client_count):
    async def script(cluster):
        source = Source(HANG, HANG, 0)
        functions = source.clients(cluster, client_count)
        await call_briefly(functions[0])
        await asyncio.sleep(99)
        await call_briefly(functions[1 % client_count])
        while await call_briefly(functions[-1]) != 3:
            assert source.now_s() < 200
        assert source.starts_s[:2] == about([0, 100])
        assert 160 <= source.starts_s[2] <= 160 + CLAIM_TTL_S / 3 + LATENCY_S

    run(script)


@pytest.mark.parametrize("method", ["invalidate", "invalidate_all"])
@pytest.mark.parametrize("client_count", [1, 3])
def test_invalidation_wins_over_all_runs(run, method, client_count):
    async def script(cluster):
        source = Source(50, 25, 40)
        functions = source.clients(cluster, client_count)
        earlier_calls = call_all([functions[0], functions[1 % client_count]])
        await asyncio.sleep(40)
        await getattr(functions[-1], method)()
        assert await functions[-1]() == 3
        assert await earlier_calls in ([1, 2], [2, 1])
        assert await call_all(functions) == [3] * client_count

    run(script)


def test_caller_that_arrives_while_a_rerun_starts_gets_no_invalidated_result(run, monkeypatch):
    acquire = ClaimWriter.acquire

    async def acquire_with_late_response(writer):
        is_acquired = await acquire(writer)
        await asyncio.sleep(3 * writer.claim.reruns)
        return is_acquired

    async def script(cluster):
        source = Source(35, 10)
        (function,) = source.clients(cluster, 1)
        earlier_calls = call_all([function] * 2)
        await asyncio.sleep(31)
        await function.invalidate()
        assert await function() == 2
        await earlier_calls

    monkeypatch.setattr(ClaimWriter, "acquire", acquire_with_late_response)
    run(script)


def test_invalidation_causes_one_new_run(run):
    async def script(cluster):
        source = Source(10)
        functions = source.clients(cluster, 5)
        calls = call_all(functions)
        await asyncio.sleep(5)
        await functions[0].invalidate()
        assert sorted(await calls) == [1, 2, 2, 2, 2]

    run(script)


@pytest.mark.parametrize("duration_s", [0.2, 2])
@pytest.mark.parametrize("outcome", [LookupError, lambda _: "x" * 1_100_000, lambda _: object()])
def test_each_client_runs_once_after_a_run_without_a_result(run, outcome, duration_s):
    async def script(cluster):
        source = Source(duration_s, outcome=outcome)
        results = await call_all(source.clients(cluster, 8) * 3)
        assert len({type(result) for result in results}) == 1
        assert len(source.starts_s) == 8
        assert source.starts_s[-1] - source.starts_s[1] < 0.2
        assert source.now_s() < 2 * duration_s + 2

    run(script)


def test_failed_rerun_leaves_the_first_run_its_claim(run):
    async def script(cluster):
        source = Source(60, 1, outcome=lambda number: LookupError() if number > 1 else "slow")
        functions = source.clients(cluster, 4)
        assert (await call_all(functions)).count("slow") == 1
        assert await call_all(functions) == ["slow"] * 4
        assert source.starts_s == about([0, 30, 31, 31])

    run(script)


async def call_until_result(source, functions, expected) -> None:
    """Start a call every 0.25 s, as a web server would, until one of them returns `expected`."""
    calls, rotation = [], cycle(functions)
    while not any(call.done() and call.result() == [expected] for call in calls):
        assert source.now_s() < 60
        calls.append(call_all([next(rotation)]))
        await asyncio.sleep(0.25)


@pytest.mark.parametrize("client_count", [1, 3])
@pytest.mark.parametrize("failure", [ConnectionError(), "x" * 1_100_000], ids=["error", "large"])
def test_reruns_that_have_ended_do_not_lengthen_the_delay(run, client_count, failure):
    async def script(cluster):
        source = Source(HANG, 0, outcome=lambda _: failure if source.now_s() < 11 else "works")
        await call_until_result(
            source, source.clients(cluster, client_count, rerun_after=0.7), "works"
        )
        assert source.now_s() < 11 + 0.7 + LATENCY_S

    run(script)


def test_rerun_of_a_dead_process_does_not_lengthen_the_delay(run):
    async def script(cluster):
        source = Source(HANG)
        first, *others = source.clients(cluster, 5)
        await call_briefly(first)
        for number, function in enumerate(others, 2):
            process = cluster.loop.process(f"worker{number}")
            process.spawn(function())
            while len(source.starts_s) < number:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(0.1)
            process.kill()
        assert source.starts_s == about([0, 30, 60, 90, 120])

    run(script)


def test_one_caller_takes_over_from_a_crashed_process(run):
    async def script(cluster):
        source = Source(HANG, 2)
        first, *others = source.clients(cluster, 4)
        process = cluster.loop.process("worker")
        process.spawn(first())
        await asyncio.sleep(1)
        process.kill()
        assert await call_all(others) == [2] * 3
        assert source.starts_s == about([0, CLAIM_TTL_S])

    run(script)


def test_renewal_is_restarted_after_an_error(run, monkeypatch):
    async def script(cluster):
        cluster.expected_errors = ("renew the claim",)
        source = Source(20)
        calls = call_all(source.clients(cluster, 2))
        await asyncio.sleep(1)
        with monkeypatch.context() as patch:
            patch.setattr(ClaimWriter, "_encode_claim", None)
            await asyncio.sleep(1)
        assert await calls == [1, 1]
        assert len(cluster.errors) == 1

    run(script)


def test_run_of_a_closed_client_is_cached(run):
    async def script(cluster):
        source, results = Source(3.5), []
        for _ in range(4):
            async with cluster.client() as cache:
                results.append(await call_briefly(cache.memoize(prefix="f")(source.load)))
        assert results == [None, None, None, 1]

    run(script)


@pytest.mark.parametrize("duration_s", [3, HANG])
def test_last_run_closes_the_connections_of_a_closed_client(run, duration_s):
    async def script(cluster):
        connections = set(cluster.loop.net.connections)
        async with cluster.client() as cache:
            function = cache.memoize(prefix="f")(sleep_in_task)
            await call_briefly(function)
        await asyncio.sleep(5)
        tasks[0].cancel()  # As `asyncio.run` does at its end.
        await asyncio.sleep(1)
        assert set(cluster.loop.net.connections) <= connections

    async def sleep_in_task():
        tasks.append(asyncio.current_task())
        await asyncio.sleep(duration_s)

    tasks = []
    run(script)


def test_last_run_keeps_the_copies_of_a_reused_client(run):
    async def script(cluster):
        async with cluster.client(capacity=10) as cache:
            await call_briefly(cache.memoize(prefix="f")(Source(3).load))
        async with cache:
            await cache.set("key", 1)
            for _ in range(5):
                await cache.get("key")
                await asyncio.sleep(0.1)
            await asyncio.sleep(3)
            assert cache._reader.peek("key") is not None

    run(script)


def test_last_run_fails_no_read_of_a_reused_client(run):
    async def script(cluster):
        may_return = asyncio.Event()

        async def load():
            await may_return.wait()

        async with cluster.client(miss_on_outage=True) as cache:
            await cache.set("key", 1)
            await call_briefly(cache.memoize(prefix="f")(load))
        async with cache:
            may_return.set()
            assert set(await asyncio.gather(*(cache.get("key") for _ in range(2000)))) == {1}

    run(script)


def test_last_run_keeps_the_connections_of_a_client_with_a_later_memoized_call(run):
    async def script(cluster):
        connections = set(cluster.loop.net.connections)
        async with cluster.client() as cache:
            function = cache.memoize(prefix="f")(Source(3).load)
            await call_briefly(function)
        assert await function() == 1
        await asyncio.sleep(1)
        assert set(cluster.loop.net.connections) - connections

    run(script)


@pytest.mark.parametrize("value", [0, -1, math.nan, "5"])
def test_invalid_option_is_rejected(value):
    with pytest.raises((TypeError, ValueError), match="rerun_after"):
        CacheClient().memoize(rerun_after=value)
    with pytest.raises((TypeError, ValueError), match="rerun_after"):
        blocking.CacheClient().memoize(rerun_after=value)(len)
