"""Tests of the replication link, certificate pinning and the TLS listener, in one process."""

import asyncio
import datetime
import os
import shutil
import socket
import ssl
import subprocess
import weakref
from collections.abc import Callable
from pathlib import Path

import pytest

from secure_store import config
from secure_store.client.trust import Trust
from secure_store.config import ConfigError
from secure_store.core.replication.messages import Ping, SnapshotRows
from secure_store.metrics import Metrics
from secure_store.transport import tls
from secure_store.transport.link import PEER_PATH, ReplicationLinks, resolve_peer_url
from secure_store.transport.link_monitor import GRACE_PERIOD_S, LinkMonitor
from secure_store.transport.listener import Listener
from secure_store.transport.tls import Tls, certificate_problems, make_certificate
from secure_store.vendor.nodekit.deployment import certificates
from secure_store.vendor.nodekit.http.application import Api
from secure_store.vendor.nodekit.http.routes import Route
from secure_store.vendor.nodekit.http.server import HttpServer
from secure_store.vendor.nodekit.system.process import bind
from testkit.cluster import Reservation

pytestmark = pytest.mark.full


def openssl(args: str, *extra_args: str) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("requires openssl")
    subprocess.run(["openssl", *args.split(), *extra_args], check=True, capture_output=True)


def make_openssl_certificate(
    directory: Path, name: str, *extra_args: str, key: str = "rsa:2048"
) -> None:
    files = f"-keyout {directory / name}.key -out {directory / name}.crt"
    openssl(f"req -x509 -newkey {key} -nodes -subj /CN=x {files}", *extra_args)


class Endpoint:
    """One node's end of the link. It listens, and can also dial."""

    def __init__(self, directory: Path, name: str, pins: tuple[str, ...] = ()) -> None:
        reserved = Reservation()
        weakref.finalize(self, reserved.release)
        files = [f"--cert={directory / name}.crt", f"--key={directory / name}.key"]
        files += [f"--peer_cert={directory / pin}.crt" for pin in pins]
        self.config = config.parse([f"--id={name}", f"--addr={reserved.address}", *files])
        self.url = self.config.url
        self.tls = Tls(self.config)
        self.monitor = LinkMonitor(lambda *_: None)
        self.up = asyncio.Event()
        self.on_failure: Callable[[Exception], None] = lambda _: None
        self.received: asyncio.Queue[list[object]] = asyncio.Queue()

    async def __aenter__(self) -> Endpoint:
        self.links = ReplicationLinks(
            self.tls,
            self.monitor,
            on_up=lambda *_: self.up.set(),
            on_down=lambda _: None,
            on_frame=lambda _, messages: self.received.put_nowait(messages),
        )
        self._socket = bind(self.config.addr, "--addr")
        self._server = HttpServer("secure-store")
        route = Route("GET", PEER_PATH, self.links.accept, "", None, streams=True)
        self._server.serve(Api("secure-store", [route], Metrics()))
        listener = Listener(lambda: self.tls.current.server, self._on_handshake_failed)
        await self._server.listen(self._socket, None, listener.accept)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.links.stop()
        await self._server.stop(0.1)
        self._socket.close()

    def _on_handshake_failed(self, host: str, error: Exception, is_node: bool) -> None:
        self.links.on_handshake_failed(host, error, is_node)
        self.on_failure(error)

    async def connect(self, other: Endpoint) -> None:
        self.links.dial(other.url)
        await asyncio.wait_for(self.up.wait(), 20)

    async def wait_for_reason(self, reason: str) -> None:
        async with asyncio.timeout(20):
            while reason not in self.monitor.reason:  # noqa: ASYNC110 - there is nothing to await
                await asyncio.sleep(0.01)


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    make_openssl_certificate(directory, "server-only", "-addext", "extendedKeyUsage=serverAuth")
    for name in ("a", "b", "c"):
        make_certificate(directory / f"{name}.crt", directory / f"{name}.key", ())
    return directory


# Each case lists the primary's certificate, the certificates that the primary and the replica pin,
# and the errors that the primary and the replica report. Without errors, the link comes up.
CERTIFICATE_CASES = {
    "both certificates are pinned": ("a", ("a", "b"), ("a", "b"), "", ""),
    "server-only certificate, as public CAs issue": (
        "server-only", ("server-only", "b"), ("server-only", "b"),
        "unsuitable certificate purpose", "unsuitable certificate purpose"),
    "the replica does not pin the primary": (
        "a", ("a", "b"), ("c", "b"), "self-signed certificate", "self-signed certificate"),
    "the primary does not pin the replica": (
        "a", ("a", "c"), ("a", "b"), "self-signed certificate", ""),
}  # fmt: skip


