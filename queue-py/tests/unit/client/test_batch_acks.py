"""Tests of when the client acks a whole delivery at once instead of each message separately.

A delivery is a group of messages that the server sends together, with one receipt for all of them.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from message_queue.client import QueueClient
from message_queue.client.connection import Reply
from message_queue.client.delivery import LeaseLost, Message, Subscription
from message_queue.clock import monotonic_ms


class FakeClient(QueueClient):
    """A client that records its requests instead of sending them."""

    def __init__(self) -> None:
        super().__init__("nowhere")
        self.requests: list[dict[str, Any]] = []
        self.batch_reply = Reply(200, {"status": "acknowledged"})

    async def request(self, item: dict[str, Any], *, repeatable: bool) -> Reply:
        assert repeatable
        self.requests.append(item)
        await asyncio.sleep(0)
        return self.batch_reply if "delivery" in item else Reply(200, {})


async def deliver(client: FakeClient, count: int, receipt: str | None = "r") -> list[Message]:
    """Simulate a delivery of `count` messages with this receipt, and return the messages."""
    subscription = Subscription(client, 1, "q", 10, 1000)
    fields = {"queue": "q", "attempt": 1, "receipt": "1.1", "enqueued_at": "", "headers": {}}
    payloads = [{"id": f"m{n}", "body": n, **fields} for n in range(count)]
    subscription.on_delivery(
        [msgspec.Raw(msgspec.json.encode(payload)) for payload in payloads], receipt, monotonic_ms()
    )
    messages = [await subscription.next() for _ in range(count)]
    return [message for message in messages if message is not None]


async def test_simultaneous_acks_are_combined() -> None:
    client = FakeClient()
    await asyncio.gather(*(message.ack() for message in await deliver(client, 5)))
    assert client.requests == [{"op": "ack", "delivery": "r"}]


async def test_early_ack_does_not_wait_for_others() -> None:
    client = FakeClient()
    one, two, three = await deliver(client, 3)
    await one.ack()
    await asyncio.gather(two.ack(), three.ack())
    assert [item["message_id"] for item in client.requests] == ["m0", "m1", "m2"]


async def test_nack_forces_separate_acks() -> None:
    client = FakeClient()
    one, two, three = await deliver(client, 3)
    await asyncio.gather(one.ack(), two.nack(), three.ack())
    assert sorted(item["op"] for item in client.requests) == ["ack", "ack", "nack"]
    assert not any("delivery" in item for item in client.requests)


async def test_only_redelivered_messages_lose_their_lease() -> None:
    """The response lists under `overtaken` the messages that have been delivered again."""
    client = FakeClient()
    client.batch_reply = Reply(409, {"error": "…", "overtaken": ["m1"], "acknowledged": 2})
    messages = await deliver(client, 3)
    outcomes = await asyncio.gather(
        *(message.ack() for message in messages), return_exceptions=True
    )
    assert [type(outcome) for outcome in outcomes] == [type(None), LeaseLost, type(None)]
    assert [message.lost for message in messages] == [False, True, False]
    client.batch_reply = Reply(404, {"error": "Delivery not found"})
    second_delivery = await deliver(client, 2)
    outcomes = await asyncio.gather(
        *(message.ack() for message in second_delivery), return_exceptions=True
    )
    assert [type(outcome) for outcome in outcomes] == [LeaseLost, LeaseLost]


async def test_delivery_without_receipt_is_acked_separately() -> None:
    client = FakeClient()
    await asyncio.gather(*(message.ack() for message in await deliver(client, 2, None)))
    assert [item["message_id"] for item in client.requests] == ["m0", "m1"]
