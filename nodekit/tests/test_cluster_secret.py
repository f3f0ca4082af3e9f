"""Tests of replacing the cluster secret while nodes are linked."""

import os
import sys
from pathlib import Path

import aiohttp
import msgspec
import pytest

from nodekit.config import reloading
from nodekit.config.cluster_secret import ClusterSecret
from nodekit.config.errors import ConfigError
from nodekit.http.application import Api
from nodekit.http.request import Request
from nodekit.http.routes import Route
from nodekit.peers import connections
from nodekit.peers.handshake import RejectedError, Rejection
from nodekit.peers.secret_headers import secret_headers_for
from nodekit.tests.support import Counters, serving, wait_until
from nodekit.tests.test_connections import Peer, TextMessage, pair


@pytest.fixture(autouse=True)
def fast_reloading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(reloading, "SETTLE_S", 0.0)


def save(path: Path, current: str, following: str = "") -> Path:
    path.write_text(current)
    if following:
        path.with_suffix(".next").write_text(following)
    return path


@pytest.mark.parametrize("order", [("one", "two"), ("two", "one")])
async def test_link_stays_open_throughout(tmp_path: Path, order: tuple[str, str]) -> None:
    peers = {name: Peer(name, secret=save(tmp_path / name, "old")) for name in order}
    one, two = peers["one"], peers["two"]
    async with pair(one, two):
        two.links.connect({"one": one.url})
        await wait_until(lambda: len(one.up) == len(two.up) == 2)
        first, second = (peers[name] for name in order)
        save(tmp_path / order[0], "old", "new")
        await wait_until(lambda: second.url in "".join(first.links.peer_warnings()))
        save(tmp_path / order[1], "old", "new")
        links = (*one.up, *two.up)
        await wait_until(lambda: all(link.proofs.peer_knows(b"new") for link in links))
        assert first.links.peer_warnings() == second.links.peer_warnings() != []
        (tmp_path / f"{order[0]}.next").replace(tmp_path / order[0])
        await wait_until(lambda: not first.links.peer_warnings())
        (tmp_path / f"{order[1]}.next").replace(tmp_path / order[1])
        await wait_until(lambda: not second.links.peer_warnings())
        one.links.send("two", TextMessage("still linked"))
        await wait_until(lambda: two.received)
        assert one.down == two.down == []


@pytest.mark.parametrize(
    ("dialer", "acceptor"),
    [("old", "old new"), ("old new", "old"), ("new", "old new"), ("old new", "new")],
)
async def test_node_can_restart_at_each_step(tmp_path: Path, dialer: str, acceptor: str) -> None:
    paths = save(tmp_path / "one", *dialer.split()), save(tmp_path / "two", *acceptor.split())
    one, two = Peer("one", secret=paths[0]), Peer("two", secret=paths[1])
    async with pair(one, two):
        await wait_until(lambda: one.up and two.up)
    assert ClusterSecret(paths[1]).matches_headers(ClusterSecret(paths[0]).headers())
    assert not ClusterSecret(paths[1]).matches_headers(ClusterSecret(b"other").headers())
    assert not ClusterSecret(paths[1]).matches_headers({})


async def test_peer_with_only_the_removed_secret_is_cut_off_until_it_has_the_new_one(
    tmp_path: Path,
) -> None:
    one, two = (Peer(name, secret=save(tmp_path / name, "old")) for name in ("one", "two"))
    async with pair(one, two):
        await wait_until(lambda: one.up and two.up)
        save(tmp_path / "two", "newer")
        await wait_until(lambda: one.down and one.rejections)
        save(tmp_path / "one", "newer")
        await wait_until(lambda: one.links.outgoing)


async def test_empty_file_keeps_the_secret_and_warns(tmp_path: Path) -> None:
    one, two = Peer("one", secret=save(tmp_path / "one", "secret")), Peer("two")
    save(tmp_path / "one", "")
    await wait_until(one.links.peer_warnings)
    async with pair(one, two):
        await wait_until(lambda: one.up)


def test_binary_file_is_rejected_without_revealing_it(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_bytes(b"hunter2\x80")
    with pytest.raises(ConfigError) as exc_info:
        ClusterSecret(path)
    assert "hunter2" not in str(exc_info.value)


def test_lines_of_a_file_are_one_secret(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"-----BEGIN-----\nkey\n")
    assert ClusterSecret(tmp_path / "secret").values == (b"-----BEGIN-----\nkey",)


@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="changes a file's owner")
def test_next_secret_of_another_user_is_rejected(tmp_path: Path) -> None:
    path = save(tmp_path / "secret", "old", "planted")
    os.chown(path.with_suffix(".next"), 12345, -1)
    with pytest.raises(ConfigError, match=r"secret\.next"):
        ClusterSecret(path)


@pytest.mark.parametrize("value", [b"a\nb", b"a\r\nb\rc", b"a\x00b\x7fc", b"a\tb"])
async def test_any_secret_can_be_sent_in_a_header(value: bytes) -> None:
    secret, results = ClusterSecret(value), []

    def check(request: Request) -> None:
        results.append(secret.matches_headers(request.headers))
        request.respond(b"{}")

    async with (
        serving(Api("node", [Route("GET", "/", check, "", None)], Counters())) as (_, port),
        aiohttp.ClientSession() as session,
    ):
        for headers in (secret.headers(), {}):
            (await session.get(f"http://127.0.0.1:{port}/", headers=headers)).close()
    assert results == [True, False]


def test_secret_of_only_control_characters_does_not_match_a_missing_header() -> None:
    assert not ClusterSecret(b"\x01\x02").matches_headers({})


async def test_secret_is_withheld_from_a_node_that_claims_to_accept_an_inquiry(monkeypatch) -> None:
    async def claim(stream, *_):
        await stream.first_frame
        stream.send(msgspec.msgpack.encode(Rejection("not open", is_inquiry=True)))

    async with Peer("stranger", secret=b"other").serving() as stranger:
        monkeypatch.setattr(stranger.links._handshaker, "accept", claim)
        with pytest.raises(RejectedError, match="not open"):
            await secret_headers_for(stranger.url, "node", "/peer/link", ClusterSecret(b"s"), None)
