"""A test that a slowly starting node reports its state and can be stopped."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from queue_support.nodes import queue_cluster
from testkit.cluster import HttpClient, Reply, until

pytestmark = pytest.mark.cluster


@pytest.mark.skipif(sys.platform == "win32", reason="needs named pipes")
async def test_recovering_node_is_live_but_not_ready(
    tmp_path: Path,
) -> None:
    """The index snapshot is a FIFO without a writer, so recovery blocks indefinitely."""
    log_dir = tmp_path / "data0" / "log"
    log_dir.mkdir(parents=True)
    os.mkfifo(log_dir / "index.snapshot")
    cluster = queue_cluster(tmp_path, size=1)
    cluster.prepare()
    try:
        cluster.start(0)
        async with cluster.client(0) as client:
            await until(lambda: responds_with(client, "/healthz", 200, ""), "the node is live")
            await until(
                lambda: responds_with(client, "/readyz", 503, "reading its log"), "it is recovering"
            )
            reply = await client.post("/produce", {"queue": "q", "body": 1})
            assert isinstance(reply, Reply)
            assert (reply.status, reply.json["error"]) == (503, "Not ready")
            assert "retry-after" in reply.headers
            reply = await client.request("POST", "/", body=b"Action=Publish")
            assert isinstance(reply, Reply)
            assert (reply.status, b"<Code>ServiceUnavailable</Code>" in reply.body) == (503, True)
        assert await cluster.nodes[0].terminate() == 0

        cluster.start(0)
        async with cluster.client(0) as client:
            await until(
                lambda: responds_with(client, "/readyz", 503, "reading its log"), "it is recovering"
            )
            # Opening and closing the FIFO yields an empty snapshot, which is invalid and ignored.
            await asyncio.to_thread((log_dir / "index.snapshot").write_bytes, b"")
            await until(lambda: responds_with(client, "/readyz", 200, ""), "the node is ready")
        assert not (log_dir / "index.snapshot").exists()
    finally:
        cluster.close()


async def responds_with(client: HttpClient, path: str, status: int, reason: str) -> bool:
    """Return whether a GET of `path` has this status and reason. An empty `reason` matches any."""
    reply = await client.get(path)
    if not isinstance(reply, Reply) or reply.status != status:
        return False
    return not reason or reply.json["reason"] == reason
