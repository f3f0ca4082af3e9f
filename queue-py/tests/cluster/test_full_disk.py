"""A test of a queue's owner (its leader node) with a full disk.

The owner must reject new messages, accept acks, and recover when space is freed.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from message_queue.core.placement.ring import HashRing, partition_of
from queue_support.nodes import queue_cluster, until
from testkit.cluster import Reply

pytestmark = [pytest.mark.cluster, pytest.mark.full]


def queue_owned_by(position: int) -> str:
    """Return the name of a queue whose preferred owner is the node at this position."""
    ring = HashRing(range(3), 128, 3)  # The defaults: 128 virtual nodes and 3 replicas.
    names = (f"full{n}" for n in range(1000))
    return next(name for name in names if ring.preference[partition_of(name)][0] == position)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A data directory for node 0 on a file system of 16 MiB."""
    directory = tmp_path / "data0"
    directory.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=16m", "queue-test", str(directory)]
    if sys.platform != "linux" or subprocess.run(command, capture_output=True).returncode:
        pytest.skip("needs Linux and permission to mount a tmpfs")
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


async def test_full_disk_rejects_produces_accepts_acks_and_recovers(
    tmp_path: Path, small_disk: Path
) -> None:
    queue = queue_owned_by(0)
    padding = "x" * 200_000
    async with queue_cluster(tmp_path) as cluster:
        async with cluster.client(0) as client:
            await until("node 0 owns the queue", lambda: is_local_owner(client, queue))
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

            await until("the node accepts messages again", has_recovered)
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


async def is_local_owner(client: object, queue: str) -> bool:
    """Return whether the client's node serves the queue without forwarding."""
    reply = await client.get(f"/consume?queue={queue}&forward=false")  # type: ignore[attr-defined]
    return isinstance(reply, Reply) and reply.status == 204
