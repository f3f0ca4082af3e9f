"""Helpers that run embedded nodes in the test process, connected over loopback."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from mesi_cache import CacheNode
from testkit.cluster import free_port, until


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


@asynccontextmanager
async def nodes(count: int, root: Path, **flags: object) -> AsyncIterator[list[CacheNode]]:
    """Start a cluster of `count` nodes and wait until they are all ready."""
    addrs = [f"127.0.0.1:{port}" for port in free_ports(count)]
    peers = [f"http://{addr}" for addr in addrs]
    async with AsyncExitStack() as stack:
        started = [
            await stack.enter_async_context(
                CacheNode(addr=addr, peers=peers, data_dir=root / str(index), **flags)
            )
            for index, addr in enumerate(addrs)
        ]
        await wait_ready(*started)
        yield started


async def wait_ready(*members: CacheNode) -> None:
    """Wait until all members of a cluster are ready and connected to each other."""

    def is_ready(node: CacheNode) -> bool:
        status: dict[str, Any] = node.status()
        return status["ready"] and len(status["peers_connected"]) == len(members) - 1

    await until(lambda: all(map(is_ready, members)), "all nodes are ready and connected")


def key_at(nodes: list[CacheNode], home: int, prefix: str = "k") -> str:
    """Return a key whose home (the node that stores it) is `nodes[home]`."""
    node = nodes[0]._member.node
    assert node is not None
    placement = node.machine.placement
    keys = (f"{prefix}{number}" for number in range(10_000))
    return next(key for key in keys if placement.home(key) == nodes[home].url)
