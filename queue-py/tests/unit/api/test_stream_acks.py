"""Tests that acks from several streams are combined without being reordered."""

import asyncio
from random import Random

import msgspec

from message_queue.api import stream
from message_queue.core.operations import Consume, Nack, Settle
from message_queue.transport.step_scheduler import StepScheduler
from queue_support.fake_node import FakeNode, until
from queue_support.http_requests import UNAVAILABLE_PARTITION, WAITING_PARTITION, fake_id, lsn
from testkit.sim.virtual_loop import run_virtually


class FakeWebSocket:
    """A stand-in for a stream's WebSocket, which also plays the client."""

    is_full = False

    def __init__(self, streams: stream.Streams) -> None:
        self.received = []
        self._stream = stream._Stream(streams)
        self._stream._ws = self

    def submit(self, *items: dict) -> None:
        self._stream._on_frame(msgspec.json.encode(items))

    def send(self, payload: bytes) -> bool:
        self.received += msgspec.json.decode(payload)
        return True

    @property
    def statuses(self) -> list[int]:
        return [item["status"] for item in self.received if "cid" in item]

    @property
    def deliveries(self) -> int:
        return sum("messages" in item for item in self.received)


def connect_clients(count: int) -> tuple[FakeNode, list[FakeWebSocket]]:
    node = FakeNode()
    streams = stream.Streams(node, node.metrics, 1 << 20, StepScheduler())
    return node, [FakeWebSocket(streams) for _ in range(count)]


def ack(partition: int, seq: int) -> dict:
    return {"op": "ack", "cid": 1, "message_id": fake_id(partition, seq), "receipt": "5.1"}


async def test_acks_in_one_step_form_one_operation_per_partition() -> None:
    """The fake node returns 404 for sequence number 5, and 409 for sequence number 7."""
    node, clients = connect_clients(5)
    for client, item in zip(
        clients,
        (ack(1, 4), ack(1, 5), ack(UNAVAILABLE_PARTITION, 1), ack(1, 7), ack(1, 8)),
        strict=True,
    ):
        client.submit(item)
    await until(lambda: all(client.received for client in clients))
    assert node.operations == [
        Settle(1, (lsn(4), lsn(5), lsn(7), lsn(8)), ("5.1",) * 4),
        Settle(UNAVAILABLE_PARTITION, (lsn(1),), ("5.1",)),
    ]
    assert [client.statuses for client in clients] == [[200], [404], [503], [409], [200]]


async def test_later_item_does_not_overtake_ack() -> None:
    node, [client] = connect_clients(1)
    client.submit(ack(1, 4))
    client.submit(ack(1, 4) | {"op": "nack", "cid": 2})
    await until(lambda: len(client.received) == 2)
    assert [type(operation) for operation in node.operations] == [Settle, Nack]


def test_deferred_deliveries_have_separate_deadlines() -> None:
    """A delivery waits for the client's ack in flight, but for at most `MAX_DELIVERY_DEFER_S`.

    The fake node never completes these acks, so each delivery is sent at its own deadline.
    """

    async def main(_) -> None:
        node, clients = connect_clients(2)
        for client in clients:
            client.submit({"op": "subscribe", "cid": "s", "queue": "ready", "credit": 2})
        async with asyncio.timeout(20):  # `until` limits only real time.
            await until(lambda: all(client.deliveries == 2 for client in clients))
        for client in clients:
            client.submit(
                ack(WAITING_PARTITION, 1), {"op": "credit", "subscription": "s", "credit": 1}
            )
            await asyncio.sleep(0.4 * stream.MAX_DELIVERY_DEFER_S)
        for expected in ([2, 2], [3, 2], [3, 3]):
            assert [client.deliveries for client in clients] == expected
            await asyncio.sleep(0.4 * stream.MAX_DELIVERY_DEFER_S)
        assert sum(type(operation) is Consume for operation in node.operations) == 6

    run_virtually(main, Random(1))
