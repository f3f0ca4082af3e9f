"""Producing through the clients that users install: `QueueClient` and nats-py.

The other parts of the benchmark use minimal clients, so that they measure the servers. This part
includes the cost of the client library. All tasks share one client with its default settings.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from importlib.util import find_spec

import import_paths  # noqa: F401
from peers import JetStream
from systems import QueueCluster, System

from message_queue.client import QueueClient

BODY_BYTES = 256
Producer = Callable[[], Awaitable[object]]


def has_shipped_client(system: System) -> bool:
    """Return whether `open_producer` supports a system and its client is installed."""
    if isinstance(system, JetStream):
        return find_spec("nats") is not None
    return isinstance(system, QueueCluster) and not system.http


@asynccontextmanager
async def open_producer(system: System) -> AsyncIterator[Producer]:
    """Connect a client to all nodes, and yield a function that stores one message."""
    if isinstance(system, QueueCluster):
        queue, text = system.queue.decode(), "x" * BODY_BYTES
        async with QueueClient(system.addresses) as client:
            yield lambda: client.produce(queue, text)
        return
    import nats

    # nats-py would pick a random server. The stream's leader is its best case.
    assert isinstance(system, JetStream)
    connection = await nats.connect(f"nats://127.0.0.1:{system.leader_port}")
    try:
        stream, body = connection.jetstream(), b"x" * BODY_BYTES
        yield lambda: stream.publish("q", body)
    finally:
        await connection.close()
