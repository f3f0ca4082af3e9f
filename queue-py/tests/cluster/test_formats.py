"""Tests that data directories written by earlier versions can still be read completely.

`fixtures/format_COMMIT.tar.xz` holds the data directories of three nodes that ran that commit with
`--segment_bytes=65536`. The workload changed settings twice, and used priorities, headers, groups,
deduplication IDs, dead letters, a redrive, leases, acks in the middle of batches, a purge and a
deleted queue. It passed 2,400 messages through a queue, so that segments were compacted. The nodes
were then stopped cleanly, restarted, given more of the same work, and killed with SIGKILL.

node0 was modified to write an index snapshot after 50 records instead of 20,000. The disk reserve
files are omitted. `stored.json` lists what the same commit delivered from a copy of the
directories.

fe99f0f is the first format. Its fixture has delays and TTLs of several years. Since 17510b4, the
log and the snapshot also store a node's clocks, so that downtime counts. That fixture has no delays
or TTLs, because they would expire as it ages.
"""

import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

from queue_support.nodes import queue_cluster
from queue_support.queue_store import recover
from testkit.cluster import HttpClient, Reply

pytestmark = [pytest.mark.cluster, pytest.mark.full]
FIXTURES = Path(__file__).parents[1] / "fixtures"


@pytest.mark.parametrize("commit", ["fe99f0f", "17510b4"])
async def test_data_from_earlier_version_is_complete(tmp_path: Path, commit: str) -> None:
    shutil.unpack_archive(FIXTURES / f"format_{commit}.tar.xz", tmp_path)
    for n in range(3):
        (tmp_path / f"node{n}").rename(tmp_path / f"data{n}")
    clock = recover(tmp_path / "data0" / "log").clock
    # The first format stores no clock, so `wall_ms` is 0.
    assert bool(clock.wall_ms) == (commit != "fe99f0f")
    expected_queues = msgspec.json.decode((tmp_path / "stored.json").read_bytes())
    async with queue_cluster(tmp_path) as cluster, cluster.client(1) as client:
        listing = await request_json(client, "GET", "/queues")
        assert {queue["queue"] for queue in listing["queues"]} == expected_queues.keys()
        for queue, expected in expected_queues.items():
            stats = await request_json(client, "GET", f"/queues/{queue}")
            assert stats["settings"] == expected["settings"]
            assert stats["delayed"] == expected["delayed"]
            messages = await consume_all(client, queue)
            for expected_message, message in zip(expected["messages"], messages, strict=True):
                # The message may have additional fields, but every recorded field must match.
                assert message == {**message, **expected_message}
                assert message["attempt"] == 1


async def consume_all(client: HttpClient, queue: str) -> list[dict[str, Any]]:
    """Return all ready messages in order. Ack them, so that their groups advance."""
    consumed: list[dict[str, Any]] = []
    path = f"/consume?queue={queue}&max=1000"
    while messages := (await request_json(client, "GET", path))["messages"]:
        consumed += messages
        ids, receipts = ([message[field] for message in messages] for field in ("id", "receipt"))
        await request_json(client, "POST", "/ack", {"message_ids": ids, "receipts": receipts})
    return consumed


async def request_json(client: HttpClient, method: str, path: str, body: object = None) -> Any:
    """Send a request that must succeed, and return its JSON. A 204 yields an empty message list."""
    text = msgspec.json.encode(body) if body is not None else None
    reply = await client.request(method, path, body=text)
    assert isinstance(reply, Reply), reply
    assert reply.status < 300, reply
    return reply.json if reply.status != 204 else {"messages": []}
