"""Tests of the replication link, certificate pinning and the TLS listener, in one process."""

from __future__ import annotations

import asyncio
import datetime
import os
import shutil
import ssl
import subprocess
import weakref
from pathlib import Path

import pytest

from secure_store import config
from secure_store.client.trust import Trust
from secure_store.config import ConfigError
from secure_store.core.messages import Ping, SnapshotRows
from secure_store.metrics import Metrics
from secure_store.transport import tls
from secure_store.transport.link import PEER_PATH, ReplicationLinks, resolve_peer_url
from secure_store.transport.link_monitor import GRACE_PERIOD_S, LinkMonitor
from secure_store.transport.listener import Listener
from secure_store.transport.tls import Tls, certificate_problems, make_certificate
from secure_store.vendor.nodekit.http.application import Api
from secure_store.vendor.nodekit.http.routes import Route
from secure_store.vendor.nodekit.http.server import HttpServer
from secure_store.vendor.nodekit.peers import connections
from secure_store.vendor.nodekit.system.process import bind
from testkit.cluster import Reservation


def openssl(words: str, *more: str) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("requires openssl")
    subprocess.run(["openssl", *words.split(), *more], check=True, capture_output=True)


def certificate(folder: Path, name: str, *more: str, key: str = "rsa:2048") -> None:
    files = f"-keyout {folder / name}.key -out {folder / name}.crt"
    openssl(f"req -x509 -newkey {key} -nodes -subj /CN=x {files}", *more)


class Side:
    """One node's end of the link. It listens, and can also dial."""

    def __init__(self, folder: Path, name: str, pins: tuple[str, ...] = ()) -> None:
        reserved = Reservation()
        weakref.finalize(self, reserved.release)
        files = [f"--cert={folder / name}.crt", f"--key={folder / name}.key"]
        files += [f"--peer_cert={folder / pin}.crt" for pin in pins]
        self.config = config.parse([f"--id={name}", f"--addr={reserved.address}", *files])
        self.url = self.config.url
        self.tls = Tls(self.config)
        self.apart = LinkMonitor(lambda *_: None)
        self.up = asyncio.Event()
        self.heard: asyncio.Queue[list[object]] = asyncio.Queue()

    async def __aenter__(self) -> Side:
        self.links = ReplicationLinks(
            self.tls,
            self.apart,
            on_up=lambda *_: self.up.set(),
            on_down=lambda _: None,
            on_frame=lambda _, messages: self.heard.put_nowait(messages),
        )
        self._socket = bind(self.config.addr, "--addr")
        self._front = HttpServer("secure-store")
        route = Route("GET", PEER_PATH, self.links.accept, "", None, streams=True)
        self._front.serve(Api("secure-store", [route], Metrics()))
        listener = Listener(lambda: self.tls.server, self.links.on_handshake_failed)
        await self._front.listen(self._socket, None, listener.accept)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.links.stop()
        await self._front.stop(0.1)
        self._socket.close()

    async def reach(self, other: Side) -> None:
        self.links.dial(other.url)
        await asyncio.wait_for(self.up.wait(), 20)

    async def says(self, reason: str) -> None:
        async with asyncio.timeout(20):
            while reason not in self.apart.reason:  # noqa: ASYNC110 - there is nothing to await
                await asyncio.sleep(0.01)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certificates")
    certificate(folder, "server-only", "-addext", "extendedKeyUsage=serverAuth")
    for name in ("a", "b", "c"):
        make_certificate(folder / f"{name}.crt", folder / f"{name}.key", ())
    return folder


REFUSED = {
    "both certificates are pinned": ("a", ("a", "b"), ("a", "b"), "", ""),
    "server-only certificate, as public CAs issue": (
        "server-only", ("server-only", "b"), ("server-only", "b"),
        "unsuitable certificate purpose", "unsuitable certificate purpose"),
    "the replica does not pin the primary": (
        "a", ("a", "b"), ("c", "b"), "self-signed certificate", "self-signed certificate"),
    "the primary does not pin the replica": (
        "a", ("a", "c"), ("a", "b"), "self-signed certificate", "may not know this node's"),
}  # fmt: skip


@pytest.mark.parametrize("case", REFUSED)
async def test_both_nodes_know_why_a_certificate_keeps_them_apart(made: Path, case: str) -> None:
    own, pinned_here, pinned_there, dialer_says, other_says = REFUSED[case]
    async with Side(made, own, pinned_here) as primary, Side(made, "b", pinned_there) as replica:
        primary.links.dial(replica.url)
        if dialer_says:
            await primary.says(dialer_says)
            await replica.says(other_says)
            assert not primary.up.is_set()
            assert not replica.up.is_set()
        else:
            await asyncio.wait_for(asyncio.gather(primary.up.wait(), replica.up.wait()), 20)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_certificates_and_keys_are_read_as_windows_saves_them(tmp_path, encoding) -> None:
    cert, key = tmp_path / "a.crt", tmp_path / "a.key"
    make_certificate(cert, key, ())
    for path in (cert, key):
        path.write_text(path.read_text(), encoding, newline="\r\n")
    assert certificate_problems(cert) == tls.key_problems(cert, key) == []
    assert Trust(ca=cert).context().cert_store_stats()["x509"] == 1
    async with Side(tmp_path, "a", ("a",)) as primary, Side(tmp_path, "a") as replica:
        primary.links.dial(replica.url)
        await asyncio.wait_for(primary.up.wait(), 20)


