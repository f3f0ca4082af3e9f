"""Tests of when the client acks a whole delivery at once instead of each message separately.

A delivery is a group of messages that the server sends together, with one receipt for all of them.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from message_queue.client import LeaseLost, Message
from message_queue.client.items import Reply
from message_queue.client.leases import LeaseKeeper
from message_queue.client.session import Session
from message_queue.client.subscription import Subscription
from message_queue.vendor.nodekit.client.settings import read_settings


class FakeSession(Session):
    """A session that records its requests instead of sending them."""

    def __init__(self) -> None:
        settings = read_settings("message_queue", "nowhere", None, None)
        super().__init__(settings, 1.0)
        self.lease_keeper = LeaseKeeper(self.held, settings, lambda: None)  # It is never started.
        self.requests: list[dict[str, Any]] = []
        self.batch_reply = Reply(200, {"status": "acknowledged"})

    async def request(
        self, partition: int, item: dict[str, Any], *, repeatable: bool = True
    ) -> Reply:
        assert repeatable
        self.requests.append(item)
        await asyncio.sleep(0)
        return self.batch_reply if "delivery" in item else Reply(200, {})


async def deliver(session: FakeSession, count: int, receipt: str | None = "r") -> list[Message]:
    """Simulate a delivery of `count` messages with this receipt, and return the messages."""
    subscription = Subscription(session, "q", 10, 60_000)
    fields = {"queue": "q", "attempt": 1, "receipt": "1.1", "enqueued_at": "", "headers": {}}
    payloads = [{"id": f"m{n}", "body": n, **fields} for n in range(count)]
    messages = [msgspec.Raw(msgspec.json.encode(payload)) for payload in payloads]
    subscription.on_item(Reply(messages=messages, receipt=receipt))
    deliveries = [await subscription.next() for _ in range(count)]
    return [Message(delivery) for delivery in deliveries if delivery is not None]


async def test_simultaneous_acks_are_combined() -> None:
    session = FakeSession()
    await asyncio.gather(*(message.ack() for message in await deliver(session, 5)))
    assert session.requests == [{"op": "ack", "delivery": "r"}]


async def test_early_ack_does_not_wait_for_others() -> None:
    session = FakeSession()
    one, two, three = await deliver(session, 3)
    await one.ack()
    await asyncio.gather(two.ack(), three.ack())
    assert [item["message_id"] for item in session.requests] == ["m0", "m1", "m2"]


async def test_nack_forces_separate_acks() -> None:
    session = FakeSession()
    one, two, three = await deliver(session, 3)
    await asyncio.gather(one.ack(), two.nack(), three.ack())
    assert sorted(item["op"] for item in session.requests) == ["ack", "ack", "nack"]
    assert not any("delivery" in item for item in session.requests)


async def test_only_redelivered_messages_lose_their_lease() -> None:
    """The response lists under `overtaken` the messages that have been delivered again."""
    session = FakeSession()
    session.batch_reply = Reply(409, {"error": "…", "overtaken": ["m1"], "acknowledged": 2})
    messages = await deliver(session, 3)
    outcomes = await asyncio.gather(
        *(message.ack() for message in messages), return_exceptions=True
    )
    assert [type(outcome) for outcome in outcomes] == [type(None), LeaseLost, type(None)]
    assert [message.lost for message in messages] == [False, True, False]
    session.batch_reply = Reply(404, {"error": "Delivery not found"})
    second_delivery = await deliver(session, 2)
    outcomes = await asyncio.gather(
        *(message.ack() for message in second_delivery), return_exceptions=True
    )
    assert [type(outcome) for outcome in outcomes] == [LeaseLost, LeaseLost]


async def test_delivery_without_receipt_is_acked_separately() -> None:
    session = FakeSession()
    await asyncio.gather(*(message.ack() for message in await deliver(session, 2, None)))
    assert [item["message_id"] for item in session.requests] == ["m0", "m1"]
