"""Simulations of `/readyz` on a node that has missed writes."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from message_queue.core.replication.catch_up import CatchUp
from queue_support.sim.servers import WAIT_LIMIT_S, Server, ServerCluster, simulate

pytestmark = [pytest.mark.sim, pytest.mark.full]


@contextmanager
def endless_catch_up() -> Iterator[None]:
    with patch.object(CatchUp, "try_finish", return_value=False):
        yield


async def wait_for_readyz(cluster: ServerCluster, machine: Server, text: str) -> None:
    async with asyncio.timeout(WAIT_LIMIT_S):
        while text not in str(await cluster.request(machine, "GET", "/readyz")):  # noqa: ASYNC110 - polls
            await asyncio.sleep(0.05)


async def miss_a_write(cluster: ServerCluster) -> Server:
    """Stop the owner of a queue, produce a message, and return the stopped machine."""
    machine = cluster.roles("jobs")[0]
    machine.kill()
    await asyncio.sleep(8)
    await cluster.call("POST", "/produce", {"queue": "jobs", "body": "missed"})
    return machine


@pytest.mark.parametrize("loses_peer", [False, True])
def test_restarted_node_is_ready_once_it_has_caught_up(tmp_path: Path, loses_peer: bool) -> None:
    async def script(cluster: ServerCluster) -> None:
        machine = await miss_a_write(cluster)
        source = cluster.roles("jobs")[0]
        with endless_catch_up():
            machine.start()
            await wait_for_readyz(cluster, machine, "catching up")
            await asyncio.sleep(10)
            assert (await cluster.request(machine, "GET", "/readyz"))[0] == 503
            if loses_peer:
                source.kill()
        await wait_for_readyz(cluster, machine, "'status': 'ready'")

    simulate(1, tmp_path, script)


def test_later_catch_up_leaves_node_ready(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        machine = cluster.roles("jobs")[1]
        await wait_for_readyz(cluster, machine, "'status': 'ready'")
        cluster.isolate(machine)
        await asyncio.sleep(8)
        await cluster.call(
            "POST", "/produce", {"queue": "jobs", "body": 1}, cluster.roles("jobs")[0]
        )
        with endless_catch_up():
            cluster.loop.net.heal()
            await wait_for_readyz(cluster, machine, "'status': 'ready'")
            status = await cluster.call("GET", "/status", via=machine)
            assert status["position"] in status["lagging"]

    simulate(1, tmp_path, script)


def test_node_with_full_disk_is_ready_without_catching_up(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append("Disk full")
        machine = await miss_a_write(cluster)
        with endless_catch_up():
            machine.start()
            await wait_for_readyz(cluster, machine, "catching up")
            machine.fill_disk()
            await wait_for_readyz(cluster, machine, "'status': 'ready'")

    simulate(1, tmp_path, script)


def test_cut_link_delays_readiness_only_for_a_minute(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        machine = await miss_a_write(cluster)
        cluster.loop.net.blackhole_between(machine.name, cluster.roles("jobs")[0].name)
        machine.start()
        await asyncio.sleep(45)
        status, body = await cluster.request(machine, "GET", "/readyz")
        assert status == 503
        assert "no link to" in body["reason"]
        await asyncio.sleep(20)
        assert (await cluster.request(machine, "GET", "/readyz"))[0] == 200

    simulate(1, tmp_path, script)