async def test_a_renewed_certificate_is_pinned_beside_the_old_one_without_a_restart(
    made: Path, tmp_path: Path
) -> None:
    for name in ("a", "b"):
        for end in ("crt", "key"):
            (tmp_path / f"{name}.{end}").write_bytes((made / f"{name}.{end}").read_bytes())
    (tmp_path / "known.crt").write_bytes((made / "a.crt").read_bytes())
    async with Side(tmp_path, "b", ("known",)) as replica:
        for end in ("key", "crt"):
            (tmp_path / f"a.{end}").write_bytes((made / f"c.{end}").read_bytes())
        async with Side(tmp_path, "a", ("b",)) as primary:
            primary.links.dial(replica.url)
            await primary.says("self-signed certificate")
            with (tmp_path / "known.crt").open("ab") as pins:
                pins.write((made / "c.crt").read_bytes())
            assert replica.tls.reload_if_changed()
            await asyncio.wait_for(primary.up.wait(), 20)


async def test_a_node_that_dials_itself_or_nobody_says_so(made: Path) -> None:
    async with Side(made, "a") as node:
        node.links.dial(node.url)
        await node.says("that is this node itself")
        absent = Side(made, "b")
        node.links.dial(absent.url)
        await node.says("Connection refused")
        assert not node.up.is_set()


async def test_a_handshake_that_was_given_up_says_nothing_of_certificates(made: Path) -> None:
    async with Side(made, "a") as replica:
        replica.links.on_handshake_failed("127.0.0.1", ConnectionResetError())
        assert replica.apart.reason == ""


async def test_nothing_follows_a_message_that_a_link_could_not_take(made, monkeypatch) -> None:
    monkeypatch.setattr(connections, "OUTBOX_BYTES", 1000)
    async with Side(made, "a") as primary, Side(made, "a") as replica:
        await primary.reach(replica)
        for message in (Ping(), SnapshotRows((bytes(1000),)), Ping()):
            primary.links.send(primary.links.opened_count, message)
        assert await asyncio.wait_for(replica.heard.get(), 20) == [Ping()]


async def test_a_third_node_that_dials_displaces_nobody(made: Path) -> None:
    async with Side(made, "a") as primary, Side(made, "a") as replica, Side(made, "a") as third:
        await primary.reach(replica)
        number = primary.links.opened_count
        await third.reach(replica)
        primary.links.send(number, Ping())
        assert await asyncio.wait_for(replica.heard.get(), 20) == [Ping()]


async def test_a_certificate_that_a_pinned_one_has_signed_is_no_peer(made: Path) -> None:
    signed_by_a = ("-subj", "/CN=child", "-CA", f"{made}/a.crt", "-CAkey", f"{made}/a.key")
    certificate(made, "child", *signed_by_a)
    async with Side(made, "b", ("a",)) as node, Side(made, "child", ("b",)) as child:
        node.links.dial(child.url)
        await node.says(f"cannot trust {child.url}: it is not one of the pinned")
        node.links.dial(None)
        child.links.dial(node.url)
        await child.says("Peer certificate required: it is not one of the pinned")
        assert not node.up.is_set()


