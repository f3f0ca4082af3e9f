"""Tests of the retries of `CacheClient`, against servers that return scripted responses."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from random import Random
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from mesi_cache import CacheClient, CacheUnavailable, WrongService, blocking
from testkit.sim.streams import StreamLoop, run_streaming

pytestmark = pytest.mark.full

REFUSED = {"error": "Unavailable", "definite": True, "reason": "refused"}
UNKNOWN = {"error": "Unavailable", "definite": False, "reason": "timed out"}
DISCONNECTED: dict[str, Any] = {}
WRITTEN = {"status": "ok", "key": "k", "version": 7}
NO_BACKUPS = {"error": "Cannot cancel writes"}
CANCELED = {"results": [{"key": "k", "status": "canceled"}]}
APPLIED = {"results": [{"key": "k", "status": "applied", "version": 5}]}
FOUND = {"key": "k", "value": 1, "version": 7}


class ScriptedCluster:
    """The nodes a and b. Together they return `responses` in order, and repeat the last one."""

    def __init__(self) -> None:
        self.responses: list[dict[str, Any]] = []
        self.server_name = "mesi-cache"
        self.urls: list[str] = []
        # The node's letter for each request, in uppercase if the request had an idempotency key.
        self.contacted = ""
        self.bodies: list[Any] = []
        self.paths: list[str] = []
        self.write_ids: list[str | None] = []

    async def handle(self, request: web.Request) -> web.Response:
        headers = {"Server": self.server_name}
        if request.path in ("/members", "/healthz"):
            return web.json_response({"error": "Not found"}, status=404, headers=headers)
        letter = "ab"[self.urls.index(f"http://{request.host}")]
        self.contacted += letter.upper() if "Idempotency-Key" in request.headers else letter
        self.bodies.append(await request.json() if request.can_read_body else None)
        self.paths.append(request.path)
        self.write_ids.append(request.query.get("write_id"))
        body = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
        if body is DISCONNECTED and request.transport is not None:
            request.transport.abort()
        status = 503 if "definite" in body else 409 if body is NO_BACKUPS else 200
        return web.json_response(body, status=status, headers=headers)

    def create_app(self) -> web.Application:
        app = web.Application()
        app.router.add_route("*", "/{path}", self.handle)
        return app


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScriptedCluster]:
    # A slow machine must not make the client race a second node.
    for name in ("MIN_LATE_S", "INITIAL_LATE_S"):
        monkeypatch.setattr(f"mesi_cache.vendor.nodekit.client.nodes.{name}", 30.0)
    scripted = ScriptedCluster()
    async with AsyncExitStack() as stack:
        for _ in range(2):
            server = await stack.enter_async_context(TestServer(scripted.create_app()))
            scripted.urls.append(f"http://127.0.0.1:{server.port}")
        yield scripted


def run_on_virtual_time(test: Callable[[ScriptedCluster], Awaitable[None]]) -> None:
    """Run a test in which calls time out.

    In real time, the last attempt of such a call can reach its node after the call has failed. It
    then consumes a response that was scripted for the next call.
    """

    async def main(loop: StreamLoop) -> None:
        scripted = ScriptedCluster()
        runner = web.AppRunner(scripted.create_app())
        await runner.setup()
        for port in (1, 2):
            await web.TCPSite(runner, "127.0.0.1", port).start()
            scripted.urls.append(f"http://127.0.0.1:{port}")
        await test(scripted)
        await runner.cleanup()

    run_streaming(main, Random(1))


@pytest.mark.parametrize(
    ("responses", "idempotency_key", "contacted"),
    [
        ([REFUSED, WRITTEN], None, "ab"),
        ([REFUSED, REFUSED, WRITTEN], None, "aba"),
        ([UNKNOWN, WRITTEN], "request-1", "AB"),
        ([DISCONNECTED, WRITTEN], "request-1", "AB"),
    ],
)
async def test_write_is_retried_when_that_is_safe(
    cluster: ScriptedCluster, responses: list[Any], idempotency_key: str | None, contacted: str
) -> None:
    cluster.responses = responses
    async with CacheClient(cluster.urls, timeout=20) as cache:
        assert await cache.set("k", 1, idempotency_key=idempotency_key) == 7
    assert cluster.contacted == contacted


@pytest.mark.parametrize("failure", [UNKNOWN, DISCONNECTED])
async def test_write_with_unknown_outcome_is_retried_only_once_it_is_canceled(
    cluster: ScriptedCluster, failure: dict[str, Any]
) -> None:
    cluster.responses = [failure, CANCELED, WRITTEN, failure, APPLIED]
    async with CacheClient(cluster.urls, timeout=20) as cache:
        assert [await cache.set("k", 1), await cache.set("k", 2)] == [7, 5]
    assert cluster.paths == ["/write", "/cancel", "/write", "/write", "/cancel"]
    assert cluster.bodies[1] == {"write_id": cluster.write_ids[0], "keys": ["k"]}
    assert len({*cluster.write_ids} - {None}) == 3


@pytest.mark.parametrize("failure", [UNKNOWN, DISCONNECTED])
async def test_write_with_unknown_outcome_is_not_retried_without_backups(
    cluster: ScriptedCluster, failure: dict[str, Any]
) -> None:
    cluster.responses = [failure, NO_BACKUPS, WRITTEN]
    async with CacheClient(cluster.urls, timeout=20) as cache:
        with pytest.raises(CacheUnavailable) as caught:
            await cache.set("k", 1)
    assert (caught.value.definite, cluster.paths) == (False, ["/write", "/cancel"])


def test_outage_is_waited_for_only_once() -> None:
    async def main(cluster: ScriptedCluster) -> None:
        cluster.responses = [REFUSED]
        async with CacheClient(cluster.urls, timeout=2) as cache:
            with pytest.raises(CacheUnavailable, match="refused"):
                await cache.get("k")
            assert len(cluster.contacted) > 2
            cluster.contacted = ""
            with pytest.raises(CacheUnavailable, match="refused"):
                await cache.get("k")
            assert sorted(cluster.contacted) == ["a", "b"]
            cluster.responses = [FOUND, REFUSED, REFUSED, FOUND]
            assert [await cache.get("k"), await cache.get("k")] == [1, 1]  # Retries are back.

    run_on_virtual_time(main)


def test_outage_is_a_miss_for_reads_but_not_for_writes() -> None:
    async def main(cluster: ScriptedCluster) -> None:
        cluster.responses = [REFUSED]
        async with CacheClient(cluster.urls, timeout=0.5, miss_on_outage=True) as cache:
            assert [await cache.get("k", 5), await cache.entry("k")] == [5, None]
            with pytest.raises(CacheUnavailable):
                await cache.delete("k")
            cluster.responses = [{"results": [FOUND, {"key": "j", **REFUSED}]}, REFUSED]
            assert await cache.get_many(["k", "j"]) == {"k": 1}

    run_on_virtual_time(main)


async def test_batch_retries_only_definite_failures(cluster: ScriptedCluster) -> None:
    written = {"status": "ok", "key": "j", "version": 1}
    cluster.responses = [{"results": [written, {"key": "k", **REFUSED}]}, {"results": [WRITTEN]}]
    async with CacheClient(cluster.urls, timeout=20) as cache:
        assert await cache.set_many({"j": 1, "k": 2}) == {"j": 1, "k": 7}
        assert (cluster.contacted, cluster.bodies[-1]) == (
            "ab",
            {"items": [{"key": "k", "value": 2}]},
        )
        cluster.responses = [{"results": [{"key": "k", **UNKNOWN}]}, NO_BACKUPS]
        with pytest.raises(CacheUnavailable, match="timed out"):
            await cache.set_many({"k": 2})
    assert cluster.paths[2:] == ["/mwrite", "/cancel"]


async def test_batch_with_lost_response_repeats_only_the_canceled_writes(
    cluster: ScriptedCluster,
) -> None:
    results = [{"key": "j", "status": "applied", "version": 1}, *CANCELED["results"]]
    cluster.responses = [DISCONNECTED, {"results": results}, {"results": [WRITTEN]}]
    async with CacheClient(cluster.urls, timeout=20) as cache:
        assert await cache.set_many({"j": 1, "k": 2}) == {"j": 1, "k": 7}
    assert cluster.bodies[1:] == [
        {"write_id": cluster.write_ids[0], "keys": ["j", "k"]},
        {"items": [{"key": "k", "value": 2}]},
    ]


async def test_other_service_is_named(cluster: ScriptedCluster) -> None:
    cluster.responses, cluster.server_name = [WRITTEN], "message-queue"
    async with asyncio.timeout(20), CacheClient(cluster.urls, timeout=60) as cache:
        with pytest.raises(WrongService, match="message-queue"):
            await cache.get("k")


async def test_memoized_function_is_called_directly_during_an_outage(
    cluster: ScriptedCluster,
) -> None:
    async def double(number: int) -> int:
        return 2 * number

    cluster.responses = [REFUSED]
    async with CacheClient(cluster.urls) as cache:
        assert [await cache.memoize(prefix="f")(double)(number) for number in (1, 2)] == [2, 4]
    blocking_cache = blocking.CacheClient(cluster.urls)
    assert await asyncio.to_thread(blocking_cache.memoize(prefix="g")(lambda: 7)) == 7
    await asyncio.to_thread(blocking_cache.close)


def test_value_of_another_key_is_never_returned() -> None:
    async def test(cluster: ScriptedCluster) -> None:
        async with CacheClient(cluster.urls) as cache:
            cluster.responses = [FOUND]
            with pytest.raises(CacheUnavailable, match="another key"):
                await cache.get("mine")
            cluster.responses = [{"results": [FOUND]}]
            with pytest.raises(CacheUnavailable, match="another key"):
                await cache.get_many(["mine"])

    run_on_virtual_time(test)
