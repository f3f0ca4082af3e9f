"""A test of SIGTERM with real processes. `sim/test_server_faults.py` covers the other faults."""

from pathlib import Path

import pytest

from queue_support.nodes import lease_ready_ids, owner_of, queue_cluster
from testkit.cluster import Reply

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def test_sigterm_hands_over_without_loss_or_duplicates(tmp_path: Path) -> None:
    async with queue_cluster(tmp_path) as cluster:
        owner = await owner_of(cluster, "handover")
        non_owner = (owner + 1) % 3
        async with cluster.client(non_owner) as client:
            produced = []
            for n in range(20):
                reply = await client.post("/produce", {"queue": "handover", "body": n})
                assert isinstance(reply, Reply)
                produced.append(reply.json["id"])
            reply = await client.get("/consume?queue=handover&max=5")
            assert isinstance(reply, Reply)
            leased = reply.json["messages"]
            assert await cluster.nodes[owner].terminate() == 0
            ready_ids = await lease_ready_ids(cluster, "handover", via=non_owner)
            # The new owner keeps the leases, and accepts their receipts.
            assert ready_ids == set(produced[5:])
            for message in leased:
                body = {"message_id": message["id"], "receipt": message["receipt"]}
                ack = await client.post("/ack", body)
                assert isinstance(ack, Reply)
                assert ack.status == 200