@pytest.mark.parametrize("case", CERTIFICATE_CASES)
async def test_certificate_problem_is_reported(certs: Path, case: str) -> None:
    primary_cert, primary_pins, replica_pins, primary_reason, replica_reason = CERTIFICATE_CASES[
        case
    ]
    async with (
        Endpoint(certs, primary_cert, primary_pins) as primary,
        Endpoint(certs, "b", replica_pins) as replica,
    ):
        primary.links.dial(replica.url)
        if primary_reason:
            await primary.wait_for_reason(primary_reason)
            await replica.wait_for_reason(replica_reason)
            assert not primary.up.is_set()
            assert not replica.up.is_set()
        else:
            await asyncio.wait_for(asyncio.gather(primary.up.wait(), replica.up.wait()), 20)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_windows_encoded_certificates_are_accepted(tmp_path, encoding) -> None:
    cert, key = tmp_path / "a.crt", tmp_path / "a.key"
    make_certificate(cert, key, ())
    for path in (cert, key):
        path.write_text(path.read_text(), encoding, newline="\r\n")
    assert certificate_problems(cert) == tls.key_problems(cert, key) == []
    assert Trust(ca=cert).context().cert_store_stats()["x509"] == 1
    async with Endpoint(tmp_path, "a", ("a",)) as primary, Endpoint(tmp_path, "a") as replica:
        primary.links.dial(replica.url)
        await asyncio.wait_for(primary.up.wait(), 20)


async def test_new_pin_takes_effect_without_restart(certs: Path, tmp_path: Path) -> None:
    for name in ("a", "b"):
        for suffix in ("crt", "key"):
            (tmp_path / f"{name}.{suffix}").write_bytes((certs / f"{name}.{suffix}").read_bytes())
    (tmp_path / "known.crt").write_bytes((certs / "a.crt").read_bytes())
    async with Endpoint(tmp_path, "b", ("known",)) as replica:
        for suffix in ("key", "crt"):
            (tmp_path / f"a.{suffix}").write_bytes((certs / f"c.{suffix}").read_bytes())
        async with Endpoint(tmp_path, "a", ("b",)) as primary:
            primary.links.dial(replica.url)
            await primary.wait_for_reason("self-signed certificate")
            with (tmp_path / "known.crt").open("ab") as pins:
                pins.write((certs / "c.crt").read_bytes())
            assert replica.tls.reload_if_changed()
            await asyncio.wait_for(primary.up.wait(), 20)


async def test_dialing_self_or_closed_port_is_reported(certs: Path) -> None:
    async with Endpoint(certs, "a") as node:
        node.links.dial(node.url)
        await node.wait_for_reason("that is this node itself")
        stopped_node = Endpoint(certs, "b")
        node.links.dial(stopped_node.url)
        await node.wait_for_reason("Connection refused")
        assert not node.up.is_set()


async def test_aborted_handshake_is_not_blamed_on_certificate(certs: Path) -> None:
    async with Endpoint(certs, "a") as replica:
        replica.links.on_handshake_failed("127.0.0.1", ConnectionResetError(), True)
        assert replica.monitor.reason == ""


async def test_client_that_rejects_certificate_is_not_taken_for_node(certs: Path) -> None:
    failures: asyncio.Queue[Exception] = asyncio.Queue()

    def connect_as_curl_does(port: int) -> None:
        with socket.create_connection(("127.0.0.1", port)) as connection:
            with pytest.raises(ssl.SSLCertVerificationError):
                ssl.create_default_context().wrap_socket(connection.dup(), server_hostname="a")
            connection.recv(65_536)

    async with Endpoint(certs, "a") as replica:
        replica.on_failure = failures.put_nowait
        await asyncio.to_thread(connect_as_curl_does, replica.config.addr.port)
        assert "UNKNOWN_CA" in str(await asyncio.wait_for(failures.get(), 20))
        assert replica.monitor.reason == ""


async def test_link_closes_instead_of_dropping_message(certs, monkeypatch) -> None:
    monkeypatch.setattr("secure_store.vendor.nodekit.peers.link.OUTBOX_BYTES", 1000)
    async with Endpoint(certs, "a") as primary, Endpoint(certs, "a") as replica:
        await primary.connect(replica)
        for message in (Ping(), SnapshotRows((bytes(1000),)), Ping()):
            primary.links.send(primary.links.opened_count, message)
        assert await asyncio.wait_for(replica.received.get(), 20) == [Ping()]


