"""Tests of requests that the replica forwards to the primary, and of the URLs in its redirects."""

from __future__ import annotations

import asyncio
import base64
import json
import sys
from pathlib import Path

import aiohttp
import pytest

from store_support.cluster import ADMIN, eventually, http_get, http_request, make_pair, set_value
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]

FORWARD = {"X-Forward": "true"}
FROM_PRIMARY = {"X-Read-From": "primary"}
TERRAFORM = {"Authorization": "Basic " + base64.b64encode(b"ci:token-admin-123").decode()}


async def audit_entry(cluster: Cluster, index: int, request_id: str) -> dict[str, object]:
    """Wait for the audit entry of a request on one node, and return it."""
    entries: list[dict[str, object]] = []

    async def is_written() -> bool:
        async with cluster.client(index) as admin:
            page = (await http_get(admin, "/audit?limit=1000")).json["entries"]
        entries[:] = [entry for entry in page if entry.get("request_id") == request_id]
        return bool(entries)

    await eventually(is_written)
    return entries[-1]


async def test_replica_forwards_only_on_request(tmp_path: Path) -> None:
    async with (
        make_pair(tmp_path) as cluster,
        cluster.client(1) as plain,
        cluster.client(1, FORWARD) as forwarding,
    ):
        assert (await set_value(plain, "k", 1)).status == 421
        written = await set_value(forwarding, "k", "é")
        assert (written.status, written.headers["etag"]) == (200, '"1"')
        assert (await set_value(forwarding, "k", 2, expected_version=7)).status == 409
        assert (await http_get(forwarding, "/get?key=k", **FROM_PRIMARY)).json["value"] == "é"
        retries = [
            await http_request(
                forwarding, "POST", "/delete", {"key": "k"}, **{"Idempotency-Key": "a"}
            )
            for _ in range(2)
        ]
        assert [reply.headers.get("idempotent-replay") for reply in retries] == [None, "true"]
        vault = await http_request(forwarding, "POST", "/v1/secret/data/v", {"data": {"a": "b"}})
        assert vault.json["data"]["version"] == 1
        token = await http_request(forwarding, "POST", "/tokens", {"roles": ["user"], "uses": 1})
        limited = {"Authorization": f"Bearer {token.json['token']}"}
        async with cluster.client(1, FORWARD | limited) as user:
            assert [(await http_get(user, "/list")).status for _ in range(2)] == [200, 401]

        cluster.pause(0)
        silent = await set_value(forwarding, "k", 3)
        assert (silent.status, silent.json["definite"]) == (503, False)
        disconnected = await set_value(forwarding, "k", 4)
        assert (disconnected.status, disconnected.json["definite"]) == (503, True)


@pytest.mark.skipif(sys.platform != "linux", reason="uses a second loopback address")
async def test_primary_audits_real_caller(tmp_path: Path) -> None:
    connector = aiohttp.TCPConnector(local_addr=("127.0.0.7", 0), ssl=False)
    async with (
        make_pair(tmp_path) as cluster,
        aiohttp.ClientSession(connector=connector, headers=ADMIN) as session,
    ):
        body = {"key": "k", "value": 1}
        headers = {**FORWARD, "X-Request-Id": "forwarded"}
        async with session.post(cluster.url(1, "/set"), json=body, headers=headers) as response:
            assert response.status == 200
        entry = await audit_entry(cluster, 0, "forwarded")
        assert (entry["action"], entry["addr"], entry["key"]) == ("set_value", "127.0.0.7", "k")
        assert (await audit_entry(cluster, 1, "forwarded"))["action"] == "forward/set_value"

        headers = {"Forwarded": f'for="10.1.2.3";mac={"0" * 64}', "X-Request-Id": "unproven"}
        async with session.post(cluster.url(0, "/set"), json=body, headers=headers) as response:
            assert response.status == 200
        assert (await audit_entry(cluster, 0, "unproven"))["addr"] == "127.0.0.7"


async def test_forwarded_watch_ends_when_primary_is_silent(tmp_path: Path) -> None:
    async with (
        make_pair(tmp_path) as cluster,
        cluster.client(0) as primary,
        aiohttp.ClientSession(headers=ADMIN | FROM_PRIMARY) as session,
        asyncio.timeout(60),
    ):
        async with session.get(cluster.url(1, "/watch"), ssl=False) as response:
            assert response.status == 421
        async with session.get(cluster.url(1, "/watch"), ssl=False, headers=FORWARD) as response:
            await set_value(primary, "k", 1)
            await response.content.readuntil(b"event: set")
            cluster.pause(0)
            assert b'"key":"k"' in await response.content.read()


async def test_terraform_keeps_its_address_after_promotion(tmp_path: Path) -> None:
    state = {"version": 4, "serial": 1, "resources": ["x" * 600_000]}
    async with (
        make_pair(tmp_path) as cluster,
        cluster.client(0, TERRAFORM) as terraform,
        cluster.client(1) as admin,
    ):
        assert (await http_request(terraform, "LOCK", "/terraform/a", {"ID": "1"})).status == 200
        assert (await http_request(admin, "POST", "/admin/promote", {})).status == 200
        await cluster.wait_linked(1)
        assert (await http_request(terraform, "LOCK", "/terraform/a", {"ID": "2"})).status == 423
        assert (await http_request(terraform, "POST", "/terraform/a?ID=1", state)).status == 200
        assert json.loads((await http_get(terraform, "/terraform/a")).body) == state
        assert (await http_request(terraform, "UNLOCK", "/terraform/a", {"ID": "1"})).status == 200
