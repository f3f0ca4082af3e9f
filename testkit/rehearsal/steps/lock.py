"""The operating tasks in docs/README.md, for the lock manager."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Final

from testkit.cluster import until
from testkit.rehearsal.checks import old_data
from testkit.rehearsal.checks.outages import Interval
from testkit.rehearsal.deployment.lock import LockService
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import POLL_S
from testkit.rehearsal.production import Production
from testkit.rehearsal.shop import LEASE_S
from testkit.rehearsal.steps.step import steps


async def _add_member(lock: LockService, node: Node) -> None:
    addresses = f"--raft_addr={node.address('raft')} --http_addr={node.address()}"
    output = await lock.run(f"lock-manager members add {node.id} {addresses}")
    assert int(output.split()[-1]) == lock.nodes.index(node) + 1, f"unexpected position: {output}"


@asynccontextmanager
async def _disaster(production: Production) -> AsyncIterator[None]:
    """Allow downtime and lost grants. Until a lost lease ends, only fencing protects the jobs."""
    start_s = time.monotonic()
    async with production.downtime(production.lock):
        yield
    production.split_leadership.append(Interval(start_s, time.monotonic() + LEASE_S))


async def add_and_remove_node(production: Production, rng: Random) -> None:
    """Add a fourth node, make it the leader, and remove it."""
    lock = production.lock
    node = lock.add_node()
    await _add_member(lock, node)
    lock.start(node)
    await lock.wait_healthy()
    await production.publish_addresses()
    await lock.run(f"lock-manager transfer {node.id}")
    await production.traffic.wait_for_success()
    await lock.run(f"lock-manager members remove {node.id}")
    assert await node.process.wait() == 0, "the removed node did not exit with status 0"
    lock.discard(node)
    await production.publish_addresses()


async def replace_node(production: Production, rng: Random) -> None:
    """Replace a failed machine with an empty one at another address."""
    lock, node = production.lock, rng.choice(production.lock.nodes)
    lock.kill(node)
    node.erase_disk()
    node.move()
    lock.start(node)
    await lock.run(f"lock-manager members remove {node.id}")
    await _add_member(lock, node)
    await production.publish_addresses()


async def move_node(production: Production, rng: Random) -> None:
    """Start a node with its data at another address."""
    lock, node = production.lock, rng.choice(production.lock.nodes)
    await lock.wait_safe_to_stop(node)
    await lock.stop(node)
    node.move()
    lock.start(node)
    await production.publish_addresses()


async def change_all_addresses(production: Production, rng: Random) -> None:
    """Move all nodes together, and give the new URLs to the clients without a proxy."""
    lock = production.lock
    async with production.traffic.paused("lock"):
        async with production.downtime(lock):
            await lock.stop(*lock.nodes)
            for node in lock.nodes:
                node.move()
            lock.start(*lock.nodes)
            await production.publish_addresses()
            await production.application.deploy_scheduler("direct")
        await production.application.deploy_site(production.application.sites[0])


async def transfer_leadership(production: Production, rng: Random) -> None:
    """Make a follower the leader."""
    lock = production.lock
    await lock.run(f"lock-manager transfer {rng.choice(lock.others(await lock.main_node())).id}")


async def recover_lost_disk(production: Production, rng: Random) -> None:
    """Start a node with an empty disk at its old address."""
    lock, node = production.lock, rng.choice(production.lock.nodes)
    lock.kill(node)
    node.erase_disk()
    lock.start(node)


async def recover_lost_majority(production: Production, rng: Random) -> None:
    """Continue with one surviving node, and add two replacements."""
    lock, survivor = production.lock, rng.choice(production.lock.nodes)
    lost_nodes = lock.others(survivor)

    async def has_no_leader() -> bool:
        return not await lock.get(survivor, "/readyz")

    async with _disaster(production):
        lock.kill(*lost_nodes)
        await until(has_no_leader, "the survivor to notice the loss", poll_s=POLL_S)
        names = " ".join(node.id for node in lost_nodes)
        await lock.run(f"lock-manager recover --url={survivor.url} --yes {names}")
    for node in lost_nodes:
        node.erase_disk()
        node.has_joined = True
        await _add_member(lock, node)
        lock.start(node)
        await lock.wait_ready(node)


async def _start_empty_cluster(lock: LockService) -> None:
    lock.kill(*lock.nodes)
    lock.awaits_restore = True
    for node in lock.nodes:
        node.erase_disk()
        node.has_joined = False
    lock.start(*lock.nodes)
    await lock.main_node()


async def back_up_and_restore(production: Production, rng: Random) -> None:
    """Take a backup, issue further tokens, lose all disks, and restore the backup."""
    lock = production.lock
    await lock.run("lock-manager backup locks.json")
    await production.traffic.wait_for_success()
    async with _disaster(production):
        await _start_empty_cluster(lock)
        await lock.run("lock-manager restore locks.json")
    (lock.directory / "locks.json").unlink()


async def raise_tokens(production: Production, rng: Random) -> None:
    """Lose all disks without a backup, which loses all locks, and raise the fencing tokens."""
    lock = production.lock
    async with production.preloaded_data.allow_loss(lock), _disaster(production):
        await _start_empty_cluster(lock)
        await lock.run("lock-manager raise-tokens")
    await old_data.write(lock)


PROCEDURES: Final = steps(
    "lock",
    add_and_remove_node,
    replace_node,
    move_node,
    change_all_addresses,
    transfer_leadership,
    recover_lost_disk,
    recover_lost_majority,
    back_up_and_restore,
    raise_tokens,
)
