"""Tests of prefetching message bodies from disk."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest_asyncio

from message_queue.core.operations import Consume, NewMessage, Produce
from message_queue.node.body_reader import READ_AHEAD_BYTES
from queue_support.solo_partition import SoloNode, consume, fill, until


@pytest_asyncio.fixture
async def node(tmp_path: Path) -> AsyncIterator[SoloNode]:
    async with SoloNode.opened(tmp_path) as node:
        yield node


async def test_what_lies_on_disk_is_read_before_its_turn_where_there_is_memory(
    node: SoloNode,
) -> None:
    leader = await node.leader("q")
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    ids = await fill(node, "q", 900)
    got = await consume(node, "q", 50)
    assert leader.machine.queues.waiting_batches.bytes == 0, "memory is full"
    node.memory.keep_bodies = True
    got += await consume(node, "q", 50)
    while len(got) < 900:
        await until(lambda: leader.machine.queues.is_next_body_cached("q"))
        delivered = leader.consume_now(Consume("q", 50, True))
        assert delivered is not None
        got += msgspec.json.decode(delivered.response.body)["messages"]
    assert [m["id"] for m in got] == ids
    assert all(m["headers"] == {"n": m["body"]} and m["attempt"] == 1 for m in got)
    assert leader.machine.queues.waiting_batches.bytes == 0


async def test_what_is_half_in_memory_is_left_to_those_who_wait_and_not_leased_meanwhile(
    node: SoloNode,
) -> None:
    leader = await node.leader("q")
    ids = await fill(node, "q", 20)
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    ids += await fill(node, "q", 20)
    assert leader.consume_now(Consume("q", 40, True)) is None
    got = await consume(node, "q", 40)
    assert [m["id"] for m in got] == ids
    assert {m["attempt"] for m in got} == {1}


async def test_no_more_is_read_ahead_than_there_is_room_for_whatever_most_messages_are_like(
    node: SoloNode,
) -> None:
    leader = await node.leader("q")
    leader.machine.keep_bodies = node.memory.keep_bodies = False
    large = NewMessage(b'"' + b"x" * 999_998 + b'"')
    for _ in range(3):
        await node.execute(Produce("q", (large, large), batch=True))
    for _ in range(2):
        await fill(node, "q", 1000)
    node.memory.keep_bodies = True
    await leader._read_ahead.wait("q")
    assert (
        READ_AHEAD_BYTES
        <= leader.machine.queues.waiting_batches.bytes
        < READ_AHEAD_BYTES + 1_000_000
    )
    got = await consume(node, "q", 50)
    assert len(got[0]["body"]) == 999_998
