"""A node with unreachable peers, for tests that replace its core and its peer connections."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from message_queue.config import Config, parse
from message_queue.metrics import Metrics
from message_queue.node.lifecycle.startup import ClosedDirectory
from message_queue.node.node import QueueNode
from message_queue.node.ring.bootstrap import RingAssignment, identity, initial_assignment
from message_queue.storage.data_dir import Identity, open_data_dir
from message_queue.storage.recovery import read_log
from message_queue.vendor.nodekit.http.events import EventHub
from message_queue.vendor.nodekit.lifecycle.facts import Condition, Inspection
from message_queue.vendor.nodekit.system.data_dir import DataDir


async def open_node(
    config: Config, assignment: RingAssignment, data_dir: DataDir[Identity]
) -> QueueNode:
    """Open a node whose peer links carry no reports about directories."""
    lifecycle = ClosedDirectory(config, None).lifecycle
    lifecycle.update(Inspection(Condition.INTACT))
    recovered = read_log(data_dir.path / "log")
    node = QueueNode(config, assignment, Metrics.zero(), EventHub(), data_dir, lifecycle, recovered)
    await node.open()
    return node


@asynccontextmanager
async def isolated_node(directory: Path) -> AsyncIterator[QueueNode]:
    """Open the first node of a three-node cluster without starting it."""
    peers = "--peers=127.0.0.1:1,127.0.0.1:2,127.0.0.1:3"
    argv = ["--id=a", "--addr=127.0.0.1:1", f"--dataDir={directory}", peers]
    config = parse(argv, {})
    assignment = initial_assignment(config)
    assert assignment is not None
    data_dir = open_data_dir(directory, identity(config, assignment))
    node = await open_node(config, assignment, data_dir)
    yield node
    await node.store.close()
    data_dir.close()
