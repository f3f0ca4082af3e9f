"""Tests that secrets do not leak, bad input has no effect, and audit entries survive kills."""

import asyncio
import json
import random
from pathlib import Path
from typing import Any

import pytest

from store_support.cluster import files_under, http_get, make_pair, set_value
from testkit.cluster import HttpClient, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def send(client: HttpClient, method: str, path: str, body: Any = None) -> Reply:
    raw = None if body is None else json.dumps(body).encode()
    reply = await client.request(method, path, body=raw, timeout_s=20)
    assert isinstance(reply, Reply), (method, path, body, reply)
    return reply


async def last_seq(client: HttpClient) -> int:
    """Return the sequence number of the last record in the node's replication log."""
    return int((await http_get(client, "/status")).json["last_seq"])


async def test_secrets_do_not_leak_into_files_logs_or_responses(tmp_path: Path) -> None:
    value, invalid_token = "canary-of-a-value-7f3a", "canary-of-a-token-91bc"
    responses: list[bytes] = []
    async with make_pair(tmp_path, "--log_level=debug") as cluster, cluster.client(0) as admin:
        await set_value(admin, "k", value)
        await set_value(admin, "k", {"deep": [value]})
        await send(admin, "POST", "/txn", {"ops": [{"op": "set", "key": "t", "value": value}]})
        idempotency_header = {"Idempotency-Key": "once"}
        body = json.dumps({"key": "i", "value": value}).encode()
        for _ in range(2):
            await admin.request("POST", "/set", body=body, headers=idempotency_header)
        created = (await send(admin, "POST", "/tokens", {"roles": ["user"], "name": "n"})).json
        for invalid_body in (
            {"key": "k", "value": value, "extra": 1},
            {"key": "k", "value": value, "expected_version": 77},
            {"key": ["k"], "value": value},
        ):
            responses.append((await send(admin, "POST", "/set", invalid_body)).body)
        truncated = await admin.request(
            "POST", "/set", body=b'{"key":"k","value":"%s' % value.encode()
        )
        assert isinstance(truncated, Reply)
        responses.append(truncated.body)
        async with cluster.client(
            0, headers={"Authorization": f"Bearer {invalid_token}"}
        ) as invalid_client:
            responses.append((await http_get(invalid_client, "/get?key=k")).body)
            responses.append(
                (await send(invalid_client, "POST", "/set", {"key": "k", "value": value})).body
            )
        async with cluster.client(
            0, headers={"Authorization": f"Basic {invalid_token}"}
        ) as basic_auth_client:
            responses.append((await http_get(basic_auth_client, "/get?key=k")).body)
        responses.append((await http_get(admin, f"/get?key=k&access_token={invalid_token}")).body)
        responses.append((await http_get(admin, f"/get?key=k&key={invalid_token}")).body)
        cluster.kill(1)
        await set_value(admin, "k", value)
        cluster.start(1)
        await cluster.wait_linked()
        paths = ["/metrics", "/metrics?format=prometheus", "/status", "/replication", "/tokens"]
        for path in (*paths, "/audit?limit=1000", "/history?key=k", "/openapi.json"):
            responses.append((await http_get(admin, path)).body)
        assert await cluster.terminate_all() == [0, 0]
        file_contents = {str(path): path.read_bytes() for path in files_under(tmp_path)}
        assert any("audit.log" in path for path in file_contents)
        assert any(path.endswith("node0.log") for path in file_contents)
    for secret in (value, invalid_token, created["token"], "token-admin-123"):
        assert not any(secret.encode() in response for response in responses), secret
        for path, raw in file_contents.items():
            assert secret.encode() not in raw, (secret, path)


async def test_fuzzed_requests_are_rejected_without_effect(tmp_path: Path) -> None:
    rng = random.Random(4)
    letters = [chr(c) for c in range(33, 127)] + ["é", "\t", " ", "token-admin-123", "Bearer"]
    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        before = await last_seq(admin)
        async with HttpClient.from_url(cluster.url(0)) as client:
            for _ in range(150):
                token = "".join(rng.choices(letters, k=rng.randrange(60)))
                scheme = rng.choice(["Bearer", "bearer", "Basic", "", "Bearer Bearer"])
                head = (
                    f"POST /set HTTP/1.1\r\nHost: localhost\r\nAuthorization: {scheme} {token}x\r\n"
                )
                body = '{"key":"fuzz","value":1}'
                head += f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
                reply = await client.raw((head + body).encode())
                assert isinstance(reply, Reply), head
                assert reply.status in (400, 401, 429), (head, reply)
            for _ in range(60):
                noise = bytes(rng.randrange(256) for _ in range(rng.randrange(1, 200)))
                reply = await client.raw(noise + b"\r\n\r\n")
                assert not isinstance(reply, Reply) or 400 <= reply.status < 500
        assert await last_seq(admin) == before
        assert (await set_value(admin, "k", 1)).status == 200
        assert "Traceback" not in cluster.nodes[0].output()


async def test_write_completes_after_client_disconnects(tmp_path: Path) -> None:
    """A write still commits, becomes readable and is audited after its client disconnects."""
    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        await set_value(admin, "k", "before")
        seq_before = await last_seq(admin)
        cluster.pause(1)  # The write cannot commit while it waits for the paused replica.
        host, port = cluster.views[0].bind().split(":")
        _, writer = await asyncio.open_connection(host, int(port), ssl=cluster.tls)
        body = b'{"key":"k","value":"after"}'
        writer.write(
            b"POST /set HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer token-admin-123\r\n"
            b"X-Request-Id: went-away\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
        )

        async def has_started() -> bool:
            return await last_seq(admin) > seq_before

        await until(has_started)
        writer.transport.abort()
        cluster.resume(1)

        async def is_committed() -> bool:
            return (await http_get(admin, "/get?key=k")).json["value"] == "after"

        await until(is_committed)
        assert await cluster.terminate_all() == [0, 0]
    log = (tmp_path / "data" / "nodeA" / "audit" / "audit.log").read_bytes().splitlines()
    entries = [entry for entry in map(json.loads, log) if entry["request_id"] == "went-away"]
    assert [e["record"] for e in entries if e["outcome"] == "allowed"] == [seq_before + 1]
