"""Tests for peer links: the handshake, batching, reconnection and flow control."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from nodekit.config.settings import TlsFiles
from nodekit.config.tls import TlsContexts
from nodekit.http.application import Api
from nodekit.http.routes import Route
from nodekit.peers import connections as module
from nodekit.peers.connections import Link, PeerLinks
from nodekit.peers.frames import FrameStream
from nodekit.tests.support import Counts, ask, serving, until
from nodekit.tests.test_tls import make, save
from testkit.cluster import Reservation


class Hello(msgspec.Struct, frozen=True):
    node_id: str
    cluster: str = "one"


class Said(msgspec.Struct, frozen=True, tag=True, array_like=True):
    text: str


Between = Link[str, Hello, Said]


class Node:
    """A node that records everything its links report."""

    def __init__(
        self,
        node_id: str,
        *,
        cluster: str = "one",
        secret: bytes | None = b"secret",
        versions: tuple[int, int] = (1, 1),
        tls: TlsContexts | None = None,
        service: str = "node",
    ) -> None:
        self.heard: list[tuple[str, str]] = []
        self.up: list[Between] = []
        self.down: list[Between] = []
        self.refused: list[tuple[str, str]] = []
        self.tls = tls
        self.url = ""
        self.greets = False
        self.links: PeerLinks[str, Hello, Said] = PeerLinks(
            service,
            Hello(node_id, cluster),
            message_type=Said,
            key_of=lambda hello: hello.node_id,
            admit=self.admit,
            on_batch=self.on_batch,
            on_up=self.on_up,
            on_down=self.down.append,
            on_rejected=lambda key, reason: self.refused.append((key, reason)),
            secret=secret,
            client_ssl=tls.client if tls else None,
            versions=versions,
        )
        self.cluster = cluster

    def admit(self, hello: Hello, certificate: bytes | None) -> str | None:
        return None if hello.cluster == self.cluster else "the member lists differ"

    def on_up(self, link: Between) -> None:
        self.up.append(link)
        if self.greets:
            link.send(Said("welcome"))
            self.links.flush()

    def on_batch(self, link: Between, messages: Sequence[Said]) -> None:
        self.heard += [(link.key, message.text) for message in messages]

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[Node]:
        routes = [Route("GET", "/peer/link", self.links.accept, "", None, streams=True)]
        tls = self.tls.server if self.tls else None
        async with serving(Api("node", routes, Counts()), tls) as (_, port):
            self.url = f"{'https' if self.tls else 'http'}://localhost:{port}"
            try:
                yield self
            finally:
                await self.links.stop()


@asynccontextmanager
async def pair(one: Node, two: Node) -> AsyncIterator[None]:
    """Serve both nodes and connect `one` to `two`."""
    async with one.serving(), two.serving():
        one.links.connect({"two": two.url})
        yield


async def test_what_is_said_in_one_turn_travels_together_and_in_order() -> None:
    one, two = Node("one"), Node("two")
    async with pair(one, two):
        assert not one.links.send("two", Said("too early"))
        await until(lambda: one.up and two.up)
        for n in range(100_000):
            one.links.send("two", Said(str(n)))
        two.up[0].send(Said("back on the same link"))
        await until(lambda: len(two.heard) == 100_000 and one.heard)
        assert two.heard == [("one", str(n)) for n in range(100_000)]
        assert one.heard == [("two", "back on the same link")]
        assert one.links.frames_sent == 2  # A frame holds at most 65,535 messages.
        assert one.links.missing == {}
        assert (one.up[0].is_outgoing, two.up[0].is_outgoing) == (True, False)
    assert len(one.down) == len(two.down) == 1


async def test_what_may_linger_leaves_with_the_next_word_or_when_it_is_much_or_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "LINGER_S", 3600.0)
    one, two = Node("one"), Node("two")
    async with pair(one, two):
        await until(lambda: one.up)
        for text in "ab":
            assert one.links.send("two", Said(text), linger=True)
            await asyncio.sleep(0)
        one.links.flush()
        assert one.links.frames_sent == 0
        one.links.send("two", Said("c"))
        await until(lambda: len(two.heard) == 3)
        one.links.send("two", Said("d" * module.LINGER_BYTES), linger=True)
        await until(lambda: len(two.heard) == 4)
        monkeypatch.setattr(module, "LINGER_S", 0.001)
        one.links.send("two", Said("e"), linger=True)
        await until(lambda: len(two.heard) == 5)
        assert [text[0] for _, text in two.heard] == list("abcde")
        assert one.links.frames_sent == 3


async def test_a_large_message_passes_in_pieces() -> None:
    one, two = Node("one"), Node("two")
    async with pair(one, two):
        await until(lambda: one.up)
        text = "x" * 5_000_000
        assert one.links.send("two", Said(text))
        assert not one.links.send("two", Said("x" * module.MAX_FRAME_BYTES))
        assert one.links.send("two", Said("after it"))
        await until(lambda: len(two.heard) == 2)
        assert two.heard == [("one", text), ("one", "after it")]


async def test_a_link_comes_back_when_its_peer_does(caplog: pytest.LogCaptureFixture) -> None:
    one, two = Node("one"), Node("two")
    async with pair(one, two):
        await until(lambda: one.up)
        two.up[0].stream.abort()
        await until(lambda: len(one.up) == 2 and len(two.up) == 2)
        assert one.links.send("two", Said("again"))
        await until(lambda: two.heard)
        assert set(two.links.incoming) == {"one"}
    assert not [r for r in caplog.records if r.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"secret": b"other"}, "the cluster secrets differ"),
        ({"secret": None}, "the cluster secrets differ"),
        ({"cluster": "two"}, "the member lists differ"),
        ({"versions": (2, 3)}, "upgrade the older node"),
        ({"service": "queue"}, "service mismatch"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, dict) else "",
)
async def test_what_keeps_two_nodes_apart_is_logged_on_both(
    other: dict[str, object], reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = Node("one"), Node("two", **other)  # type: ignore[arg-type]
    async with pair(one, two):
        await until(lambda: len(one.refused) > 3)
        assert reason in one.links.missing["two"]
        assert not one.up
        assert not two.up
    told = [r.getMessage() for r in caplog.records if r.levelno == logging.WARNING]
    assert len(told) == 2  # Once per node, not once per attempt.
    assert {line.partition(" link ")[0] for line in told} == {"no", "refused a"}
    assert all(reason in line for line in told)


async def test_an_impostor_that_accepts_is_not_believed(monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = Node("one"), Node("two", secret=b"none")
    judged = two.links._verify_handshake

    def lenient(stream: FrameStream, proof: str, *, dialled: bool) -> Between:
        monkeypatch.setattr("hmac.compare_digest", lambda *_: True)
        try:
            return judged(stream, proof, dialled=dialled)
        finally:
            monkeypatch.undo()

    two.links._verify_handshake = lenient  # type: ignore[method-assign]
    async with pair(one, two):
        await until(lambda: "the cluster secrets differ" in one.links.missing["two"])
        assert not one.up


async def test_what_an_acceptor_says_at_once_is_heard() -> None:
    one, two = Node("one"), Node("two")
    two.greets = True
    async with pair(one, two):
        await until(lambda: one.heard)
        assert one.heard == [("two", "welcome")]


async def test_an_accented_secret_is_a_secret() -> None:
    one, two = (Node(name, secret="rahasia-é-✓".encode()) for name in ("one", "two"))
    async with pair(one, two):
        await until(lambda: one.up)


async def test_neighbouring_releases_speak_the_newest_that_both_know() -> None:
    one, two = Node("one", versions=(1, 2)), Node("two", versions=(2, 3))
    async with pair(one, two):
        await until(lambda: one.up and two.up)
        assert one.up[0].version == two.up[0].version == 2


@pytest.fixture
def nobody() -> Iterator[str]:
    """Yield the URL of a port on which nothing listens."""
    reserved = Reservation()
    yield f"http://{reserved.address}"
    reserved.release()


async def test_a_peer_that_is_away_or_somebody_else_is_named(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, nobody: str
) -> None:
    monkeypatch.setattr(module, "STARTUP_GRACE_S", 0.0)
    for limit in ("CONNECT_TIMEOUT_S", "HANDSHAKE_TIMEOUT_S"):  # Rule out timeouts under load.
        monkeypatch.setattr(module, limit, 60.0)
    one, two = Node("one"), Node("two")
    async with pair(one, two):
        one.links.connect(
            {"two": nobody, "three": two.url, "four": two.url.replace("http", "https")}
        )
        await until(lambda: "not connected yet" not in one.links.missing.values())
        assert one.links.missing["two"] == "connection refused"
        assert (
            one.links.missing["three"]
            == "expected node 'three' at this address, but found 'two': check --peers"
        )
        assert "TLS handshake failed" in one.links.missing["four"]
        assert len([r for r in caplog.records if r.levelno == logging.WARNING]) == 3


async def test_a_peer_is_looked_for_wherever_it_may_be(nobody: str) -> None:
    one, two, three = Node("one"), Node("two"), Node("three")
    async with pair(one, two), three.serving():
        one.links.connect({"two": (three.url, nobody, two.url)})
        await until(lambda: "two" in one.links.outgoing)
        assert one.links.current_urls == {"two": two.url}
        link = one.links.outgoing["two"]
        one.links.connect({"two": (two.url, nobody)})
        await until(lambda: one.links.send("two", Said("still here")) and two.heard)
        assert one.links.outgoing["two"] is link


async def test_an_untrusted_certificate_is_named(tmp_path: Path) -> None:
    files = [save(tmp_path, name, make(name)) for name in ("a", "b")]
    mine, other = (TlsContexts(TlsFiles(pem, pem, None)) for pem in files)
    async with pair(Node("one", tls=mine), Node("two", tls=mine)) as _:
        pass
    one, two, three = Node("one", tls=mine), Node("two", tls=mine), Node("three", tls=other)
    async with three.serving(), pair(one, two):
        await until(lambda: one.up)
        one.links.connect({"three": three.url})
        await until(lambda: "--tls_ca" in one.links.missing["three"])


async def test_who_only_knows_http_is_told(caplog: pytest.LogCaptureFixture) -> None:
    async with Node("one").serving() as node:
        port = int(node.url.rpartition(":")[2])
        answer = await ask(
            port,
            b"GET /peer/link HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\n"
            b"Connection: Upgrade\r\n\r\n",
            end=b"}",
        )
        assert answer.startswith(b"HTTP/1.1 426")
    assert "the protocol of a different release" in caplog.text


async def test_a_silent_peer_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KEEPALIVE_S", 0.05)
    one, two = Node("one"), Node("two")
    async with pair(one, two):
        await until(lambda: one.up and two.up)
        await asyncio.sleep(0.2)
        assert not one.down  # Heartbeats keep the link open.
        transport = two.up[0].stream.transport
        assert transport is not None
        transport.pause_reading()  # Simulate a stopped process.
        await until(lambda: one.down)


async def test_who_waits_for_room_loses_nothing_and_learns_of_the_end() -> None:
    one, two = Node("one"), Node("two")
    count = (module.OUTBOX_BYTES >> 20) + 16
    async with pair(one, two):
        await until(lambda: one.up)
        for _ in range(count):
            assert one.up[0].send(Said("x" * (1 << 20)))
            assert await one.up[0].drained()
        await until(lambda: len(two.heard) == count)
        one.up[0].stream.pause_writing()
        two.up[0].stream.abort()
        assert not await one.up[0].drained()
