"""A node with unreachable peers, for tests that replace its core and its peer connections."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from message_queue.config import Config, parse
from message_queue.metrics import Metrics
from message_queue.node.lifecycle.directory import NodeDirectory
from message_queue.node.node import QueueNode
from message_queue.node.ring.bootstrap import identity, initial_assignment
from message_queue.storage.data_dir import open_data_dir
from message_queue.vendor.nodekit.http.events import EventHub
from message_queue.vendor.nodekit.lifecycle.facts import Condition, Inspection
from message_queue.vendor.nodekit.lifecycle.lifecycle import Lifecycle


def intact_lifecycle(config: Config) -> Lifecycle:
    """Return the lifecycle for a node whose peer links carry no reports about directories."""
    lifecycle = NodeDirectory(config).lifecycle
    lifecycle.update(Inspection(Condition.INTACT))
    return lifecycle


@asynccontextmanager
async def isolated_node(directory: Path) -> AsyncIterator[QueueNode]:
    """Open the first node of a three-node cluster without starting it."""
    peers = "--peers=127.0.0.1:1,127.0.0.1:2,127.0.0.1:3"
    argv = ["--id=a", "--addr=127.0.0.1:1", f"--dataDir={directory}", peers]
    config = parse(argv, {})
    assignment = initial_assignment(config)
    assert assignment is not None
    data_dir = open_data_dir(directory, identity(config, assignment))
    node = await QueueNode.open(
        config, assignment, Metrics(), EventHub(), data_dir, intact_lifecycle(config)
    )
    yield node
    await node.store.close()
    data_dir.close()
