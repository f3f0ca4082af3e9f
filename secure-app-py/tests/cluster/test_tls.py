"""Tests of TLS: plain HTTP on the port, certificate renewal, pinning and an external scan."""

import asyncio
import shutil
import ssl
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from secure_store.vendor.nodekit.deployment.certificates import create_authority, issue
from store_support.cluster import make_pair, run_command, set_value
from testkit.cluster import HttpClient, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


def address(cluster, index: int) -> tuple[str, int]:
    host, port = cluster.views[index].bind().split(":")
    return host, int(port)


def fetch_certificate(host: str, port: int) -> bytes:
    """Return the DER certificate that the server presents to a new connection."""
    return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate((host, port)))


def der(path: Path) -> bytes:
    """Read a PEM certificate file and return the certificate in DER format."""
    return ssl.PEM_cert_to_DER_cert(path.read_text())


async def test_plain_http_gets_explanatory_error(tmp_path: Path) -> None:
    async with make_pair(tmp_path) as cluster:
        host, port = address(cluster, 0)
        async with HttpClient(host, port) as plain_client:
            reply = await plain_client.get("/healthz")
            assert isinstance(reply, Reply), reply
            assert reply.status == 400
            assert reply.json == {"error": "Client sent an HTTP request to an HTTPS server"}
            assert reply.headers["connection"] == "close"
        for invalid_bytes in (b"\x00" * 20, b"\x80\x2e\x01\x00\x02", b"\xff"):
            reader, writer = await asyncio.open_connection(host, port)
            writer.write(invalid_bytes)
            async with asyncio.timeout(10):
                assert await reader.read() == b""
            writer.close()
        idle_connections = [await asyncio.open_connection(host, port) for _ in range(50)]
        stalled_connections = [await asyncio.open_connection(host, port) for _ in range(20)]
        for _, writer in stalled_connections:
            writer.write(b"\x16\x03\x01")  # Start a handshake and never finish it.
        async with cluster.client(0) as admin:
            assert (await set_value(admin, "a", 1)).status == 200
        for _, writer in idle_connections + stalled_connections:
            writer.close()
        assert await cluster.terminate_all() == [0, 0]
        assert "Traceback" not in cluster.nodes[0].output()


async def test_certificates_are_renewed_without_restart(tmp_path: Path) -> None:
    """Install a broken file, then renew each node's certificate while old and new are pinned."""
    for name in ("a", "b", "a2", "b2"):
        created = run_command(
            tmp_path, "cert", "--cert", f"{name}.crt", "--key", f"{name}.key", "--host", "127.0.0.1"
        )
        assert created.returncode == 0, created.stderr
    installed_paths = {
        name: tmp_path / f"live-{name}" for name in ("a.crt", "a.key", "b.crt", "b.key")
    }
    for name, path in installed_paths.items():
        shutil.copy(tmp_path / name, path)
    pins = [f"--peer_cert={tmp_path / n}.crt" for n in ("a", "b", "a2", "b2")]
    cluster = make_pair(tmp_path, *pins, certificates=("live-a", "live-b"))
    async with cluster, cluster.client(0) as admin:
        host, port = address(cluster, 0)

        async def wait_for_certificate(path: Path) -> None:
            async def is_presented() -> bool:
                return await asyncio.to_thread(fetch_certificate, host, port) == der(path)

            await until(is_presented)

        await wait_for_certificate(tmp_path / "a.crt")
        valid_certificate = installed_paths["a.crt"].read_bytes()
        installed_paths["a.crt"].write_bytes(b"-----BEGIN CERTIFICATE-----\nbroken\n")
        await cluster.nodes[0].wait_log("keeping the old certificate")
        assert await asyncio.to_thread(fetch_certificate, host, port) == der(tmp_path / "a.crt")
        assert (await set_value(admin, "k", 1)).status == 200
        installed_paths["a.crt"].write_bytes(valid_certificate)
        for name in ("b", "a"):
            installed_paths[f"{name}.key"].write_bytes((tmp_path / f"{name}2.key").read_bytes())
            installed_paths[f"{name}.crt"].write_bytes((tmp_path / f"{name}2.crt").read_bytes())
            index = "ab".index(name)
            await cluster.nodes[index].wait_log("reloaded the changed certificate files")
            cluster.kill(1)  # Force a new link, which uses the new certificates.
            await cluster.wait_unlinked()
            cluster.start(1)
            await cluster.wait_linked()
            reply = await set_value(admin, "k", name)
            assert (reply.status, "x-replication" in reply.headers) == (200, False)
        await wait_for_certificate(tmp_path / "a2.crt")
        assert await cluster.terminate_all() == [0, 0]


