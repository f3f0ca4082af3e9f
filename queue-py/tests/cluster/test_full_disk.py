"""A test of a node that has filled a real file system.

It must reject new messages, accept acks, and recover when they have freed space.
`tests/sim/test_impaired_disks.py` covers clusters.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from queue_support.nodes import queue_cluster
from testkit.cluster import Reply, until
from testkit.cluster.disks import small_file_system_or_skip

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A data directory for node 0 on a file system of 16 MiB."""
    with small_file_system_or_skip(tmp_path / "data0", 16 << 20) as directory:
        yield directory


async def test_full_disk_rejects_produces_accepts_acks_and_recovers(
    tmp_path: Path, small_disk: Path
) -> None:
    queue = "large"
    padding = "x" * 200_000
    async with queue_cluster(tmp_path, size=1) as cluster:
        async with cluster.client(0) as client:
            confirmed_ids = []
            rejection = None
            for n in range(200):
                reply = await client.post("/produce", {"queue": queue, "body": f"{n}{padding}"})
                assert isinstance(reply, Reply)
                if reply.status == 507:
                    rejection = reply
                    break
                # A busy machine may time out with 503 before the disk is full.
                assert reply.status in (201, 503), reply
                if reply.status == 201:
                    confirmed_ids.append(reply.json["id"])
            assert rejection is not None, "16 MiB cannot hold 40 MB"
            assert rejection.json == {"error": "Disk full", "definite": True}
            assert "retry-after" in rejection.headers
            # Every confirmed message can still be consumed and acked, which frees space.
            consumed_ids: set[str] = set()
            while True:
                reply = await client.get(f"/consume?queue={queue}&max=5")
                assert isinstance(reply, Reply)
                if reply.status == 204:
                    break
                batch = [message["id"] for message in reply.json["messages"]]
                consumed_ids |= set(batch)
                ack = await client.post("/ack", {"message_ids": batch})
                assert isinstance(ack, Reply)
                assert ack.status == 200, ack
            assert set(confirmed_ids) <= consumed_ids

            async def has_recovered() -> bool:
                reply = await client.post("/produce", {"queue": queue, "body": "after"})
                return isinstance(reply, Reply) and reply.status == 201

            await until(has_recovered, "the node accepts messages again")
        assert cluster.nodes[0].running
        cluster.power_cut()
        # Fill the disk to check that the node still starts.
        with pytest.raises(OSError, match="No space"):
            (small_disk / "filler").write_bytes(bytes(16 << 20))
        await cluster.start_all()
        async with cluster.client(0) as client:
            reply = await client.get(f"/consume?queue={queue}&max=100")
            assert isinstance(reply, Reply)
            assert {message["body"] for message in reply.json["messages"]} == {"after"}
