"""Tests for TLS trust and for loading PEM files."""

import asyncio
import datetime
import gc
import logging
import os
import socket
import ssl
import sys
import tempfile
import weakref
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from nodekit.config.settings import ConfigError, TlsFiles
from nodekit.config.tls import TlsContexts, load_certificate
from nodekit.observability import logs
from nodekit.system import process
from nodekit.tests.support import FakeNode, serving
from testkit.cluster import until

type Credentials = tuple[x509.Certificate, ec.EllipticCurvePrivateKey]


def make_certificate(name: str, issuer: Credentials | None = None) -> Credentials:
    """Create a certificate and its key. Without `issuer`, the certificate is a self-signed CA.

    Like a certificate from `openssl req -x509`, it has no key usage extension.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    names = x509.SubjectAlternativeName([x509.DNSName("localhost")])
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer[0].subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
        .add_extension(names, critical=False)
    )
    return builder.sign(issuer[1] if issuer else key, hashes.SHA256()), key


def save_pem(directory: Path, name: str, credentials: Credentials) -> Path:
    pem = directory / f"{name}.pem"
    pem.write_bytes(
        credentials[0].public_bytes(serialization.Encoding.PEM)
        + credentials[1].private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return pem


def test_encrypted_key_is_rejected_without_prompt(tmp_path: Path) -> None:
    credentials = make_certificate("node")
    key = tmp_path / "locked.key"
    encryption = serialization.BestAvailableEncryption(b"secret")
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    key.write_bytes(credentials[1].private_bytes(pem, pkcs8, encryption))
    with pytest.raises(ConfigError, match="--tls_key: the key is encrypted"):
        TlsContexts(TlsFiles(save_pem(tmp_path, "node", credentials), key, None))


async def is_trusted(tls: TlsContexts) -> bool:
    """Return whether the client context trusts the server context, by sending requests over TLS."""
    async with serving(FakeNode().api(), tls.server) as (server, port):
        try:
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", port, ssl=tls.client, server_hostname="localhost"
            )
        except ConnectionError:
            return False
        for cookie in (b"", b"Cookie: a=b\r\n"):  # A cookie forces the aiohttp path.
            writer.write(b"GET /read?key=a HTTP/1.1\r\nHost: a\r\n" + cookie + b"\r\n")
            assert b"200 OK" in await reader.readuntil(b'"a"')
        writer.close()
        while server.transports:
            server.close_expired(server.loop.time())
            await asyncio.sleep(0)
        return True


async def test_private_ca_and_pinned_certificates_are_trusted(tmp_path: Path) -> None:
    authority = make_certificate("authority")
    leaf = save_pem(tmp_path, "leaf", make_certificate("leaf", authority))
    ca = save_pem(tmp_path, "ca", authority)
    self_signed = save_pem(tmp_path, "own", make_certificate("own"))
    assert await is_trusted(TlsContexts(TlsFiles(leaf, leaf, ca)))
    assert await is_trusted(TlsContexts(TlsFiles(leaf, leaf, leaf)))
    assert await is_trusted(TlsContexts(TlsFiles(self_signed, self_signed, None)))


@pytest.mark.parametrize("content", [b"", b"\x80 not text"])
def test_ca_file_without_certificates_is_rejected(tmp_path: Path, content: bytes) -> None:
    own, ca = save_pem(tmp_path, "own", make_certificate("own")), tmp_path / "ca.pem"
    ca.write_bytes(content)
    with pytest.raises(ConfigError, match="--tls_ca"):
        TlsContexts(TlsFiles(own, own, ca))


def test_mismatched_key_is_rejected(tmp_path: Path) -> None:
    cert_pem, unrelated_pem = (
        save_pem(tmp_path, name, make_certificate(name)) for name in ("one", "other")
    )
    key = tmp_path / "key.pem"
    key.write_bytes(unrelated_pem.read_bytes().partition(b"-----BEGIN PRIVATE")[2])
    key.write_bytes(b"-----BEGIN PRIVATE" + key.read_bytes())
    with pytest.raises(ConfigError, match="--tls_cert/--tls_key: key values mismatch"):
        TlsContexts(TlsFiles(cert_pem, key, None))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
async def test_pem_files_in_windows_encodings_are_loaded(tmp_path: Path, encoding: str) -> None:
    pem = save_pem(tmp_path, "node", make_certificate("node"))
    text_with_inner_bom = pem.read_text().replace("-----BEGIN PRIVATE", "\ufeff-----BEGIN PRIVATE")
    pem.write_text(text_with_inner_bom, encoding, newline="\r\n")
    assert await is_trusted(TlsContexts(TlsFiles(pem, pem, pem)))


@pytest.mark.parametrize("in_memory", [True, False])
def test_temporary_key_copy_is_private_and_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_memory: bool
) -> None:
    if not in_memory:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    pem = tmp_path / "node.pem"
    pem.write_text("a key", "utf-16")

    def load(cert: Path, key: Path, password: None) -> None:
        assert key.read_bytes() == b"a key"
        assert sys.platform == "win32" or not key.stat().st_mode & 0o077
        raise OSError("refused")

    with pytest.raises(OSError, match="refused"):
        load_certificate(Mock(load_cert_chain=load), pem, pem)
    assert list(tmp_path.iterdir()) == [pem]


async def test_closed_connection_is_freed_while_its_handler_is_referenced(tmp_path: Path) -> None:
    """The traceback of a failed request refers to the handler until the next garbage collection."""
    pem = save_pem(tmp_path, "own", make_certificate("own"))
    tls = TlsContexts(TlsFiles(pem, pem, None))
    async with serving(FakeNode().api(), tls.server) as (server, port):
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=tls.client, server_hostname="localhost"
        )
        writer.write(b"GET /read?key=a HTTP/1.1\r\nHost: a\r\nCookie: a=b\r\n\r\n")
        await reader.readuntil(b'"a"')
        (transport,) = server.transports
        handler = transport.get_protocol()
        reference = weakref.ref(transport.get_extra_info("ssl_object"))
        del transport
        writer.close()

        def is_freed() -> bool:
            gc.collect()
            return reference() is None

        await until(is_freed, f"{handler} to release its transport", poll_s=0.1)


@pytest.mark.parametrize("has_bug", [False, True])
def test_canceled_handshake_logs_a_traceback_only_for_a_bug(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], has_bug: bool
) -> None:
    """The client is canceled in the loop iteration in which the server responds."""
    pem = save_pem(tmp_path, "node", make_certificate("node"))
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(pem)
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client_context.load_verify_locations(pem)

    async def cancel_handshake() -> None:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            client = socket.create_connection(listener.getsockname())
            server = server_context.wrap_socket(
                listener.accept()[0], server_side=True, do_handshake_on_connect=False
            )
        with server:
            server.setblocking(False)
            attempt = asyncio.create_task(
                loop.create_connection(
                    asyncio.Protocol, sock=client, ssl=client_context, server_hostname="localhost"
                )
            )
            while server.cipher() is None:
                await asyncio.sleep(0)
                with pytest.raises(ssl.SSLWantReadError):
                    server.do_handshake()
            attempt.cancel()
            await asyncio.wait([attempt])
        if has_bug:
            loop.call_exception_handler(
                {"message": "Fatal error on SSL protocol", "exception": RuntimeError("a bug")}
            )

    root = logging.getLogger()
    saved_config = root.handlers[:], root.level
    try:
        logs.configure("n1", "text", "info")
        with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
            runner.run(cancel_handshake())
    finally:
        root.handlers[:], root.level = saved_config
    assert ("RuntimeError" in capsys.readouterr().err) == has_bug
