"""The mistakes in docs/data-directories.md, each with its correction."""

import asyncio
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Final

from testkit.cluster import Reply, until
from testkit.fault_table.workloads import WORKLOADS
from testkit.mistakes.steps import NOTICE_S
from testkit.rehearsal.deployment.machines import copy_directory
from testkit.rehearsal.deployment.node import Node
from testkit.rehearsal.deployment.service import POLL_S, Service
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.faults import SERVICES, delete_damaged_files
from testkit.rehearsal.steps.step import steps_for_each
from testkit.rehearsal.steps.store_nodes import start_new_anchors, start_new_audit_log

# The corrections that a service's own manual adds, once the node has been repaired.
_AFTER_MISSING_VOLUME: Final = {"secure": start_new_audit_log}
_AFTER_SNAPSHOT: Final = {"secure": start_new_anchors}


@contextmanager
def _restored_afterward(service: Service, nodes: Sequence[Node]) -> Iterator[None]:
    """Copy the nodes' directories, and put the copies in their place at the end of a block."""
    copies = {node: service.directory / f"volume-{node.id}" for node in nodes}
    for node, copy in copies.items():
        copy_directory(node.data_dir, copy)
    yield
    for node, copy in copies.items():
        copy_directory(copy, node.data_dir)
        shutil.rmtree(copy)


async def _recover(service: Service, *nodes: Node) -> None:
    service.start(*nodes)
    await service.wait_healthy()
    delete_damaged_files(service)


async def forget_volume(name: str, production: Production, rng: Random) -> None:
    """Run a node without its volume until it is repaired, and then with the volume again."""
    service = production.services[name]
    node = rng.choice(service.erasable_nodes)
    await service.wait_safe_to_stop(node)
    await service.stop(node)
    with _restored_afterward(service, [node]):
        node.erase_disk()
        await _recover(service, node)
        await production.traffic.wait_for_success()
        await service.wait_safe_to_stop(node)
        await service.stop(node)
    await _recover(service, node)
    if correct := _AFTER_MISSING_VOLUME.get(name):
        await correct(production, node, rng)


async def forget_all_volumes(name: str, production: Production, rng: Random) -> None:
    """Start all nodes without their volumes, which `--require_prepared_dir` refuses."""
    service = production.services[name]
    async with production.downtime(service):
        service.kill(*service.nodes)
        with _restored_afterward(service, service.nodes):
            for node in service.nodes:
                node.erase_disk()
                service.configure(node)
                node.process.argv = [*node.process.argv, "--require_prepared_dir"]
                node.process.start()
            for node in service.nodes:
                assert await node.process.wait() == 2, f"{node.id} did not refuse its directory"
        await _recover(service, *service.nodes)


async def restore_snapshot(name: str, production: Production, rng: Random) -> None:
    """Take a snapshot of a running node, and revert the node to it after further writes."""
    service = production.services[name]
    node = rng.choice(service.nodes)
    node.process.pause()
    with _restored_afterward(service, [node]):
        node.process.resume()
        await production.traffic.wait_for_success()
        await asyncio.sleep(NOTICE_S)  # The documented time in which peers record a position.
        await service.wait_safe_to_stop(node)
        service.kill(node)
    await _recover(service, node)
    if correct := _AFTER_SNAPSHOT.get(name):
        await correct(production, node, rng)


async def compress_data_files(name: str, production: Production, rng: Random) -> None:
    """Start all nodes after a cleanup job has compressed their data files, and undo that."""
    service = production.services[name]

    async def are_all_waiting() -> bool:
        replies = [await service.request(node, "GET", "/readyz") for node in service.nodes]
        return all(isinstance(reply, Reply) and reply.status == 503 for reply in replies)

    async with production.downtime(service):
        await service.stop(*service.nodes)
        paths = " ".join(str(path) for node in service.nodes for path in _data_files(name, node))
        await service.run(f"gzip -1 {paths}")
        service.start(*service.nodes)
        await until(are_all_waiting, "the nodes to wait for their files", poll_s=POLL_S)
        await service.stop(*service.nodes)
        await service.run(f"gunzip {paths}")
        await _recover(service, *service.nodes)


def _data_files(name: str, node: Node) -> set[Path]:
    return {path for pattern in WORKLOADS[name].data_files for path in node.data_dir.glob(pattern)}


MISTAKES: Final = steps_for_each(
    SERVICES,
    forget_volume,
    forget_all_volumes,
    restore_snapshot,
    compress_data_files,
    may_stop_celery=True,
)