async def test_where_a_loop_cannot_watch_sockets_connections_are_accepted_all_the_same(
    made: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def windows(*_: object) -> None:
        raise NotImplementedError

    async with Side(made, "a") as replica:
        pass
    loop = asyncio.get_running_loop()
    add_reader = loop.add_reader
    monkeypatch.setattr(loop, "add_reader", windows)
    async with replica:
        monkeypatch.setattr(loop, "add_reader", add_reader)
        assert await asyncio.to_thread(shown, replica)


def shown(side: Side) -> str:
    """Return the certificate that the server presents to a new client."""
    return ssl.get_server_certificate((side.config.addr.host, side.config.addr.port))


@pytest.fixture
def renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory with `a.crt`, `a.key` and several candidates to replace them."""
    make_certificate(tmp_path / "a.crt", tmp_path / "a.key", ())
    certificate(tmp_path, "rsa")
    certificate(tmp_path, "ed", key="ed25519")
    openssl(f"pkey -in {tmp_path}/rsa.key -aes256 -passout pass:x -out {tmp_path}/encrypted.key")
    with monkeypatch.context() as m:
        next_year = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=365)
        m.setattr(tls, "_now", lambda: next_year)
        make_certificate(tmp_path / "early.crt", tmp_path / "early.key", ())
    return tmp_path


async def test_a_renewed_certificate_of_whatever_key_is_taken_and_what_is_unusable_is_not(
    renewed: Path,
) -> None:
    def put(cert: str, key: str) -> None:
        for source, name in ((f"{key}.key", "a.key"), (f"{cert}.crt", "a.crt")):
            (renewed / "scratch").write_bytes((renewed / source).read_bytes())
            (renewed / "scratch").replace(renewed / name)

    def pipe() -> None:
        (renewed / "a.key").unlink()
        os.mkfifo(renewed / "a.key")

    async with Side(renewed, "a") as node:
        for new in ("rsa", "ed", "rsa"):
            put(new, new)
            assert node.tls.reload_if_changed()
            assert not node.tls.reload_if_changed()
            served = await asyncio.to_thread(shown, node)
            assert served == (renewed / f"{new}.crt").read_text()
        refused = {
            "encrypted": lambda: put("rsa", "encrypted"),
            "the key does not match the certificate": lambda: put("rsa", "ed"),
            "not valid before": lambda: put("early", "early"),
            "not a file": pipe,
        }
        for reason, change in refused.items():
            change()
            with pytest.raises(ConfigError, match=reason):
                node.tls.reload_if_changed()
            assert await asyncio.to_thread(shown, node) == served
    assert "not valid before" in certificate_problems(renewed / "early.crt")[0]


async def test_tls_12_is_taken_with_forward_secret_authenticated_ciphers_only(made: Path) -> None:
    """TLS 1.2 is needed for curl and PowerShell on Windows 10."""
    async with Side(made, "a") as node:
        host, port = node.config.addr.host, node.config.addr.port
        for ciphers, is_taken in (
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
            except (ssl.SSLError, ConnectionError):
                assert not is_taken
                continue
            assert is_taken, ciphers
            name, version, _ = writer.get_extra_info("cipher")
            assert (name[:6], version) == ("ECDHE-", "TLSv1.2")
            assert "GCM" in name or "CHACHA20" in name
            writer.close()


def test_doctor_knows_certificates_that_the_other_node_refuses(made: Path, tmp_path: Path) -> None:
    assert certificate_problems(made / "a.crt") == []
    assert "lacks clientAuth" in certificate_problems(made / "server-only.crt")[0]
    certificate(tmp_path, "agree", "-addext", "keyUsage=keyAgreement")
    assert "lacks digitalSignature" in certificate_problems(tmp_path / "agree.crt")[0]


@pytest.mark.parametrize(
    ("said", "other", "where"),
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
def test_where_a_node_listens_and_where_it_is_reached_are_two_things(
    said: str, other: str, where: str
) -> None:
    assert resolve_peer_url(said, other) == where


def test_what_keeps_nodes_apart_is_said_once_and_only_if_it_lasts() -> None:
    said: list[tuple[str, str]] = []
    apart = LinkMonitor(lambda event, details: said.append((event, details)))
    apart.set_reason("a")
    for now_s in (0.0, GRACE_PERIOD_S / 2):
        apart.tick(is_linked=False, now_s=now_s)
    apart.tick(is_linked=True, now_s=GRACE_PERIOD_S)
    assert (said, apart.reason) == ([], "")
    for now_s in range(10):
        apart.set_reason("b" if now_s % 2 else "c")
        apart.tick(is_linked=False, now_s=now_s)
    assert said == [("apart", "b"), ("apart", "c")]
    apart.tick(is_linked=True, now_s=20)
    assert said[2][0] == "linked"


async def test_strangers_who_never_end_their_handshake_keep_nobody_out(tmp_path: Path) -> None:
    certificate(tmp_path, "a")
    side = Side(tmp_path, "a")
    with bind(side.config.addr, "--addr") as listening:
        listener = Listener(lambda: side.tls.server, lambda *_: None, max_pending=3)
        await listener.accept(listening, asyncio.Protocol, None)
        where = (side.config.addr.host, side.config.addr.port)
        strangers = []
        for first in (b"\x16", b"", b"\x16", b"\x16"):  # The second client sends nothing.
            reader, writer = await asyncio.open_connection(*where)
            writer.write(first)
            await asyncio.sleep(0.05)
            strangers.append((reader, writer))
        async with asyncio.timeout(20):
            assert await strangers[1][0].read() == b"", "silent connections are evicted first"
            _, client = await asyncio.open_connection(*where, ssl=side.tls.anonymous)
            assert await strangers[0][0].read() == b"", "then the oldest handshake is evicted"
        assert not strangers[2][0].at_eof()
        listener.close()
        for _, writer in (*strangers, (None, client)):
            writer.close()
