"""A node with unreachable peers, for tests that replace its core and its peer connections."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from message_queue.config import parse
from message_queue.metrics import Metrics
from message_queue.node.bootstrap import identity, initial_assignment
from message_queue.node.node import QueueNode
from message_queue.storage.data_dir import open_data_dir
from message_queue.vendor.nodekit.http.events import EventHub


@asynccontextmanager
async def lone_node(directory: Path) -> AsyncIterator[QueueNode]:
    """Open the first node of a three-node cluster without starting it."""
    peers = "--peers=127.0.0.1:1,127.0.0.1:2,127.0.0.1:3"
    argv = ["--id=a", "--addr=127.0.0.1:1", f"--dataDir={directory}", peers]
    config = parse(argv, {})
    place = initial_assignment(config)
    assert place is not None
    its = open_data_dir(directory, identity(config, place))
    node = await QueueNode.open(config, place, Metrics(), EventHub(), its)
    yield node
    await node.store.close()
    its.close()
