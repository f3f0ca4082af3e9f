"""Tests of the Django and Flask-Caching backends in real gunicorn workers."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cache_support.embedded_nodes import free_ports, nodes
from cache_support.processes import until

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(
        sys.platform == "win32"
        or not all(map(find_spec, ("gunicorn", "gevent", "django", "flask_caching"))),
        reason="requires gunicorn, gevent, Django and Flask-Caching",
    ),
]

SITES_DIR = Path(__file__).resolve().parent
WORKERS = 2


@asynccontextmanager
async def gunicorn(root: Path, arguments: list[str], **variables: str) -> AsyncIterator[str]:
    """Run gunicorn and yield its URL. Afterward, check that it has exited without any error."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    python_path = os.pathsep.join(map(str, (SITES_DIR, SITES_DIR.parents[1])))
    log_file = root / "gunicorn.log"
    with log_file.open("wb") as log:
        server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "gunicorn", "-b", address, "-w", str(WORKERS), *arguments),
            cwd=root,
            env={**os.environ, **variables, "PYTHONPATH": python_path, "HOME": str(root)},
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        yield f"http://{address}"
        server.terminate()
        assert await asyncio.wait_for(server.wait(), 60) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        await server.wait()
        log_text = log_file.read_text("utf-8")
        print(log_text[:4000])
    assert log_text.count("Traceback") == 0


@pytest.mark.parametrize(
    ("site", "backend", "flags"),
    [
        ("django", "EmbeddedCache", ""),
        ("django", "EmbeddedCache", "--preload"),
        ("django", "EmbeddedCache", "-k gevent"),
        ("django", "EmbeddedCache", "-k gevent --preload"),
        ("django", "ClientCache", "-k gevent --preload"),
        ("flask", "EmbeddedCache", "--threads 4 --preload"),
        ("flask", "ClientCache", ""),
    ],
)
async def test_workers_share_one_coherent_cache(
    tmp_path: Path, site: str, backend: str, flags: str
) -> None:
    async with AsyncExitStack() as stack:
        if backend == "ClientCache":
            location = [node.url for node in await stack.enter_async_context(nodes(2, tmp_path))]
        else:  # With --preload there is no spare address, so the master must release its own.
            count = WORKERS if flags == "--preload" else WORKERS + 1
            location = [f"127.0.0.1:{port}" for port in free_ports(count)]
        arguments = [*flags.split(), f"{site}_site:application"]
        url = await stack.enter_async_context(
            gunicorn(tmp_path, arguments, BACKEND=backend, LOCATION=",".join(location))
        )
        http = await stack.enter_async_context(
            aiohttp.ClientSession(
                url,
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

        await until(is_listening, "gunicorn is listening")
        for value in ("first", "second"):
            await get(f"/write?value={value}")
            await expect_in_every_worker(value)
        visits = await asyncio.gather(*(get("/visit") for _ in range(20)))
        assert sorted(body["visits"] for body in visits) == list(range(1, 21))
        await get("/clear")
        await expect_in_every_worker(None)
