"""Tests of `SecureClient` with responses that a faulty proxy sends, but a real node does not."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from random import Random

import pytest
from aiohttp import web

from secure_store import Forbidden, NotFound, SecureClient, SecureError, Trust, WrongService
from testkit.sim.streams import StreamLoop, run_streaming

pytestmark = pytest.mark.sim

HOST, PORT = "10.0.0.1", 8000
EVENT_STREAM = {"Content-Type": "text/event-stream"}


def run_client(
    respond: Callable[[web.BaseRequest], web.Response],
    script: Callable[[SecureClient], Awaitable[None]],
    get_token: Callable[[], str] | None = None,
) -> None:
    """Run `script` in virtual time, with a client of a server that calls `respond`."""

    async def handle(request: web.BaseRequest) -> web.Response:
        return node_response(200) if request.path == "/healthz" else respond(request)

    async def main(_: StreamLoop) -> None:
        runner = web.ServerRunner(web.Server(handle))
        await runner.setup()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        await web.TCPSite(runner, HOST, PORT, ssl_context=tls).start()
        token, trust = get_token or "t", Trust(pin="00" * 32)
        async with SecureClient(f"https://{HOST}:{PORT}", token, tls=trust) as store:
            await script(store)

    run_streaming(main, Random(1))


def node_response(status: int, **body: object) -> web.Response:
    return web.json_response(body, status=status, headers={"Server": "secure-store", "ETag": '"1"'})


@pytest.mark.parametrize("status", [200, 301, 302, 404, 502, 503, 504])
def test_load_balancers_page_is_no_result_of_a_write(status: int) -> None:
    async def script(store: SecureClient) -> None:
        with pytest.raises(SecureError) as failure:
            await store.set("k", 1)
        assert status < 500 or not failure.value.definite

    headers = {"Location": "https://10.9.9.9/"}
    run_client(lambda _: web.Response(status=status, text="<p>Sorry", headers=headers), script)


@pytest.mark.parametrize(
    "primary", ["https://10.9.9.9:8000", "https://0.0.0.0:1", "no URL", None, 7]
)
def test_write_is_retried_after_an_unusable_redirect(primary: object) -> None:
    responses = [node_response(421, error="Not the primary", primary=primary), node_response(200)]

    async def script(store: SecureClient) -> None:
        assert (await store.set("k", 1)).version == 1

    run_client(lambda _: responses.pop(0), script)


def test_rejection_after_unanswered_attempt_is_not_definite() -> None:
    """An error is definite only if no attempt can have applied the write."""
    responses = [node_response(502, error="Bad gateway")]
    responses += [node_response(403, error="Insufficient permissions") for _ in range(2)]

    async def script(store: SecureClient) -> None:
        for key, definite in (("a", False), ("b", True)):
            with pytest.raises(Forbidden) as rejected:
                await store.set(key, 1)
            assert rejected.value.definite is definite

    run_client(lambda _: responses.pop(0), script)


def test_watch_that_breaks_before_first_event_misses_nothing() -> None:
    last_event_ids: list[str] = []
    event = b'id: 6-cd\nevent: set\ndata: {"key":"k","version":2,"value":3}\n\n'
    streams = [b": connected\n\nid: 5-ab\n\n", b": connected\n\n", event]

    def respond(request: web.BaseRequest) -> web.Response:
        last_event_ids.append(request.headers.get("Last-Event-ID", ""))
        return web.Response(body=streams.pop(0), headers=EVENT_STREAM)

    async def script(store: SecureClient) -> None:
        async for change in store.watch("k"):
            assert (change.kind, change.value) == ("set", 3)
            break

    run_client(respond, script)
    assert last_event_ids == ["", "5-ab", "5-ab"]


def test_watch_backs_off_when_streams_end_immediately() -> None:
    requests: list[web.BaseRequest] = []

    def respond(request: web.BaseRequest) -> web.Response:
        requests.append(request)
        return web.Response(headers=EVENT_STREAM)

    async def script(store: SecureClient) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(store.watch()), 60)

    run_client(respond, script)
    assert 60 < len(requests) < 600


def test_write_keeps_the_first_token_that_may_have_been_accepted() -> None:
    tokens, seen = ["rejected"], []
    responses = [
        node_response(401, error="Authorization token required or invalid"),
        node_response(503, error="Outcome unknown", definite=False),
        node_response(401, error="Authorization token required or invalid"),
        node_response(200),
    ]

    def respond(request: web.BaseRequest) -> web.Response:
        seen.append(request.headers["Authorization"].removeprefix("Bearer "))
        tokens.append(f"token{len(seen)}")
        return responses.pop(0)

    async def script(store: SecureClient) -> None:
        await store.set("k", 1)

    run_client(respond, script, lambda: tokens[-1])
    assert seen == ["rejected", "token1", "token1", "token1"]


@pytest.mark.parametrize("error", ["Key not found", "Not Found"])
def test_only_a_nodes_404_means_that_a_key_is_missing(error: str) -> None:
    async def script(store: SecureClient) -> None:
        for call in (store.get, store.history, store.delete):
            with pytest.raises(NotFound if error == "Key not found" else WrongService):
                await call("k")

    run_client(lambda _: web.json_response({"error": error}, status=404), script)
