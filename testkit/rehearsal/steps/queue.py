"""The operating tasks in docs/README.md, for the queue."""

from random import Random
from typing import Final

from testkit.cluster import NodeProcess, until
from testkit.fault_table.workloads import ROOT
from testkit.rehearsal.deployment.machines import copy_directory
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.queue import QueueService
from testkit.rehearsal.deployment.workspace import import_path, parse_command
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.step import steps

BATCH_SIZE: Final = 1000  # The most messages that one request can produce or restore.
BACKLOG_SIZE: Final = 8 * BATCH_SIZE


async def _add_node(production: Production) -> None:
    queue = production.queue
    node = queue.add_node()
    queue.start(node)
    await node.process.wait_url(f"{node.url}/healthz")
    await queue.run(f"message-queue join {node.address()} --url {queue.nodes[0].url}")
    await production.publish_addresses()


async def _remove_node(production: Production, node: Node) -> None:
    queue = production.queue
    await queue.run(f"message-queue leave {node.address()} --url {queue.others(node)[0].url}")
    if node.process.running:
        await queue.stop(node)
    queue.discard(node)
    await production.publish_addresses()


async def add_and_remove_node(production: Production, rng: Random) -> None:
    """Replace a running machine: add a node, and then remove an older one."""
    node = rng.choice(production.queue.nodes)
    await _add_node(production)
    await _remove_node(production, node)


async def replace_node(production: Production, rng: Random) -> None:
    """Replace a failed machine: remove its node, and then add a new one."""
    queue, node = production.queue, rng.choice(production.queue.nodes)
    queue.kill(node)
    await production.traffic.wait_for_success()
    await queue.wait_ready(*queue.others(node))
    await _remove_node(production, node)
    await _add_node(production)


async def move_node(production: Production, rng: Random) -> None:
    """Start a node with a copy of its data at another address."""
    queue, node = production.queue, rng.choice(production.queue.nodes)
    await queue.wait_safe_to_stop(node)
    await queue.stop(node)
    node.move()
    queue.start(node)
    await queue.wait_ready(node)
    await production.publish_addresses()


async def change_all_addresses(production: Production, rng: Random) -> None:
    """Move all nodes together. The manual requires new URLs for the clients without a proxy."""
    queue = production.queue
    async with production.traffic.paused("queue"):
        async with production.downtime(queue):
            await queue.stop(*queue.nodes)
            for node in queue.nodes:
                node.move()
            queue.start(*queue.nodes)
            await production.publish_addresses()
        await production.application.deploy_site(production.application.sites[0])
        await production.application.deploy_mailer()


async def recover_lost_disk(production: Production, rng: Random) -> None:
    """Start a node with an empty disk at its old address."""
    queue, node = production.queue, rng.choice(production.queue.nodes)
    queue.kill(node)
    node.erase_disk()
    queue.start(node)


async def recover_lost_majority(production: Production, rng: Random) -> None:
    """Start two nodes with empty disks, and accept the loss of their data."""
    queue = production.queue
    # A node that has joined later finds the cluster at the first node.
    lost_nodes = queue.nodes[1:]
    async with production.downtime(queue):
        # Unprocessed messages might exist only on the lost disks, and may then be lost.
        async with production.traffic.paused("queue"):
            await production.wait_for_deliveries()
            queue.kill(*lost_nodes)
        for node in lost_nodes:
            node.erase_disk()
        queue.start(*lost_nodes)
        for node in lost_nodes:
            await until((node.data_dir / "directory.json").exists, "the node to claim its disk")
        await queue.stop(*lost_nodes)
        for node in lost_nodes:
            command = f"message-queue doctor --data_dir {node.data_dir} --accept_data_loss"
            await queue.run(command, on=node)
        queue.start(*lost_nodes)
        await queue.wait_healthy()  # An emptied node counts toward no quorum until it has the data.


