"""Tests that acks from several streams are combined without being reordered."""

from __future__ import annotations

import asyncio
from random import Random

import msgspec

from message_queue.api import stream
from message_queue.api.websocket import TEXT
from message_queue.core.operations import Consume, Nack, Settle
from message_queue.node.step_scheduler import StepScheduler
from queue_support.fake_node import FakeNode, until
from queue_support.http_requests import NOWHERE, WAIT, lsn, name
from testkit.sim.virtual_loop import run_virtually


class Client:
    """A stand-in for a stream's WebSocket, which also plays the client."""

    full = False

    def __init__(self, streams: stream.Streams) -> None:
        self.heard = []
        self._stream = stream._Stream(streams)
        self._stream._ws = self

    def say(self, *items: dict) -> None:
        self._stream._on_frame(TEXT, msgspec.json.encode(items))

    def send(self, payload: bytes, _: int) -> bool:
        self.heard += msgspec.json.decode(payload)
        return True

    @property
    def statuses(self) -> list[int]:
        return [item["status"] for item in self.heard if "cid" in item]

    @property
    def deliveries(self) -> int:
        return sum("messages" in item for item in self.heard)


def clients(count: int) -> tuple[FakeNode, list[Client]]:
    node = FakeNode()
    streams = stream.Streams(node, node.metrics, 1 << 20, StepScheduler())
    return node, [Client(streams) for _ in range(count)]


def ack(partition: int, seq: int) -> dict:
    return {"op": "ack", "cid": 1, "message_id": name(partition, seq)}


async def test_the_acks_of_a_turn_are_one_operation_a_partition_and_each_has_its_answer() -> None:
    node, everybody = clients(5)
    for client, item in zip(
        everybody, (ack(1, 4), ack(1, 5), ack(NOWHERE, 1), ack(1, 7), ack(1, 8)), strict=True
    ):
        client.say(item)
    await until(lambda: all(client.heard for client in everybody))
    assert node.asked == [
        Settle(1, (lsn(4), lsn(5), lsn(7), lsn(8)), (None,) * 4),
        Settle(NOWHERE, (lsn(1),), (None,)),
    ]
    assert [client.statuses for client in everybody] == [[200], [404], [503], [409], [200]]


async def test_what_a_client_sends_behind_an_ack_does_not_pass_it() -> None:
    node, [client] = clients(1)
    client.say(ack(1, 4))
    client.say({"op": "nack", "cid": 2, "message_id": name(1, 4)})
    await until(lambda: len(client.heard) == 2)
    assert [type(operation) for operation in node.asked] == [Settle, Nack]


def test_deliveries_wait_for_the_answer_to_an_ack_each_for_its_own_time() -> None:
    async def main(_) -> None:
        node, everybody = clients(2)
        for client in everybody:
            client.say({"op": "subscribe", "cid": "s", "queue": "ready", "credit": 2})
        await until(lambda: all(client.deliveries == 2 for client in everybody))
        for client in everybody:
            client.say(ack(WAIT, 1), {"op": "credit", "subscription": "s", "credit": 1})
            await asyncio.sleep(0.4 * stream.MAX_DELIVERY_DEFER_S)
        for expected in ([2, 2], [3, 2], [3, 3]):
            assert [client.deliveries for client in everybody] == expected
            await asyncio.sleep(0.4 * stream.MAX_DELIVERY_DEFER_S)
        assert sum(type(operation) is Consume for operation in node.asked) == 6

    run_virtually(main, Random(1))