async def test_third_node_does_not_displace_link(certs: Path) -> None:
    async with (
        Endpoint(certs, "a") as primary,
        Endpoint(certs, "a") as replica,
        Endpoint(certs, "a") as third,
    ):
        await primary.connect(replica)
        link_number = primary.links.opened_count
        await third.connect(replica)
        primary.links.send(link_number, Ping())
        assert await asyncio.wait_for(replica.received.get(), 20) == [Ping()]


async def test_certificate_issued_by_pinned_one_is_rejected(certs: Path) -> None:
    # Like those that release 0.5.0 generated, this certificate can sign others.
    make_openssl_certificate(certs, "ca", "-subj", "/CN=ca")
    signed = ("-subj", "/CN=child", "-CA", f"{certs}/ca.crt", "-CAkey", f"{certs}/ca.key")
    make_openssl_certificate(certs, "child", *signed)
    async with Endpoint(certs, "b", ("ca",)) as node, Endpoint(certs, "child", ("b",)) as child:
        node.links.dial(child.url)
        await node.wait_for_reason(f"cannot trust {child.url}: it is not one of the pinned")
        node.links.dial(None)
        child.links.dial(node.url)
        await child.wait_for_reason("Peer certificate required: it is not one of the pinned")
        assert not node.up.is_set()


async def test_listener_works_without_add_reader(
    certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*_: object) -> None:
        raise NotImplementedError

    async with Endpoint(certs, "a") as replica:
        pass
    loop = asyncio.get_running_loop()
    add_reader = loop.add_reader
    monkeypatch.setattr(loop, "add_reader", unsupported)
    async with replica:
        monkeypatch.setattr(loop, "add_reader", add_reader)
        assert await asyncio.to_thread(fetch_certificate, replica)


def fetch_certificate(endpoint: Endpoint) -> str:
    """Return the certificate that the server presents to a new client."""
    return ssl.get_server_certificate((endpoint.config.addr.host, endpoint.config.addr.port))