async def _start_empty_cluster(queue: QueueService) -> None:
    for node in queue.nodes:
        node.erase_disk()
        node.has_joined = False
    queue.initial_nodes = list(queue.nodes)
    queue.start(*queue.nodes)
    await queue.wait_ready(*queue.nodes)


async def _back_up_and_kill(production: Production, command: str) -> None:
    """Kill all nodes after a backup, during which the queue keeps serving."""
    async with production.traffic.paused("queue"):  # The backup could miss a new message.
        await production.queue.run(command)
        production.queue.kill(*production.queue.nodes)


async def back_up_and_restore(production: Production, rng: Random) -> None:
    """Take a backup, lose all disks, and restore the backup into a new cluster."""
    queue = production.queue
    await _back_up_and_kill(production, "message-queue backup queues.jsonl")
    async with production.downtime(queue):
        await _start_empty_cluster(queue)
        # The application is already producing to the new cluster.
        await queue.run("message-queue restore queues.jsonl --merge")
    await production.application.deploy_workers()  # As coming-from-sqs.md requires.
    (queue.directory / "queues.jsonl").unlink()


async def _count_backlog(queue: QueueService) -> int:
    rows = (await queue.call("GET", "/queues"))["queues"]
    return sum(row["ready"] for row in rows if row["queue"].startswith(("backlog", "preload")))


async def _interrupt_restore(queue: QueueService, total: int) -> str:
    """Kill a restore that has stored a part of the backlog. Return its number for `--resume`."""
    process = NodeProcess(
        "restore",
        parse_command("message-queue restore queues.jsonl --merge"),
        log=queue.workspace.root / "restore.log",
        cwd=queue.directory,
        env={**queue.operator_environment(), "PYTHONPATH": import_path(ROOT)},
    )
    with queue.slow_disks(200), process:  # The delay leaves time to kill the command midway.
        line = await process.wait_log("--resume")
        await until(lambda: _count_backlog(queue), "the restore to store some messages")
    count = await _count_backlog(queue)
    queue.workspace.timeline.note(f"a restore was killed after {count} messages of the backlog")
    assert count < total, "the restore finished before it was killed"
    return line.split()[-1].rstrip(".")


async def resume_compressed_restore(production: Production, rng: Random) -> None:
    """Back up through gzip, lose all disks, interrupt the restore, and resume it from a pipe."""
    queue = production.queue
    for _ in range(BACKLOG_SIZE // BATCH_SIZE):
        messages = [{"body": number} for number in range(BATCH_SIZE)]
        await queue.call("POST", "/produce", {"queue": "backlog", "messages": messages})
    expected_count = await _count_backlog(queue)
    await _back_up_and_kill(production, "message-queue backup - | gzip > queues.jsonl.gz")
    async with production.downtime(queue):
        await _start_empty_cluster(queue)
        await queue.run("gzip -dk queues.jsonl.gz")
        number = await _interrupt_restore(queue, expected_count)
        await queue.run(f"gzip -dc queues.jsonl.gz | message-queue restore - --resume {number}")
    await production.application.deploy_workers()
    count = await _count_backlog(queue)
    assert count == expected_count, f"{count} messages were restored instead of {expected_count}"
    await queue.call("DELETE", "/queues/backlog")
    await queue.run("rm queues.jsonl queues.jsonl.gz")


async def restore_copied_directories(production: Production, rng: Random) -> None:
    """Stop all nodes, and start them on copies of their data directories."""
    queue = production.queue
    async with production.downtime(queue):
        await queue.stop(*queue.nodes)
        for node in queue.nodes:
            copy_directory(node.data_dir, queue.directory / "copy")
            copy_directory(queue.directory / "copy", node.data_dir)
        queue.start(*queue.nodes)


PROCEDURES: Final = [
    *steps("queue", add_and_remove_node, move_node),
    *steps(
        "queue",
        replace_node,
        change_all_addresses,
        recover_lost_disk,
        recover_lost_majority,
        back_up_and_restore,
        resume_compressed_restore,
        restore_copied_directories,
        may_stop_celery=True,
    ),
]
