"""Tests for reloading tokens and certificates in a running server, and for the token commands."""

import asyncio
import errno
import json
import os
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner, Result

from nodekit.cli import commands, dev_cluster, token_commands
from nodekit.config import reloading
from nodekit.config.settings import ConfigError, TlsFiles
from nodekit.config.tls import TlsContexts, client_context
from nodekit.http.application import Api
from nodekit.http.auth import Token, Tokens, read_tokens_file
from nodekit.http.events import EventHub
from nodekit.http.routes import Route
from nodekit.tests.support import Counters, FakeNode, serving, wait_until
from nodekit.tests.test_tls import make_certificate, save_pem
from testkit.cluster import HttpClient, Reply, until


@pytest.fixture(autouse=True)
def _poll_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reloading, "POLL_INTERVAL_S", 0.005)
    monkeypatch.setattr(reloading, "SETTLE_S", 0.02)


def run_token_command(path: Path, *arguments: str) -> Result:
    spec = dev_cluster.ClusterSpec(package="service", plan=lambda *_: [], example_command="")
    program = commands.Program(spec, "")
    token_commands.add_to(program, supports_names=True, sqs=True)
    return CliRunner().invoke(program, ["token", *arguments, f"--tokens_file={path}"])


def create_token(path: Path, *arguments: str) -> str:
    result = run_token_command(path, "create", *arguments)
    assert result.exit_code == 0, result.output
    return click.unstyle(result.stdout).strip()


def has_status(port: int, token: str, status: int) -> Callable[[], Awaitable[bool]]:
    async def check() -> bool:
        headers = {"Authorization": f"Bearer {token}"}
        async with HttpClient("127.0.0.1", port, headers=headers) as client:
            reply = await client.get("/read", key="a")
        return isinstance(reply, Reply) and reply.status == status

    return check


async def test_server_applies_new_and_revoked_tokens(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    old = create_token(path, "old")
    tokens = Tokens.load(path, "node")
    async with serving(FakeNode().api(tokens)) as (_, port):
        new = create_token(path, "new", "--right=read")
        sqs_variables = dict(line.split("=") for line in create_token(path, "s", "--sqs").split())
        assert await has_status(port, old, 200)()
        assert run_token_command(path, "revoke", "old").exit_code == 0
        await until(has_status(port, old, 401))
        assert await has_status(port, new, 200)()
        entry = tokens.keys[sqs_variables["AWS_ACCESS_KEY_ID"]]
        assert entry.secret_key == sqs_variables["AWS_SECRET_ACCESS_KEY"]


@pytest.mark.parametrize("content", [None, "", "[{", '[{"name": "a", "right": "read"}]'])
async def test_invalid_tokens_file_is_logged_and_ignored(tmp_path: Path, caplog, content) -> None:
    path = tmp_path / "tokens.json"
    token = create_token(path, "shop")
    async with serving(FakeNode().api(Tokens.load(path, "node"))) as (_, port):
        path.unlink() if content is None else path.write_text(content)
        await wait_until(lambda: str(path) in caplog.text)
        assert await has_status(port, token, 200)()
        path.write_text("[]")
        await until(has_status(port, token, 401))


async def test_revoking_a_token_ends_its_event_stream(tmp_path: Path) -> None:
    path, hub = tmp_path / "tokens.json", EventHub()
    token = create_token(path, "shop")
    routes = [*FakeNode().routes(), Route("GET", "/events", hub.stream, "", streams=True)]
    api = Api("node", routes, Counters(), tokens=Tokens.load(path, "node"))
    async with serving(api) as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        head = f"GET /events HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n"
        writer.write(head.encode())
        await reader.readuntil(b": connected")
        path.write_text("[]")
        await until(has_status(port, token, 401))
        hub.publish("secret")
        assert b"secret" not in await reader.readuntil(b"\r\n0\r\n\r\n")
        writer.close()


async def can_connect(port: int, context: ssl.SSLContext) -> bool:
    try:
        _, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=context, server_hostname="localhost"
        )
    except ssl.SSLCertVerificationError:
        return False
    writer.transport.abort()
    return True


