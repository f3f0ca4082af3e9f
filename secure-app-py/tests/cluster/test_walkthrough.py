"""Tests of the README's walkthrough and of basic HTTP security, against real nodes."""

import asyncio
import shutil
import ssl
import sys
from pathlib import Path

import pytest

from store_support.cluster import (
    ADMIN,
    USER,
    files_under,
    http_get,
    make_openssl_certificate,
    make_pair,
    set_value,
)
from testkit.cluster import Cluster, HttpClient, Reply

pytestmark = pytest.mark.cluster


async def run_walkthrough(cluster: Cluster) -> None:
    """Send the README's four requests: an anonymous read, a denied write, a write and a read."""
    async with (
        HttpClient.from_url(cluster.url(0)) as anonymous,
        cluster.client(0, headers=USER) as user,
        cluster.client(0) as admin,
        cluster.client(1, headers=USER) as reader,
    ):
        reply = await http_get(anonymous, "/get?key=kunci1")
        assert (reply.status, reply.body) == (
            401,
            b'{"error":"Authorization token required or invalid"}',
        )
        reply = await set_value(user, "kunci1", "gagal")
        assert (reply.status, reply.body) == (403, b'{"error":"Insufficient permissions"}')
        reply = await set_value(admin, "kunci1", "berhasil")
        assert (reply.status, reply.body) == (
            200,
            b'{"status":"ok","key":"kunci1","value":"berhasil"}',
        )
        assert "x-replication" not in reply.headers
        reply = await http_get(reader, "/get?key=kunci1")
        assert (reply.status, reply.body) == (200, b'{"key":"kunci1","value":"berhasil"}')


async def test_walkthrough_with_generated_certificate(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        await run_walkthrough(cluster)
        for secret in ("server.key", "data/nodeA/master.key"):
            assert sys.platform == "win32" or (tmp_path / secret).stat().st_mode & 0o077 == 0
        assert await cluster.terminate_all() == [0, 0]


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")
async def test_walkthrough_with_openssl_certificate(tmp_path: Path) -> None:
    make_openssl_certificate(tmp_path)
    async with make_pair(tmp_path) as cluster:
        await run_walkthrough(cluster)


async def test_rejections_follow_rfc_6750_and_have_security_headers(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, HttpClient.from_url(cluster.url(0)) as client:
        no_token = await http_get(client, "/get?key=a")
        assert no_token.headers["www-authenticate"] == 'Bearer realm="secure-store"'
        bad_token = await http_get(client, "/get?key=a", Authorization="Bearer nonsense")
        assert bad_token.headers["www-authenticate"].endswith('error="invalid_token"')
        assert bad_token.body == no_token.body
        denied = await client.request("POST", "/set", body=b'{"key":"a","value":1}', headers=USER)
        assert isinstance(denied, Reply)
        assert denied.headers["www-authenticate"].endswith('error="insufficient_scope"')
        for reply in (no_token, denied, await http_get(client, "/healthz")):
            assert reply.headers["strict-transport-security"] == "max-age=31536000"
            assert reply.headers["cache-control"] == "no-store"
            assert reply.headers["x-content-type-options"] == "nosniff"
            assert reply.headers["server"] == "secure-store"
        token_in_url = await http_get(client, "/get?key=a&access_token=x", **ADMIN)
        assert token_in_url.status == 400
        two_headers = await client.raw(
            b"GET /get?key=a HTTP/1.1\r\nHost: localhost\r\n"
            b"Authorization: Bearer token-admin-123\r\n"
            b"Authorization: Bearer token-user-ABC\r\nConnection: close\r\n\r\n"
        )
        assert isinstance(two_headers, Reply)
        assert two_headers.status == 400
        # The node checks the token (401), then the body (400), then the permission (403), and
        # finally whether it is the primary (421).
        invalid_body = b'{"key":5}'
        assert (await client.request("POST", "/set", body=invalid_body)).status == 401
        assert (await client.request("POST", "/set", body=invalid_body, headers=USER)).status == 400
        async with cluster.client(1, headers=USER) as replica:
            assert (await set_value(replica, "a", 1)).status == 403
        async with cluster.client(1) as replica:
            redirect = await set_value(replica, "a", 1)
            assert redirect.status == 421
            assert redirect.json == {"error": "Not the primary", "primary": cluster.url(0)}


async def test_tls_min_flag_and_peer_route_authentication(tmp_path: Path) -> None:
    async with make_pair(tmp_path, "--tls_min=1.3") as cluster:
        host, port = cluster.views[0].bind().split(":")
        tls12_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls12_context.check_hostname = False
        tls12_context.verify_mode = ssl.CERT_NONE
        tls12_context.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.open_connection(host, int(port), ssl=tls12_context)
        upgrade = {
            "Connection": "Upgrade",
            "Upgrade": "websocket",
            "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
        }
        async with cluster.client(1) as client:
            reply = await client.request("GET", "/peer/stream", headers=upgrade)
            assert isinstance(reply, Reply)
            assert (reply.status, reply.json) == (403, {"error": "Peer certificate required"})
        assert "Traceback" not in cluster.nodes[0].output() + cluster.nodes[1].output()


async def test_brute_force_is_throttled_but_valid_token_works(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, HttpClient.from_url(cluster.url(0)) as client:
        statuses = [
            (await http_get(client, "/get?key=a", Authorization=f"Bearer guess-{i}")).status
            for i in range(25)
        ]
        assert statuses == [401] * 20 + [429] * 5
        assert (await http_get(client, "/status", **ADMIN)).status == 200


async def test_files_and_logs_contain_no_secrets(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster, cluster.client(0) as admin:
        await set_value(admin, "k", "the-value-nobody-may-see")
        created = await admin.post("/tokens", {"roles": ["user"]})
        assert isinstance(created, Reply)
        token = created.json["token"]
        async with cluster.client(0, headers={"Authorization": f"Bearer {token}x"}) as guesser:
            assert (await http_get(guesser, "/get?key=k")).status == 401
        assert await cluster.terminate_all() == [0, 0]
        for path in files_under(tmp_path):
            raw = path.read_bytes()
            for secret in (b"the-value-nobody-may-see", token.encode(), b"token-admin-123"):
                assert secret not in raw, path
        log = (tmp_path / "data" / "nodeA" / "audit" / "audit.log").read_text()
        assert '"action":"set_value"' in log
        assert '"outcome":"denied"' in log
