"""Drills that provoke alerts on the message queue."""

from random import Random
from typing import Final

from testkit.cluster import until
from testkit.rehearsal.checks.access import require_status
from testkit.rehearsal.deployment.prometheus import shortened
from testkit.rehearsal.deployment.service import POLL_S
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.step import steps

REJECTED_REQUESTS: Final = 600  # Well over 5% of what a node receives in five minutes.


async def abandon_message(production: Production, rng: Random) -> None:
    """Reject a message until it becomes a dead letter."""
    queue = production.queue
    await production.prometheus.wait_for_scrapes()  # An increase needs an earlier sample.
    await queue.call("PUT", "/queues/refunds", {"max_deliveries": 1})
    await queue.call("POST", "/produce", {"queue": "refunds", "body": "unreadable"})
    while message := await queue.call("GET", "/consume?queue=refunds&wait_ms=1000"):
        await queue.call(
            "POST", "/nack", {"message_id": message["id"], "receipt": message["receipt"]}
        )
    await production.prometheus.wait_for({("MessageQueueDeadLetters", queue.command)})


async def neglect_subscriber(production: Production, rng: Random) -> None:
    """Publish and produce to a full queue, and then unsubscribe it while copies are pending."""
    queue, prometheus = production.queue, production.prometheus
    node, topic = rng.choice(queue.nodes), f"sales-{rng.getrandbits(32):x}"
    await prometheus.wait_for_scrapes()
    await queue.call("PUT", "/queues/reports", {"max_length": 1})
    await queue.call("POST", "/produce", {"queue": "reports", "body": 0, "dedupe_id": topic})
    await queue.call("PUT", f"/topics/{topic}/subscriptions/reports", {})
    await queue.call("POST", "/publish", {"topic": topic, "body": 1})
    async with queue.connect(node) as client:
        for _ in range(REJECTED_REQUESTS):
            reply = await client.post("/produce", {"queue": "reports", "body": 2})
            require_status(reply, 429, "a message for a full queue")
    names = ("MessageQueueSubscriberBehind", "MessageQueueErrors")
    await prometheus.wait_for({(shortened(name), queue.command) for name in names})
    await queue.call("DELETE", f"/topics/{topic}/subscriptions/reports")
    await prometheus.wait_for({("MessageQueueMessagesDropped", queue.command)})
    await queue.call("DELETE", f"/topics/{topic}")
    await queue.call("DELETE", "/queues/reports")


async def damage_message(production: Production, rng: Random) -> None:
    """Change a message on the disk of its running owner, and require the original body."""
    queue, body = production.queue, rng.randbytes(16).hex()
    # A scrape makes the owner read the message, and the owner caches a frame that has several puts.
    # A `dedupe_id` would add a second put, and the peek below would then not read the disk.
    await queue.call("POST", "/produce", {"queue": "invoices", "body": body})
    owner = await queue.preferred_owner("invoices")
    await queue.restart(owner)  # The body is then no longer in memory.
    await queue.wait_healthy()
    await production.prometheus.wait_for_scrapes()
    for segment in owner.data_dir.glob("log/segment-*"):
        with segment.open("r+b") as file:
            if (offset := file.read().rfind(body.encode())) >= 0:
                file.seek(offset)
                file.write(b"X")

    async def is_repaired() -> bool:
        messages = (await queue.call("GET", "/queues/invoices/peek"))["messages"]
        assert all(message["body"] == body for message in messages), f"wrong body: {messages}"
        return bool(messages and (await queue.get(owner, "/metrics"))["damaged_records"])

    await until(is_repaired, "the owner to find the damage and fetch the message", poll_s=POLL_S)
    await production.prometheus.wait_for({("MessageQueueDamage", queue.command)})
    await queue.call("DELETE", "/queues/invoices")
    # The check at startup finds the damaged segment now, instead of during a later fault.
    await queue.restart(owner)
    await queue.wait_healthy()


DRILLS: Final = [
    *steps("queue", abandon_message, neglect_subscriber),
    *steps("queue", damage_message, may_stop_celery=True),
]
