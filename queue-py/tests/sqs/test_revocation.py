"""Tests that a long poll ends when its token loses access, through any API."""

import asyncio
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from queue_support.sqs_clients import KEY, SECRET, sqs_client, sqs_cluster
from testkit.cluster import Cluster, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


def write_tokens(directory: Path, **tokens: dict[str, Any]) -> None:
    entries = [
        {"name": name, "right": "write", **fields}
        | ({} if "access_key" in fields else {"sha256": hashlib.sha256(name.encode()).hexdigest()})
        for name, fields in {"ops": {}, **tokens}.items()
    ]
    (directory / "tokens.json").write_text(json.dumps(entries), "utf-8")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    key = {"access_key": KEY, "secret_key": SECRET}
    write_tokens(tmp_path, revoked={}, demoted={}, limited={}, key=key)
    flag = f"--tokens_file={tmp_path / 'tokens.json'}"
    with sqs_cluster(tmp_path, 1, flag, token="ops") as cluster:
        yield cluster


async def test_long_polls_end_when_their_tokens_lose_access(cluster: Cluster) -> None:
    async def call(token: str, path: str, body: object = None, **headers: str) -> Reply:
        async with cluster.client(0, {"Authorization": f"Bearer {token}", **headers}) as client:
            reply = await (
                client.get(path, timeout_s=60)
                if body is None
                else client.post(path, body, timeout_s=60)
            )
        assert isinstance(reply, Reply), reply
        return reply

    async def all_are_waiting() -> bool:
        [queue] = (await call("ops", "/queues")).json["queues"]
        return bool(queue["waiting_consumers"] == 6)

    await call("ops", "/produce", {"queue": "jobs", "body": 1})
    message = (await call("revoked", "/consume?queue=jobs")).json
    ack = {"message_id": message["id"], "next": {"queue": "jobs", "wait_ms": 20_000}}
    path = "/consume?queue=jobs&wait_ms=20000"
    receive = sqs_client(cluster.urls[0]).receive_message
    sqs_poll = asyncio.create_task(asyncio.to_thread(receive, QueueUrl="jobs", WaitTimeSeconds=20))
    ended = asyncio.gather(
        call("revoked", path),
        call("revoked", "/ack", ack),
        call("demoted", path, Cookie="a"),  # A cookie sends the request to aiohttp.
        call("limited", path),
    )
    unaffected = asyncio.create_task(call("ops", path))
    await until(all_are_waiting)

    write_tokens(cluster.root, demoted={"right": "read"}, limited={"names": ["other"]})
    assert [reply.status for reply in await ended] == [401, 401, 403, 403]
    with pytest.raises(ClientError, match="InvalidClientTokenId"):
        await sqs_poll
    await call("ops", "/produce", {"queue": "jobs", "body": 2})
    message = (await unaffected).json
    assert (message["body"], message["attempt"]) == (2, 1)
