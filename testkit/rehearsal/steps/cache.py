"""The procedures in cache-py/docs/operating.md.

The first node is never moved or removed, because only such a node can recover from a lost disk.
"""

from __future__ import annotations

from random import Random
from typing import Final

from testkit.cluster import Reply, until
from testkit.rehearsal.deployment.machines import copy_directory
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import POLL_S
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.step import steps


async def _add_node(production: Production) -> None:
    production.cache.start(production.cache.add_node())
    await production.cache.wait_healthy()
    await production.publish_addresses()


async def _remove_node(production: Production, node: Node) -> None:
    cache, member = production.cache, production.cache.nodes[0]
    body = {"addr": node.address(), "lost": not node.process.running}

    async def is_accepted() -> bool:
        headers = {"X-Cluster-Secret": cache.cluster_secret}
        reply = await cache.request(member, "POST", "/admin/leave", body, headers)
        assert isinstance(reply, Reply), reply
        production.timeline.note(f"POST /admin/leave {body}: {reply.status} {reply.text}")
        assert reply.status in (200, 202, 409), reply
        return reply.status != 409

    async def has_left() -> bool:
        state = await cache.get(member, "/members")
        return len(state.get("members", ())) == len(cache.nodes) - 1 and state["change"] is None

    await until(is_accepted, "the cache to accept the removal", poll_s=1)
    await until(has_left, f"{node.id} to leave the cache", poll_s=POLL_S)
    if node.process.running:
        await cache.stop(node)
    cache.discard(node)
    await production.publish_addresses()


async def add_and_remove_node(production: Production, rng: Random) -> None:
    """Add a node, and then remove an older one."""
    node = rng.choice(production.cache.nodes[1:])
    await _add_node(production)
    await _remove_node(production, node)


async def replace_node(production: Production, rng: Random) -> None:
    """Declare a failed node lost, and add a new one."""
    node = rng.choice(production.cache.nodes[1:])
    production.cache.kill(node)
    await production.traffic.wait_for_success()
    await _remove_node(production, node)
    await _add_node(production)


async def move_node(production: Production, rng: Random) -> None:
    """Start a node with its data at another address."""
    cache, node = production.cache, rng.choice(production.cache.nodes[1:])
    await cache.stop(node)
    node.move()
    cache.start(node)
    await production.publish_addresses()


async def recover_lost_disk(production: Production, rng: Random) -> None:
    """Start a node with an empty disk at its old address."""
    cache, node = production.cache, production.cache.nodes[0]
    cache.kill(node)
    node.erase_disk()
    cache.start(node)


async def turn_backups_off_and_on(production: Production, rng: Random) -> None:
    """Restart the nodes one at a time with `--copies=1`, and then with `--copies=2`."""
    cache = production.cache
    cache.copies = 1
    for node in cache.nodes:
        await cache.restart(node)
    await cache.wait_healthy()
    cache.copies = 2
    for node in cache.nodes:
        # Without backups, a key is unavailable while its home is down.
        async with production.downtime(cache):
            await cache.restart(node)


async def back_up_and_restore(production: Production, rng: Random) -> None:
    """Copy all data directories, let the visitors change their carts, and return to the copies."""
    cache, traffic = production.cache, production.traffic
    copies = {node: cache.directory / f"copy-of-{node.id}" for node in cache.nodes}
    async with production.downtime(cache):
        async with traffic.paused("cache"):
            carts = await traffic.write_all("cache")
            await cache.stop(*cache.nodes)
        for node, copy in copies.items():
            copy_directory(node.data_dir, copy)
        cache.start(*cache.nodes)
    await cache.wait_healthy()
    await traffic.wait_for_success()
    await traffic.write_all("cache")
    async with traffic.rolled_back("cache", carts), production.downtime(cache):
        await cache.stop(*cache.nodes)
        for node, copy in copies.items():
            copy_directory(copy, node.data_dir)
        cache.start(*cache.nodes)


PROCEDURES: Final = steps(
    "cache",
    add_and_remove_node,
    replace_node,
    move_node,
    recover_lost_disk,
    turn_backups_off_and_on,
    back_up_and_restore,
)
