"""A test of a queue's owner (its leader node) whose memory is full.

The owner must reject only new messages, and recover when the stored messages are acked.
"""

from pathlib import Path

import pytest

from queue_support.http_calls import get
from queue_support.nodes import MAIN, owner_of, queue_cluster
from testkit.cluster import HttpClient, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

SMALL_MEMORY_SCRIPT = f"""
import sys
sys.path.insert(0, {str(MAIN.parent)!r})
from message_queue import server
from message_queue.node.partition import memory_budget
memory_budget.MIN_METADATA_BYTES = 1 << 20  # Filling the default 256 MiB would take too long.
sys.exit(server.main(sys.argv[1:]))
"""
BATCH_SIZE = 500
LIMIT_BYTES = 500_000 + (1 << 20)  # --memory_bytes plus MIN_METADATA_BYTES.


async def post(client: HttpClient, path: str, body: object) -> Reply:
    reply = await client.post(path, body)
    assert isinstance(reply, Reply), reply
    return reply


async def measured_bytes(client: HttpClient) -> int:
    """Return the node's latest measurement of its memory, which it repeats on every tick."""
    return (await get(client, "/status")).json["message_memory_bytes"]


async def test_full_memory_rejects_produces_accepts_acks_and_recovers(tmp_path: Path) -> None:
    """Fill the memory with state that cannot be evicted: delays, groups, TTLs and leases."""
    flags = ("--memory_bytes=500000",)
    async with queue_cluster(tmp_path, flags=flags, main=("-c", SMALL_MEMORY_SCRIPT)) as cluster:
        owner = await owner_of(cluster, "full")
        async with (
            cluster.client(owner) as client,
            cluster.client((owner + 1) % 3) as non_owner_client,
        ):
            options = ({"delay_ms": 3_600_000}, {"group_id": "g"}, {"ttl_ms": 3_600_000}, {})
            ungrouped_ids: list[str] = []
            leased: list[dict[str, str]] = []
            rejection = None
            for n in range(100):
                batch = [{"body": n, **options[n % len(options)]} for _ in range(BATCH_SIZE)]
                bytes_before = await measured_bytes(client)
                reply = await post(client, "/produce", {"queue": "full", "messages": batch})
                if reply.status == 429:
                    rejection = reply
                    break
                assert reply.status == 201, reply
                assert bytes_before <= LIMIT_BYTES, "a full node accepted messages"
                ungrouped_ids += [] if "group_id" in batch[0] else reply.json["ids"]
                consumed = await client.get("/consume?queue=full&max=100")
                assert isinstance(consumed, Reply)
                leased += consumed.json["messages"] if consumed.status == 200 else []
            assert rejection is not None, (
                f"{100 * BATCH_SIZE} active messages should not fit in 1.5 MB"
            )
            assert int(rejection.headers["retry-after"]) > 0
            assert rejection.json["error"] == "Node's memory is full of messages"
            assert await measured_bytes(client) > LIMIT_BYTES
            forwarded = await post(
                non_owner_client, "/produce", {"queue": "full", "body": "through another node"}
            )
            assert (forwarded.status, "retry-after" in forwarded.headers) == (429, True)

            [warning] = (await get(client, "/readyz")).json["warnings"]
            assert "Messages use" in warning
            assert "full" not in warning  # This route needs no token, so it names no queue.
            metrics = (await get(client, "/metrics")).json
            assert metrics["memory_used_bytes"] > metrics["memory_limit_bytes"] == LIMIT_BYTES
            await cluster.nodes[owner].wait_log("Messages use")

            # Ack, nack and extend still work, and so does an ack that fetches the next message.
            to_ack, to_nack, to_extend = leased[:3]
            delivery = {"message_id": to_ack["id"], "receipt": to_ack["receipt"]}
            assert (await post(client, "/ack", delivery)).status == 200
            delivery = {
                "message_id": to_nack["id"],
                "receipt": to_nack["receipt"],
                "delay_ms": 60_000,
            }
            assert (await post(client, "/nack", delivery)).status == 200
            delivery = {"message_id": to_extend["id"], "receipt": to_extend["receipt"]}
            assert (
                await post(client, "/extend", {**delivery, "visibility_ms": 60_000})
            ).status == 200
            ack_with_next = {**delivery, "next": {"queue": "full", "max": 1}}
            assert (await post(client, "/ack", ack_with_next)).status == 200

            for start in range(0, len(ungrouped_ids), 1000):
                ids = ungrouped_ids[start : start + 1000]
                acked = await post(client, "/ack", {"message_ids": ids})
                assert acked.status == 200

            async def has_recovered() -> bool:
                reply = await post(non_owner_client, "/produce", {"queue": "full", "body": "after"})
                return reply.status == 201

            await until(has_recovered, "the node accepts messages again")
