"""Tests of the `nodes` events that fill the dashboard, with real nodes in virtual time."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cache_support.simulated_servers import ADMIN_TOKEN, Servers, simulate
from mesi_cache.node.cluster_view import REPORT_INTERVAL_S, WATCH_TIMEOUT_S

NODE_IDS = {"node1", "node2", "node3"}


@asynccontextmanager
async def open_dashboard(cluster: Servers) -> AsyncIterator[list[dict[str, Any]]]:
    """Stream the first node's events, and provide the `figures` that arrive before any timer."""
    url = f"{cluster.url(cluster.members[0])}/events?kinds=lines,nodes"
    headers = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
    async with aiohttp.request("GET", url, headers=headers) as response:
        await asyncio.sleep(REPORT_INTERVAL_S / 2)
        events = response.content.read_nowait().split(b"event: nodes\ndata: ")[1:]
        yield [json.loads(event.splitlines()[0])["figures"] for event in events]


async def write_at_each_node(cluster: Servers) -> None:
    for host in cluster.members:
        status, _ = await cluster.request(host, "/write", {"key": host.name, "value": 1})
        assert status == 200


def test_new_dashboard_receives_only_current_figures_at_once(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        await cluster.start(3)
        for writes in (1, 2):
            await write_at_each_node(cluster)
            async with open_dashboard(cluster) as events:
                assert events[-1].keys() == NODE_IDS
                for figures in events:
                    assert {node["writes"] for node in figures.values()} == {writes}
                    # The latencies cover only requests since the dashboard was opened.
                    assert {node["write_ms"] for node in figures.values()} == {None}
            await asyncio.sleep(2 * WATCH_TIMEOUT_S)

    simulate(tmp_path, script)


@pytest.mark.parametrize("pause_s", [0.0, 1.5, WATCH_TIMEOUT_S, 1.5 * WATCH_TIMEOUT_S])
def test_reloaded_dashboard_receives_all_figures_at_once(tmp_path: Path, pause_s: float) -> None:
    async def script(cluster: Servers) -> None:
        await cluster.start(3)
        for _ in range(2):
            async with open_dashboard(cluster) as events:
                assert events[-1].keys() == NODE_IDS
            await asyncio.sleep(pause_s)

    simulate(tmp_path, script)