@pytest.fixture
def renewal_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory with `a.crt`, `a.key` and several candidates to replace them."""
    make_certificate(tmp_path / "a.crt", tmp_path / "a.key", ())
    make_openssl_certificate(tmp_path, "rsa")
    make_openssl_certificate(tmp_path, "ed", key="ed25519")
    openssl(f"pkey -in {tmp_path}/rsa.key -aes256 -passout pass:x -out {tmp_path}/encrypted.key")
    with monkeypatch.context() as patch:
        # A negative tolerance makes the certificate valid from next year.
        patch.setattr(certificates, "CLOCK_TOLERANCE", datetime.timedelta(days=-365))
        make_certificate(tmp_path / "early.crt", tmp_path / "early.key", ())
    return tmp_path


async def test_reload_accepts_any_key_type_and_rejects_unusable_files(renewal_dir: Path) -> None:
    def install(cert: str, key: str) -> None:
        for source, name in ((f"{key}.key", "a.key"), (f"{cert}.crt", "a.crt")):
            (renewal_dir / "scratch").write_bytes((renewal_dir / source).read_bytes())
            (renewal_dir / "scratch").replace(renewal_dir / name)

    def replace_key_with_pipe() -> None:
        (renewal_dir / "a.key").unlink()
        os.mkfifo(renewal_dir / "a.key")

    async with Endpoint(renewal_dir, "a") as node:
        for cert_name in ("rsa", "ed", "rsa"):
            install(cert_name, cert_name)
            assert node.tls.reload_if_changed()
            assert not node.tls.reload_if_changed()
            served = await asyncio.to_thread(fetch_certificate, node)
            assert served == (renewal_dir / f"{cert_name}.crt").read_text()
        invalid_changes = {
            "encrypted": lambda: install("rsa", "encrypted"),
            "the key does not match the certificate": lambda: install("rsa", "ed"),
            "not valid before": lambda: install("early", "early"),
            "not a file": replace_key_with_pipe,
        }
        for reason, change in invalid_changes.items():
            change()
            with pytest.raises(ConfigError, match=reason):
                node.tls.reload_if_changed()
            assert await asyncio.to_thread(fetch_certificate, node) == served
    assert "not valid before" in certificate_problems(renewal_dir / "early.crt")[0]


async def test_tls_12_allows_only_forward_secret_aead_ciphers(certs: Path) -> None:
    """TLS 1.2 is needed for curl and PowerShell on Windows 10."""
    async with Endpoint(certs, "a") as node:
        host, port = node.config.addr.host, node.config.addr.port
        for ciphers, is_accepted in (
            ("ALL", True),
            ("AES128-SHA:AES256-GCM-SHA384", False),
            ("ECDHE-ECDSA-AES128-SHA256", False),
        ):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.set_ciphers(ciphers + ":@SECLEVEL=0")
            try:
                _, writer = await asyncio.open_connection(host, port, ssl=context)
            except ssl.SSLError, ConnectionError:
                assert not is_accepted
                continue
            assert is_accepted, ciphers
            name, version, _ = writer.get_extra_info("cipher")
            assert (name[:6], version) == ("ECDHE-", "TLSv1.2")
            assert "GCM" in name or "CHACHA20" in name
            writer.close()


def test_unsuitable_key_usage_is_reported(certs: Path, tmp_path: Path) -> None:
    assert certificate_problems(certs / "a.crt") == []
    assert "lacks clientAuth" in certificate_problems(certs / "server-only.crt")[0]
    make_openssl_certificate(tmp_path, "agree", "-addext", "keyUsage=keyAgreement")
    assert "lacks digitalSignature" in certificate_problems(tmp_path / "agree.crt")[0]


@pytest.mark.parametrize(
    ("advertised", "peer", "expected"),
    [
        ("https://0.0.0.0:8000", "10.0.0.1", "https://10.0.0.1:8000"),
        ("https://[::]:8000", "::ffff:10.0.0.1", "https://10.0.0.1:8000"),
        ("https://[::]:8000", "fd00::1", "https://[fd00::1]:8000"),
        ("https://127.0.0.1:8000", "10.0.0.1", "https://10.0.0.1:8000"),
        ("https://127.0.0.1:8000", "127.0.0.1", "https://127.0.0.1:8000"),
        ("https://store-a:9000", "10.0.0.1", "https://store-a:9000"),
        ("https://0.0.0.0:8000", "https://store-b:9000", "https://store-b:9000"),
        ("https://store-b:8000", "https://10.0.0.2:9000", "https://store-b:8000"),
        ("", "10.0.0.1", ""),
    ],
)
def test_resolve_peer_url_replaces_unusable_host(advertised: str, peer: str, expected: str) -> None:
    assert resolve_peer_url(advertised, peer) == expected


def test_disconnection_is_reported_once_after_grace_period() -> None:
    events: list[tuple[str, str]] = []
    monitor = LinkMonitor(lambda event, details: events.append((event, details)))
    monitor.reason = "a"
    for now_s in (0.0, GRACE_PERIOD_S / 2):
        monitor.tick(is_linked=False, now_s=now_s)
    monitor.tick(is_linked=True, now_s=GRACE_PERIOD_S)
    assert (events, monitor.reason) == ([], "")
    for now_s in range(10):
        monitor.reason = "b" if now_s % 2 else "c"
        monitor.tick(is_linked=False, now_s=now_s)
    assert events == [("apart", "b"), ("apart", "c")]
    monitor.tick(is_linked=True, now_s=20)
    assert events[2][0] == "linked"


async def test_stalled_handshakes_are_evicted_at_limit(tmp_path: Path) -> None:
    make_openssl_certificate(tmp_path, "a")
    endpoint = Endpoint(tmp_path, "a")
    with bind(endpoint.config.addr, "--addr") as listening:
        listener = Listener(lambda: endpoint.tls.current.server, lambda *_: None, max_pending=3)
        await listener.accept(listening, asyncio.Protocol, None)
        address = (endpoint.config.addr.host, endpoint.config.addr.port)
        stalled = []
        for first_byte in (b"\x16", b"", b"\x16", b"\x16"):  # The second client sends nothing.
            reader, writer = await asyncio.open_connection(*address)
            writer.write(first_byte)
            await asyncio.sleep(0.05)
            stalled.append((reader, writer))
        async with asyncio.timeout(20):
            assert await stalled[1][0].read() == b"", "silent connections are evicted first"
            _, client = await asyncio.open_connection(*address, ssl=endpoint.tls.current.anonymous)
            assert await stalled[0][0].read() == b"", "then the oldest handshake is evicted"
        assert not stalled[2][0].at_eof()
        listener.close()
        for _, writer in (*stalled, (None, client)):
            writer.close()
