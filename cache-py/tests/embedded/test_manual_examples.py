"""Run the examples in docs/python.md, on free ports and in a temporary directory."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from cache_support.embedded_nodes import free_ports, nodes, wait_ready

pytestmark = pytest.mark.full

MANUAL = Path(__file__).resolve().parents[2] / "docs" / "python.md"


def load_example(name: str, ports: list[int], **variables: object) -> ModuleType:
    """Execute an example as a module that starts with `variables`.

    The ports that count from 8000 or 9000 are replaced by `ports`.
    """
    text = MANUAL.read_text(encoding="utf-8")
    match = re.search(rf"<!-- example: {name} -->\n```python\n(.*?)```", text, re.DOTALL)
    assert match is not None
    source = re.sub(r":[89]00(\d)", lambda port: f":{ports[int(port[1])]}", match[1])
    module = ModuleType(f"example_{name}")
    vars(module).update(variables)
    exec(compile(source, f"python.md {name}", "exec"), module.__dict__)  # noqa: S102 - trusted source
    return module


@pytest.fixture(autouse=True)
def _wait_for_address(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a slow machine, the first node stands in at the second address. The second node must wait
    # for that address instead of starting without one.
    monkeypatch.setattr("mesi_cache.embedded.lifecycle.SLOT_TIMEOUT_S", 20.0)


@asynccontextmanager
async def serving(app: web.Application) -> AsyncIterator[str]:
    """Serve `app` on a free loopback port, and yield its URL."""
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    assert site._server is not None
    port = site._server.sockets[0].getsockname()[1]  # type: ignore[attr-defined]  # an asyncio.Server
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        await runner.cleanup()


async def test_aiohttp_example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    ports = free_ports(2)
    one, two = load_example("aiohttp", ports), load_example("aiohttp", ports[::-1])
    two.names = one.names  # Make both instances of the example share one database.
    async with serving(one.app) as first_url, serving(two.app) as second_url:
        await wait_ready(one.cache, two.cache)
        async with aiohttp.ClientSession() as http:

            async def show(url: str) -> Any:
                async with http.get(url + "/profile/7") as response:
                    return await response.json()

            for url in (first_url, second_url):
                assert await show(url) == {"user": 7, "name": "Siti"}
            async with http.post(second_url + "/rename/7", data="Budi") as response:
                assert await response.json() == {"renamed": 7, "times": 1}
            for url in (first_url, second_url):
                assert await show(url) == {"user": 7, "name": "Budi"}


@pytest.mark.skipif(find_spec("fastapi") is None, reason="fastapi is not installed")
async def test_fastapi_example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    ports = free_ports(2)
    workers = [load_example("fastapi", ports) for _ in range(2)]

    async def visit(app: Any) -> Any:
        """Call the ASGI application directly with `GET /visit/home`, and return the JSON body."""
        sent: list[dict[str, Any]] = []

        async def receive() -> dict[str, Any]:
            return {"type": "http.request", "body": b"", "more_body": False}

        async def send(message: dict[str, Any]) -> None:
            sent.append(message)

        scope = {
            "type": "http", "asgi": {"version": "3.0"}, "http_version": "1.1", "method": "GET",
            "path": "/visit/home", "raw_path": b"/visit/home", "query_string": b"", "headers": [],
            "scheme": "http", "server": ("127.0.0.1", 80), "client": ("127.0.0.1", 1),
        }  # fmt: skip
        async with asyncio.timeout(20):
            await app(scope, receive, send)
        assert sent[0]["status"] == 200
        return json.loads(b"".join(message.get("body", b"") for message in sent[1:]))

    async with AsyncExitStack() as stack:
        for worker in workers:
            await stack.enter_async_context(worker.app.router.lifespan_context(worker.app))
        assert {worker.cache.url for worker in workers} == {
            f"http://127.0.0.1:{port}" for port in ports
        }
        await wait_ready(*(worker.cache for worker in workers))
        for number in range(1, 5):
            body = await visit(workers[number % 2].app)
            assert body == {"visits": number, "last": {"number": number}}


async def test_serializer_example(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET_KEY", "secret")
    async with nodes(1, tmp_path) as (node,):
        await asyncio.to_thread(load_example, "serializer", [int(node.url.split(":")[2])] * 2)
    assert capsys.readouterr().out == "2026\n"


async def test_client_and_memoize_examples(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run_examples(ports: list[int]) -> None:
        with load_example("client", ports).cache as cache:
            load_example("memoize", ports, cache=cache)

    # No node listens on the example's first two addresses, so the client must fail over.
    async with nodes(1, tmp_path) as (node,):
        await asyncio.to_thread(run_examples, [*free_ports(2), int(node.url.split(":")[2])])
    assert capsys.readouterr().out == "Balikpapan\nunknown\nloading 7\nloading 7\n"
