"""Helpers that run embedded nodes in the test process, connected over loopback."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from mesi_cache import CacheNode
from testkit.cluster import free_port


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


@asynccontextmanager
async def nodes(count: int, root: Path, **flags: object) -> AsyncIterator[list[CacheNode]]:
    """Start a cluster of `count` nodes and wait until they are all connected."""
    addrs = [f"127.0.0.1:{port}" for port in free_ports(count)]
    peers = [f"http://{addr}" for addr in addrs]
    async with AsyncExitStack() as stack:
        started = [
            await stack.enter_async_context(
                CacheNode(addr=addr, peers=peers, data_dir=root / str(index), **flags)
            )
            for index, addr in enumerate(addrs)
        ]
        await until(
            lambda: all(_is_connected(node, count - 1) for node in started),
            "all nodes are connected",
        )
        yield started


def _is_connected(node: CacheNode, peer_count: int) -> bool:
    connected = node.status()["peers_connected"]
    return isinstance(connected, list) and len(connected) == peer_count


async def until(condition: Callable[[], bool], description: str, timeout_s: float = 20.0) -> None:
    """Poll until `condition` is true, or fail after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, (
            f"timed out after {timeout_s} s waiting until {description}"
        )
        await asyncio.sleep(0.01)


async def until_async(condition: Callable[[], Awaitable[bool]], description: str) -> None:
    """Poll until the asynchronous `condition` is true, or fail after 20 seconds."""
    deadline = time.monotonic() + 20
    while True:
        if await condition():
            return
        assert time.monotonic() < deadline, f"timed out after 20 s waiting until {description}"
        await asyncio.sleep(0.01)


def key_at(nodes: list[CacheNode], home: int, prefix: str = "k") -> str:
    """Return a key whose home (the node that stores it) is `nodes[home]`."""
    node = nodes[0]._member.node
    assert node is not None
    placement = node.machine.placement
    keys = (f"{prefix}{number}" for number in range(10_000))
    return next(key for key in keys if placement.home(key) == nodes[home].url)
