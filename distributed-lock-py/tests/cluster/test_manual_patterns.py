"""Run the patterns for threads and handovers in docs/python.md against a real cluster."""

import asyncio
import re
from pathlib import Path
from unittest import mock

import pytest

import lock_manager

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PAGE = Path(__file__).parents[2] / "docs/python.md"
SECTION = PAGE.read_text(encoding="utf-8").split("\n## Hand a lock to other code\n")[1]
BACKGROUND_TASK, WEBSOCKET, POOL = re.findall(r"```python\n(.*?)```", SECTION, re.DOTALL)


@pytest.fixture
async def client(lock_cluster, monkeypatch):
    monkeypatch.setenv("LOCK_MANAGER_URL", ",".join(lock_cluster.urls))
    async with lock_manager.LockClient() as client:
        yield client


def run(pattern, **names):
    exec(pattern, names)  # noqa: S102 - the project's own manual
    return names


async def test_background_task_returns_its_permit(client, capsys):
    names, send = run(BACKGROUND_TASK), mock.AsyncMock()
    scope = {"type": "http", "method": "POST", "path": "/exports", "query_string": b""}
    for _ in range(4):
        await names["app"]({**scope, "headers": []}, asyncio.Event().wait, send)
    assert capsys.readouterr().out.count("exporting") == 4
    assert not await client.holders("exports")
    names["client"].close()


async def test_websocket_returns_its_seat(client):
    class Consumer:
        accept = mock.AsyncMock()

    seats = client.lock("seats", lock_type="semaphore", limit=3)
    viewer_class = run(WEBSOCKET, AsyncWebsocketConsumer=Consumer, seats=seats)["Viewer"]
    viewers = [viewer_class() for _ in range(3)]
    await asyncio.gather(*(viewer.connect() for viewer in viewers))
    assert len(await client.holders("seats")) == Consumer.accept.await_count == 3
    await asyncio.gather(*(viewer.disconnect(1000) for viewer in viewers))
    assert not await client.holders("seats")


async def test_pool_releases_the_lock_of_each_job(client, capsys):
    run(POOL)
    assert capsys.readouterr().out.count("shipping") == 3
    assert not await client.holders("order:41")


async def test_thread_holds_the_lock_until_its_subprocess_ends(client, capfd):
    section = PAGE.read_text(encoding="utf-8").split("\n## Run a thread or a subprocess")[1]
    names = await asyncio.to_thread(run, re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0])
    assert capfd.readouterr().out == "exporting\n"
    assert not await client.holders("export")
    names["client"].close()