async def test_certificate_and_trusted_ca_are_replaced(tmp_path: Path) -> None:
    old_ca, new_ca = make_certificate("old"), make_certificate("new")
    ca = save_pem(tmp_path, "ca", old_ca)
    pem = save_pem(tmp_path, "node", make_certificate("node", old_ca))
    contexts, old_peer = TlsContexts(TlsFiles(pem, pem, ca)), TlsContexts(TlsFiles(pem, pem, ca))
    async with (
        serving(FakeNode().api(), contexts.server) as (_, port),
        serving(FakeNode().api(), old_peer.server.get_current()) as (_, old_port),
    ):
        assert await can_connect(old_port, contexts.client)
        save_pem(tmp_path, "node", make_certificate("node", new_ca))
        save_pem(tmp_path, "ca", new_ca)
        await until(lambda: can_connect(port, client_context(ca)))
        assert await can_connect(port, contexts.client)
        assert not await can_connect(old_port, contexts.client)


@pytest.mark.parametrize("problem", ["garbage", "wrong key", "wrong CA"])
async def test_invalid_certificate_is_logged_and_ignored(tmp_path: Path, caplog, problem) -> None:
    authority, stranger = make_certificate("ca"), make_certificate("stranger")
    ca = save_pem(tmp_path, "ca", authority)
    certificate, key = make_certificate("node", authority)
    pem = save_pem(tmp_path, "node", (certificate, key))
    # Coarse timestamps could otherwise hide the change, because another key has the same size.
    os.utime(pem, (0, 0))
    contexts = TlsContexts(TlsFiles(pem, pem, ca))
    async with serving(FakeNode().api(), contexts.server) as (_, port):
        if problem == "garbage":
            pem.write_text("garbage")
        else:
            save_pem(
                tmp_path, "node", stranger if problem == "wrong CA" else (certificate, stranger[1])
            )
        await wait_until(lambda: "--tls_cert" in caplog.text)
        assert await can_connect(port, client_context(ca))


def test_token_commands_change_nothing_on_bad_input(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    token = create_token(path, "shop")
    content = path.read_text()
    assert token not in content
    assert os.name == "nt" or not path.stat().st_mode & 0o077
    assert set(json.loads(content)[0]) == {"name", "right", "sha256"}  # Earlier releases read it.
    for arguments in (
        ["create", "shop"],
        ["create", ""],
        ["create", "a", "--names="],
        ["revoke", "x"],
    ):
        assert run_token_command(path, *arguments).exit_code in (1, 2)
        assert path.read_text() == content
    path.write_text("[{")
    assert run_token_command(path, "create", "other").exit_code == 1
    assert path.read_text() == "[{"


def test_revocation_that_cannot_be_written_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "tokens.json"
    create_token(path, "shop")
    error = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr("nodekit.system.files.write_durably", Mock(side_effect=error))
    result = run_token_command(path, "revoke", "shop")
    assert (result.exit_code, "No space left" in result.output) == (1, True)


def test_token_list_omits_secret_keys(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    create_token(path, "shop", "--sqs")
    [entry] = read_tokens_file(path)
    output = run_token_command(path, "list", "--json").output
    assert (entry.access_key in output, entry.secret_key in output) == (True, False)


def test_right_of_another_service_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    path.write_text(json.dumps([{"name": "shop", "right": "send", "sha256": "0" * 64}]))
    with pytest.raises(ConfigError, match="'send'"):
        Tokens.load(path, "node")


def test_name_patterns_are_stored_and_need_a_service_that_enforces_them(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    token = create_token(path, "shop", "--names=orders,billing-*", "--names=a?[b]")
    entry = Tokens.load(path, "node", supports_names=True).check(f"Bearer {token}", "write")
    names = ["orders", "billing-eu", "a?[b]", "orders2", "Orders", "axb"]
    assert [name for name in names if entry.covers(name)] == names[:3]
    assert Token("unlimited", "read").covers("orders")
    assert not Token("empty", "read", names=()).covers("orders")
    with pytest.raises(ConfigError, match="names"):
        Tokens.load(path, "node")


def test_each_rollback_to_the_loaded_file_ends_the_failure(tmp_path: Path, caplog) -> None:
    current, moved = tmp_path / "current", tmp_path / "moved"
    current.mkdir()
    path = current / "tokens.json"
    create_token(path, "ops")
    tokens = reloading.Reloadable("tokens", [path], lambda: read_tokens_file(path))
    for _ in range(2):
        current.rename(moved)
        tokens.poll(settle=False)
        assert tokens.is_outdated
        moved.rename(current)
        tokens.poll(settle=False)
        assert not tokens.is_outdated
    assert [record.event for record in caplog.records].count("reload_failed") == 2