async def test_link_returns_after_a_certificate_from_another_authority(tmp_path: Path) -> None:
    trusted, other = create_authority("trusted"), create_authority("other")
    (tmp_path / "ca.crt").write_bytes(trusted.certificate_pem)
    for name, authority in (("a", trusted), ("b", trusted), ("stranger", other)):
        key_pair = issue(authority, name, ["127.0.0.1"])
        key_pair.save(tmp_path / f"{name}.crt", tmp_path / f"{name}.key")
    cluster = make_pair(tmp_path, "--tls_ca=ca.crt", certificates=("a", "b"))
    stranger = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    stranger.load_cert_chain(tmp_path / "stranger.crt", tmp_path / "stranger.key")
    cluster.prepare()
    primary, replica = cluster.nodes
    replica.argv.append(f"--primary=https://{cluster.views[0].bind()}")
    try:
        await cluster.start_all()
        cluster.kill(1)
        loop = asyncio.get_running_loop()
        server = await loop.create_server(asyncio.Protocol, *address(cluster, 1), ssl=stranger)
        with closing(server):
            await primary.wait_log("cannot trust")
        cluster.start(1)
        await cluster.wait_linked()
        async with cluster.client(0) as admin:
            reply = await set_value(admin, "k", 1)
        assert (reply.status, "x-replication" in reply.headers) == (200, False)
        assert "Traceback" not in primary.output()
    finally:
        cluster.close()


async def test_unpinned_node_is_rejected_as_peer(tmp_path: Path) -> None:
    for name in ("a", "b", "other"):
        run_command(tmp_path, "cert", "--cert", f"{name}.crt", "--key", f"{name}.key")
    pins = [f"--peer_cert={tmp_path / n}.crt" for n in ("a", "other")]
    cluster = make_pair(tmp_path, *pins, certificates=("a", "b"))
    cluster.prepare()
    try:
        for index in (0, 1):
            cluster.start(index)
        await cluster.nodes[0].wait_log("its certificate is refused here")
        assert "link" not in await cluster.status(0)
    finally:
        cluster.close()


@pytest.mark.skipif(shutil.which("sslscan") is None, reason="needs sslscan (apt install sslscan)")
@pytest.mark.parametrize("min_version", ["1.2", "1.3"])
async def test_sslscan_reports_no_weakness(tmp_path: Path, min_version: str) -> None:
    async with make_pair(tmp_path, f"--tls_min={min_version}") as cluster:
        host, port = address(cluster, 0)
        args = ["sslscan", "--no-colour", f"{host}:{port}"]
        scan = await asyncio.to_thread(
            subprocess.run, args, capture_output=True, text=True, timeout=90, check=True
        )
        report = scan.stdout
        for old_protocol in ("SSLv2", "SSLv3", "TLSv1.0", "TLSv1.1"):
            assert (
                f"{old_protocol}     disabled" in report or f"{old_protocol}   disabled" in report
            ), report
        assert ("TLSv1.2   enabled" in report) is (min_version == "1.2")
        assert "TLSv1.3   enabled" in report
        assert "vulnerable to heartbleed" not in report.replace("not vulnerable to heartbleed", "")
        assert "Compression enabled" not in report
        accepted_ciphers = [
            line for line in report.splitlines() if line.startswith(("Accepted", "Preferred"))
        ]
        assert accepted_ciphers
        for weak_cipher in (
            "RC4",
            "3DES",
            "DES-CBC",
            "NULL",
            "EXP",
            "MD5",
            "anon",
            "CBC",
            "AES128-SHA",
        ):
            assert not any(weak_cipher in line for line in accepted_ciphers), accepted_ciphers
        assert all("ECDHE" in line or "TLS_" in line for line in accepted_ciphers), accepted_ciphers
