"""Lessons on the hash ring and on at-least-once delivery."""

import json
import urllib.request
from collections import Counter
from collections.abc import Callable
from typing import Any

from message_queue.core.placement.ring import PARTITIONS, HashRing, partition_of, stable_hash
from testkit.lessons.narration import explain, show, show_table, step, temporary_cluster

NODES = ("nodeA", "nodeB", "nodeC", "nodeD")
VIRTUAL_NODES = 128
SAMPLE_QUEUES = (
    "orders",
    "emails",
    "invoices",
    "pictures",
    "reports",
    "payments",
    "logs",
    "alerts",
)
QUEUE_COUNT = 10_000


def _degrees(point: int) -> str:
    return f"{point / 2**64 * 360:.0f} deg"


def add_node_to_ring() -> None:
    """Add a fourth node, and compare the queues that move with those under `hash % n`."""
    rings = {count: HashRing(range(count), VIRTUAL_NODES, 1) for count in (3, 4)}

    def on_ring(queue: str, node_count: int) -> str:
        return NODES[rings[node_count].preference[partition_of(queue)][0]]

    def by_modulo(queue: str, node_count: int) -> str:
        return NODES[stable_hash(queue) % node_count]

    def change(place: Callable[[str, int], str], queue: str) -> str:
        before, after = place(queue, 3), place(queue, 4)
        return f"{before} (stays)" if before == after else f"{before} -> {after}"

    explain(
        f"A queue's name is hashed to one of {PARTITIONS} partitions. Each partition is hashed to "
        f"a position on a circle, on which each node has {VIRTUAL_NODES} points. The next point "
        "clockwise determines the owner. With three nodes:"
    )
    show_table(
        ("queue", "partition", "position", "owner"),
        [
            (queue, partition, _degrees(stable_hash(f"partition/{partition}")), on_ring(queue, 3))
            for queue, partition in zip(
                SAMPLE_QUEUES, map(partition_of, SAMPLE_QUEUES), strict=True
            )
        ],
    )
    step(
        "nodeD joins and adds its points to the circle. A queue moves only if one of the new "
        "points now comes first. The last column shows the simple alternative, hash(name) % nodes."
    )
    show_table(
        ("queue", "hash ring", "hash % n"),
        [(queue, change(on_ring, queue), change(by_modulo, queue)) for queue in SAMPLE_QUEUES],
    )
    step(f"The same comparison for {QUEUE_COUNT:,} queues:")
    queues = [f"queue-{number}" for number in range(QUEUE_COUNT)]
    rows = []
    for title, place in (("hash ring", on_ring), ("hash % n", by_modulo)):
        targets = Counter(place(queue, 4) for queue in queues if place(queue, 3) != place(queue, 4))
        counts = (targets.total(), targets["nodeD"], targets.total() - targets["nodeD"])
        rows.append((title, *(f"{count / QUEUE_COUNT:.0%}" for count in counts)))
    show_table(("method", "queues that move", "to nodeD", "among the old nodes"), rows)
    explain(
        "A fair share for the new node is a quarter. The ring moves about that much, and nothing "
        f"among the old nodes. Its share is not exact, because there are only {PARTITIONS} "
        "partitions."
    )


def redeliver_message() -> None:
    """Consume a message without acknowledging it, and show that it is delivered again."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with temporary_cluster("queue") as (cluster, _):

        def send(path: str, body: object = None) -> Any:
            data = None if body is None else json.dumps(body).encode()
            with opener.open(cluster.url + path, data) as response:
                text = response.read().decode().strip()
                method = "GET" if body is None else "POST"
                show(
                    f"{method} {path} {json.dumps(body) if body else ''}",
                    f"-> {response.status} {text}",
                )
                return json.loads(text) if text else None

        explain("A producer adds one message to a real cluster of three nodes.")
        send("/produce", {"queue": "jobs", "body": "send the invoice"})
        step(
            "A consumer receives the message with a lease of four seconds, and crashes before it "
            "acknowledges. A second consumer then finds nothing, because the lease is still valid."
        )
        send("/consume?queue=jobs&visibility_ms=4000")
        send("/consume?queue=jobs")
        step(
            "The second consumer waits. When the lease expires, it receives the same message. The "
            "queue cannot know whether the first consumer sent the invoice before it crashed."
        )
        message = send("/consume?queue=jobs&wait_ms=20000")
        step("Only an acknowledgment removes the message.")
        send("/ack", {"message_id": message["id"]})
        send("/consume?queue=jobs")
