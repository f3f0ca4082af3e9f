"""Tests of prefetching message bodies from disk.

Setting `keep_bodies` to False simulates a lack of memory, so that new bodies are stored only on
disk.
"""

from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest_asyncio

from message_queue.core.operations import Consume, NewMessage, Produce
from message_queue.node.partition.body_reader import READ_AHEAD_BYTES
from queue_support.solo_partition import SoloNode, consume, produce_numbered, until


@pytest_asyncio.fixture
async def node(tmp_path: Path) -> AsyncIterator[SoloNode]:
    async with SoloNode.opened(tmp_path) as node:
        yield node


async def test_bodies_are_read_ahead_when_memory_is_available(
    node: SoloNode,
) -> None:
    leader = await node.lead("q")
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    ids = await produce_numbered(node, "q", 900)
    messages = await consume(node, "q", 50)
    assert leader.machine.queues.table.waiting_batches.bytes == 0, "memory is full"
    node.memory.keep_bodies = True
    messages += await consume(node, "q", 50)
    while len(messages) < 900:
        await until(lambda: leader.machine.queues.table.is_next_body_cached("q"))
        delivered = leader.consume_now(Consume("q", 50, True))
        assert delivered is not None
        messages += msgspec.json.decode(delivered.response.body)["messages"]
    assert [message["id"] for message in messages] == ids
    assert all(
        message["headers"] == {"n": message["body"]} and message["attempt"] == 1
        for message in messages
    )
    assert leader.machine.queues.table.waiting_batches.bytes == 0


async def test_consume_now_leases_nothing_if_some_bodies_are_on_disk(
    node: SoloNode,
) -> None:
    leader = await node.lead("q")
    ids = await produce_numbered(node, "q", 20)
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    ids += await produce_numbered(node, "q", 20)
    assert leader.consume_now(Consume("q", 40, True)) is None
    messages = await consume(node, "q", 40)
    assert [message["id"] for message in messages] == ids
    assert {message["attempt"] for message in messages} == {1}


async def test_read_ahead_respects_byte_limit_with_skewed_sizes(
    node: SoloNode,
) -> None:
    leader = await node.lead("q")
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    large_message = NewMessage(b'"' + b"x" * 999_998 + b'"')
    for _ in range(3):
        await node.execute(Produce("q", (large_message, large_message), batch=True))
    for _ in range(2):
        await produce_numbered(node, "q", 1000)
    node.memory.keep_bodies = True
    await leader._read_ahead.wait("q")
    assert (
        READ_AHEAD_BYTES
        <= leader.machine.queues.table.waiting_batches.bytes
        < READ_AHEAD_BYTES + 1_000_000
    )
    messages = await consume(node, "q", 50)
    assert len(messages[0]["body"]) == 999_998
