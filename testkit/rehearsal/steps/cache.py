"""The operating tasks in docs/README.md, for the cache.

Every step leaves the first node at its first address, because only such a node can recover from a
lost disk.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Final

from testkit.cluster import Reply, until
from testkit.damage import Damage, apply_damage
from testkit.rehearsal.checks import old_data
from testkit.rehearsal.deployment.machines import copy_directory
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import POLL_S
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.faults import delete_damaged_files
from testkit.rehearsal.steps.step import steps


async def _add_node(production: Production) -> None:
    production.cache.start(production.cache.add_node())
    await production.cache.wait_healthy()
    await production.publish_addresses()


async def _remove_nodes(production: Production, *nodes: Node) -> None:
    """Remove a running node, or declare stopped nodes lost."""
    cache, member = production.cache, production.cache.nodes[0]
    are_lost = not nodes[0].process.running
    body = {"addr": ",".join(node.address() for node in nodes), "lost": are_lost}

    async def is_accepted() -> bool:
        headers = {"X-Cluster-Secret": cache.cluster_secret}
        reply = await cache.request(member, "POST", "/admin/leave", body, headers)
        assert isinstance(reply, Reply), reply
        production.timeline.note(f"POST /admin/leave {body}: {reply.status} {reply.text}")
        assert reply.status in (200, 202, 409), reply
        return reply.status != 409

    async def has_left() -> bool:
        state = await cache.get(member, "/members")
        return (
            len(state.get("members", ())) == len(cache.nodes) - len(nodes)
            and state["change"] is None
        )

    await until(is_accepted, "the cache to accept the removal", poll_s=1)
    await until(has_left, "the removal to finish", poll_s=POLL_S)
    if not are_lost:
        await cache.stop(*nodes)
    for node in nodes:
        cache.discard(node)
    await production.publish_addresses()


async def add_and_remove_node(production: Production, rng: Random) -> None:
    """Add a node, and then remove an older one."""
    node = rng.choice(production.cache.nodes[1:])
    await _add_node(production)
    await _remove_nodes(production, node)


async def replace_node(production: Production, rng: Random) -> None:
    """Declare a failed node lost after the failover, and add a new one."""
    cache, node = production.cache, rng.choice(production.cache.nodes[1:])

    async def has_failed_over() -> bool:
        state = await cache.get(cache.nodes[0], "/members")
        return any(member["state"] == "down" for member in state.get("members", ()))

    cache.kill(node)
    # Successful visits do not prove a failover, because they may use only the other nodes' keys.
    await until(has_failed_over, "the backups to take over", poll_s=POLL_S)
    await production.traffic.wait_for_success()
    await _remove_nodes(production, node)
    await _add_node(production)


async def move_node(production: Production, rng: Random) -> None:
    """Start a node with its data at another address."""
    cache, node = production.cache, rng.choice(production.cache.nodes[1:])
    await cache.wait_safe_to_stop(node)
    await cache.stop(node)
    node.move()
    cache.start(node)
    await production.publish_addresses()


async def change_all_addresses(production: Production, rng: Random) -> None:
    """Move all nodes together, and give the sites the new URLs. Then move the first node back."""
    cache, first_node = production.cache, production.cache.nodes[0]
    first_machine = first_node.machine
    async with production.traffic.paused("cache"):
        async with production.downtime(cache):
            await cache.stop(*cache.nodes)
            for node in cache.nodes:
                node.move()
            cache.start(*cache.nodes)
        await production.application.deploy_sites()
    await cache.wait_healthy()
    await production.traffic.wait_for_success()
    await cache.wait_safe_to_stop(first_node)
    await cache.stop(first_node)
    first_node.move(first_machine)
    cache.start(first_node)
    await production.publish_addresses()


async def recover_lost_disk(production: Production, rng: Random) -> None:
    """Start a node with an empty disk at its old address."""
    cache, node = production.cache, production.cache.nodes[0]
    cache.kill(node)
    node.erase_disk()
    cache.start(node)


@asynccontextmanager
async def _loss_of_values(production: Production) -> AsyncIterator[None]:
    """Allow a block to lose the application's values. The customers log in again afterward."""
    async with production.traffic.paused("cache"), production.downtime(production.cache):
        yield
        await production.cache.wait_healthy()
        await old_data.write(production.cache)
        await production.traffic.log_in()


async def recover_lost_majority(production: Production, rng: Random) -> None:
    """Declare two nodes lost, and add two new ones.

    The preloaded data is stored again only after the new nodes have joined, because the warm level
    applies to three nodes. A node that receives all keys alone needs about 30 MiB more memory.
    """
    cache, lost_nodes = production.cache, production.cache.nodes[1:]
    async with production.preloaded_data.allow_loss(cache):
        async with _loss_of_values(production):
            cache.kill(*lost_nodes)
            await _remove_nodes(production, *lost_nodes)
        for _ in lost_nodes:
            await _add_node(production)


async def accept_data_loss(production: Production, rng: Random) -> None:
    """Start all nodes without their databases, and with the file `accept-data-loss`."""
    cache = production.cache
    async with production.preloaded_data.allow_loss(cache), _loss_of_values(production):
        await cache.stop(*cache.nodes)
        for node in cache.nodes:
            apply_damage(node.data_dir / "memory.db", Damage.MISSING, rng)
            (node.data_dir / "accept-data-loss").touch()
        cache.start(*cache.nodes)
    delete_damaged_files(cache)


async def turn_backups_off_and_on(production: Production, rng: Random) -> None:
    """Restart the nodes one at a time with `--copies=1`, and then with `--copies=2`."""
    cache = production.cache
    cache.copies = 1
    for node in cache.nodes:
        await cache.wait_safe_to_stop(node)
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
    change_all_addresses,
    recover_lost_disk,
    recover_lost_majority,
    accept_data_loss,
    turn_backups_off_and_on,
    back_up_and_restore,
)
