"""Tests of the Django and Flask-Caching backends in real gunicorn and uWSGI workers."""

import asyncio
import os
import subprocess
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cache_support.embedded_nodes import free_ports, nodes
from cache_support.processes import until
from cache_support.web_servers import PYTHON_PATH, REQUIRES_SERVERS, WORKERS, command_line, serve

pytestmark = [pytest.mark.full, pytest.mark.cluster, REQUIRES_SERVERS]


@pytest.mark.parametrize(
    ("site", "backend", "program"),
    [
        ("django", "EmbeddedCache", "gunicorn"),
        ("django", "EmbeddedCache", "gunicorn --preload"),
        ("django", "EmbeddedCache", "gunicorn -k gevent"),
        ("django", "EmbeddedCache", "gunicorn -k gevent --preload"),
        ("django", "ClientCache", "gunicorn -k gevent --preload"),
        ("flask", "EmbeddedCache", "gunicorn --threads 4 --preload"),
        ("flask", "ClientCache", "gunicorn"),
        ("django", "ClientCache", "uwsgi"),
        ("django", "EmbeddedCache", "uwsgi --lazy-apps"),
    ],
)
async def test_workers_share_one_coherent_cache(
    tmp_path: Path, site: str, backend: str, program: str
) -> None:
    async with AsyncExitStack() as stack:
        if backend == "ClientCache":
            location = [node.url for node in await stack.enter_async_context(nodes(2, tmp_path))]
        else:  # With --preload there is no spare address, so the master must release its own.
            count = WORKERS if program == "gunicorn --preload" else WORKERS + 1
            location = [f"127.0.0.1:{port}" for port in free_ports(count)]
        variables = {"BACKEND": backend, "LOCATION": ",".join(location)}
        server = await stack.enter_async_context(
            serve(tmp_path, program, f"{site}_site:application", **variables)
        )
        http = await stack.enter_async_context(
            aiohttp.ClientSession(
                server.url,
                connector=aiohttp.TCPConnector(force_close=True),
                timeout=aiohttp.ClientTimeout(30),
            )
        )

        async def get(target: str) -> Any:
            async with http.get(target, raise_for_status=True) as response:
                return await response.json()

        async def is_listening() -> bool:
            with suppress(aiohttp.ClientConnectorError):
                return bool(await get("/read"))
            return False

        async def expect_in_every_worker(value: str | None) -> None:
            pids: set[int] = set()

            async def read_in_parallel() -> bool:
                for body in await asyncio.gather(*(get("/read") for _ in range(6))):
                    assert body["values"] == [value]
                    pids.add(body["pid"])
                return len(pids) == WORKERS

            await until(read_in_parallel, "every worker has responded")

        await until(is_listening, "the server is listening")
        for value in ("first", "second"):
            await get(f"/write?value={value}")
            await expect_in_every_worker(value)
        visits = await asyncio.gather(*(get("/visit") for _ in range(20)))
        assert sorted(body["visits"] for body in visits) == list(range(1, 21))
        await get("/clear")
        await expect_in_every_worker(None)


def test_embedded_node_in_the_uwsgi_master_is_explained(tmp_path: Path) -> None:
    variables = {"BACKEND": "EmbeddedCache", "LOCATION": f"127.0.0.1:{free_ports(1)[0]}"}
    result = subprocess.run(
        command_line("uwsgi", "127.0.0.1:0", "django_site:application"),
        cwd=tmp_path,
        env={**os.environ, **variables, "PYTHONPATH": PYTHON_PATH},
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert result.returncode
    assert "--lazy-apps" in result.stderr
