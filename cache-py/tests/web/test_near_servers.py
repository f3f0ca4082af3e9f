"""Near caches in the workers of real servers, which are recycled, reloaded and stopped."""

import asyncio
import signal
from collections import Counter
from contextlib import suppress

import aiohttp
import pytest

from cache_support.embedded_nodes import nodes
from cache_support.processes import until
from cache_support.web_servers import REQUIRES_SERVERS, serve
from mesi_cache.core.near_messages import Goodbye
from mesi_cache.transport.near_connection import NearConnection

pytestmark = [pytest.mark.full, pytest.mark.cluster, REQUIRES_SERVERS]

# By default, SIGTERM kills a worker that is still closing its last request, without any exit hook.
GRACEFUL_UWSGI = "uwsgi --hook-master-start 'unix_signal:15 gracefully_kill_them_all'"


@pytest.fixture
def endings(monkeypatch):
    """Count the sessions that clients have "returned", and those that they have "abandoned"."""
    counts, serve_connection = Counter(), NearConnection.serve

    async def observe(connection, on_messages):
        received, closed_by_node, close = [], [], connection.close
        connection.close = lambda: (closed_by_node.append(True), close())
        try:
            await serve_connection(connection, lambda new: (received.extend(new), on_messages(new)))
        finally:
            counts["returned"] += Goodbye() in received
            counts["abandoned"] += bool(received) and not closed_by_node

    monkeypatch.setattr(NearConnection, "serve", observe)
    return counts


@pytest.mark.parametrize(
    ("site", "program"),
    [
        ("django", "gunicorn --max-requests 60"),
        ("django", "gunicorn -k gevent --preload"),
        ("flask", "gunicorn --threads 4 --preload"),
        ("django", GRACEFUL_UWSGI),
        ("django", f"{GRACEFUL_UWSGI} --gevent 10 --gevent-early-monkey-patch --lazy-apps"),
        ("django", "uvicorn"),
    ],
)
async def test_workers_serve_current_copies_and_return_them(tmp_path, endings, site, program):
    application = f"{site}_site:{'asgi_application' if program == 'uvicorn' else 'application'}"

    async def get(target):
        async with aiohttp.request("GET", server.url + target, raise_for_status=True) as response:
            return await response.json()

    async def write_and_read_copies(value):
        await get(f"/write?value={value}")
        earlier_hits = node.metrics()["near_hits"]

        async def has_hits():
            for body in await asyncio.gather(*(get("/read") for _ in range(4))):
                assert body["values"] == [value]
            return node.metrics()["near_hits"] > earlier_hits + 100

        await until(has_hits, "the workers serve copies")

    async def is_listening():
        with suppress(aiohttp.ClientConnectorError):
            return await get("/read")

    async with nodes(1, tmp_path) as (node,):
        variables = {"BACKEND": "ClientCache", "LOCATION": node.url, "CAPACITY": "100"}
        async with serve(tmp_path, program, application, **variables) as server:
            await until(is_listening, "the server is listening")
            for value in ("first", "second", "third"):
                await write_and_read_copies(value)
            if "--max-requests" in program:
                while not endings["returned"]:
                    await write_and_read_copies("recycled")
                server.process.send_signal(signal.SIGHUP)
                await write_and_read_copies("reloaded")
        await until(
            lambda: not node.metrics()["near_clients"], "all sessions have ended", timeout_s=20
        )
    assert endings["returned"]
    # A uvicorn worker that stalls for 0.1 s can exit before its near cache notices the signal.
    assert not endings["abandoned"] or program == "uvicorn"


async def test_recycled_celery_worker_returns_its_copies(tmp_path, endings):
    (tmp_path / "broker").mkdir()
    async with nodes(1, tmp_path) as (node,):
        variables = {"BACKEND": "ClientCache", "LOCATION": node.url, "CAPACITY": "100"}
        program = "celery --concurrency 1 --max-tasks-per-child 1 --without-mingle"
        async with serve(tmp_path, program, "near_tasks", **variables):
            await until(lambda: node.metrics()["near_hits"], "the task has hits")
            await node.clear()
            await until(
                (tmp_path / "finished").exists, "the task has seen the change", timeout_s=20
            )
            await until(
                lambda: not node.metrics()["near_clients"], "the worker has exited", timeout_s=20
            )
    assert not endings["abandoned"]
