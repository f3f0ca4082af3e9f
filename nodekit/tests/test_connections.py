"""Tests for peer links: the handshake, batching, reconnection and flow control."""

import asyncio
import itertools
import logging
import socket
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from nodekit.client.transport import dns
from nodekit.config.cluster_secret import ClusterSecret
from nodekit.config.settings import TlsFiles
from nodekit.config.tls import TlsContexts
from nodekit.http.application import Api
from nodekit.http.routes import Route
from nodekit.peers import connections, resolver
from nodekit.peers.connections import PeerLinks
from nodekit.peers.frames import FrameStream
from nodekit.peers.handshake import (
    Cause,
    Handshake,
    LinkFailure,
)
from nodekit.peers.link import FRAME_TARGET_BYTES, MAX_FRAME_BYTES, OUTBOX_BYTES, Link
from nodekit.peers.proofs import LinkProofs
from nodekit.system import tasks
from nodekit.tests.support import Counters, send_raw, serving, wait_until
from nodekit.tests.test_tls import make_certificate, save_pem
from testkit.cluster import Reservation


class Hello(msgspec.Struct, frozen=True):
    node_id: str
    cluster: str = "one"


class TextMessage(msgspec.Struct, frozen=True, tag=True, array_like=True):
    text: str


type PeerLink = Link[str, Hello, TextMessage]


class Peer:
    """A node that records everything its links report."""

    def __init__(
        self,
        node_id: str,
        *,
        cluster: str = "one",
        secret: bytes | Path | None = b"secret",
        versions: tuple[int, int] = (1, 1),
        tls: TlsContexts | None = None,
        service: str = "node",
        certificate_error: str | None = None,
        **callbacks: Any,
    ) -> None:
        self.received: list[tuple[str, str]] = []
        self.up: list[PeerLink] = []
        self.down: list[PeerLink] = []
        self.rejections: list[tuple[str, str]] = []
        self.tls = tls
        self.url = ""
        self.sends_welcome = False
        callbacks.setdefault(
            "on_rejected", lambda key, failure: self.rejections.append((key, failure.text))
        )
        self.links: PeerLinks[str, Hello, TextMessage] = PeerLinks(
            service,
            Hello(node_id, cluster),
            message_type=TextMessage,
            key_of=lambda hello: hello.node_id,
            admit=self.admit,
            authenticate=lambda _: certificate_error,
            on_batch=self.on_batch,
            on_up=self.on_up,
            on_down=self.down.append,
            secret=None if secret is None else ClusterSecret(secret),
            client_ssl=tls.client if tls else None,
            versions=versions,
            **callbacks,
        )
        self.cluster = cluster

    def admit(self, hello: Hello, certificate: bytes | None) -> str | None:
        return None if hello.cluster == self.cluster else "the member lists differ"

    def on_up(self, link: PeerLink) -> None:
        self.up.append(link)
        if self.sends_welcome:
            link.send(TextMessage("welcome"))
            self.links.flush()

    def on_batch(self, link: PeerLink, messages: Sequence[TextMessage]) -> None:
        self.received += [(link.key, message.text) for message in messages]

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[Peer]:
        routes = [Route("GET", "/peer/link", self.links.accept, "", None, streams=True)]
        tls = self.tls.server if self.tls else None
        async with serving(Api("node", routes, Counters()), tls) as (_, port):
            self.url = f"{'https' if self.tls else 'http'}://localhost:{port}"
            try:
                yield self
            finally:
                await self.links.stop()


@asynccontextmanager
async def pair(one: Peer, two: Peer) -> AsyncIterator[None]:
    """Serve both nodes and connect `one` to `two`, whose node ID must be "two"."""
    async with one.serving(), two.serving():
        one.links.connect({"two": two.url})
        yield


async def test_messages_of_one_iteration_are_batched_in_order() -> None:
    one, two = Peer("one"), Peer("two")
    async with pair(one, two):
        assert not one.links.send("two", TextMessage("too early"))
        await wait_until(lambda: one.up and two.up)
        for number in range(100_000):
            one.links.send("two", TextMessage(str(number)))
        two.up[0].send(TextMessage("back on the same link"))
        await wait_until(lambda: len(two.received) == 100_000 and one.received)
        assert two.received == [("one", str(number)) for number in range(100_000)]
        assert one.received == [("two", "back on the same link")]
        assert one.links.sender.frames_sent == 2  # A frame holds at most 65,535 messages.
        assert one.links.missing == {}
        assert (one.up[0].is_outgoing, two.up[0].is_outgoing) == (True, False)
    assert len(one.down) == len(two.down) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems may discard input at a reset.")
async def test_peer_that_stalls_during_a_shutdown_reads_the_announcement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("nodekit.peers.link.HEARTBEAT_INTERVAL_S", 3_600)
    monkeypatch.setattr("nodekit.peers.link.HEARTBEATS_PER_REPORT", 1)
    one, two = Peer("one"), Peer("two")
    async with pair(one, two):
        await wait_until(lambda: one.up and two.up and two.up[0].stream.has_echoed)
        link = two.up[0]
        link.send(TextMessage("last"))  # Once this has arrived, `one` has no unread input.
        await wait_until(lambda: one.received)
        assert link.stream.transport is not None
        link.stream.transport.pause_reading()
        one.up[0].stream.send_heartbeat()  # The attempt to echo it will fail.
        one.links.announce_stop()
        await one.links.stop()
        link.stream.has_echoed = False
        link._end_interval()  # After a stall, the event loop can run its timers before it reads.
        link.stream.transport.resume_reading()
        await wait_until(lambda: two.down)
        assert two.links.restart.expects_absence("one")


async def test_send_now_keeps_the_order_and_the_size_limits() -> None:
    one, two = Peer("one"), Peer("two")
    async with pair(one, two):
        await wait_until(lambda: one.up)
        one.links.send_now("two", [TextMessage("a"), TextMessage("b")])
        one.links.send("two", TextMessage("c"))
        one.links.send_now("two", [TextMessage("d")])
        assert one.links.sender.frames_sent == 2, "the queued message shares the second frame"
        large = [TextMessage(letter * FRAME_TARGET_BYTES) for letter in "ef"]
        one.links.send_now("two", large)
        await wait_until(lambda: len(two.received) == 6)
        assert [text[0] for _, text in two.received] == list("abcdef")
        assert (one.links.sender.frames_sent, one.links.sender.messages_sent) == (4, 6)
        one.links.send_now("three", [TextMessage("g"), TextMessage("h")])
        assert one.links.sender.dropped == 2


async def test_large_message_is_delivered_and_oversized_one_dropped() -> None:
    one, two = Peer("one"), Peer("two")
    async with pair(one, two):
        await wait_until(lambda: one.up)
        text = "x" * 5_000_000
        assert one.links.send("two", TextMessage(text))
        assert not one.links.send("two", TextMessage("x" * MAX_FRAME_BYTES))
        assert one.links.send("two", TextMessage("after it"))
        await wait_until(lambda: len(two.received) == 2)
        assert two.received == [("one", text), ("one", "after it")]


async def test_link_reconnects_after_abort(caplog: pytest.LogCaptureFixture) -> None:
    one, two = Peer("one"), Peer("two")
    async with pair(one, two):
        await wait_until(lambda: one.up)
        two.up[0].stream.abort()
        await wait_until(lambda: len(one.up) == 2 and len(two.up) == 2)
        assert one.links.send("two", TextMessage("again"))
        await wait_until(lambda: two.received)
        assert set(two.links.incoming) == {"one"}
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("peer_options", "reason"),
    [
        ({"secret": b"other"}, "the cluster secrets differ"),
        ({"secret": None}, "the cluster secrets differ"),
        ({"cluster": "two"}, "the member lists differ"),
        ({"versions": (2, 3)}, "upgrade the older node"),
        ({"service": "queue"}, "service mismatch"),
        ({"certificate_error": "not pinned"}, "not pinned"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, dict) else "",
)
async def test_handshake_failure_is_logged_on_both_sides(
    peer_options: dict[str, object], reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = Peer("one"), Peer("two", **peer_options)  # type: ignore[arg-type]
    async with pair(one, two):
        await wait_until(lambda: len(one.rejections) > 3)
        assert reason in one.links.missing["two"].text
        assert not one.up
        assert not two.up
    warnings = [
        record.getMessage() for record in caplog.records if record.levelno == logging.WARNING
    ]
    assert len(warnings) == 2  # Once per node, not once per attempt.
    assert {line.partition(" link ")[0] for line in warnings} == {"no", "rejected a"}
    assert all(reason in line for line in warnings)


@pytest.mark.parametrize(
    ("server_name", "is_ready", "reason"),
    [
        ("message-queue", True, "service mismatch: a lock-manager node cannot connect to a mess"),
        ("mesi-cache", False, "service mismatch: a lock-manager node cannot connect to a mesi"),
        ("nginx", True, "another program may have this port"),
        ("lock_manager", True, "another program may have this port"),
        ("lock_manager", False, "the peer is not ready"),
    ],
)
async def test_server_without_the_link_path_is_identified_by_its_header(
    server_name: str, is_ready: bool, reason: str
) -> None:
    links = Peer("one", service="lock_manager").links
    async with serving(Api(server_name, [], Counters()), name=server_name) as (server, port):
        if not is_ready:
            server.serve_not_ready("starting")
        links.connect({"two": f"http://127.0.0.1:{port}"})
        await wait_until(lambda: links.missing["two"].cause is not Cause.NOT_DIALED)
        text = links.missing["two"].text
        await links.stop()
    assert reason in text


@pytest.mark.parametrize("is_from_initiator", [True, False])
async def test_incomplete_handshake_opens_no_link(
    is_from_initiator: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = Peer("one"), Peer("two")
    sender, receiver = (one, two) if is_from_initiator else (two, one)
    encode = sender.links._handshaker._encode

    def encode_without_report(proofs: LinkProofs) -> bytes:
        fields = msgspec.msgpack.decode(encode(proofs))
        del fields["directory"]
        return msgspec.msgpack.encode(fields)

    monkeypatch.setattr(sender.links._handshaker, "_encode", encode_without_report)
    async with pair(one, two):
        await wait_until(lambda: "missing required field `directory`" in caplog.text)
    assert not receiver.up


async def test_acceptor_with_wrong_secret_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The initiator must check the acceptor's proof, even if the acceptor checks nothing."""
    one, two = Peer("one"), Peer("two", secret=b"none")
    verify = two.links._handshaker._read

    def accept_any_proof(stream: FrameStream, proofs: LinkProofs) -> Handshake:
        monkeypatch.setattr("hmac.compare_digest", lambda *_: True)
        try:
            return verify(stream, proofs)
        finally:
            monkeypatch.undo()

    two.links._handshaker._read = accept_any_proof  # type: ignore[method-assign]
    async with pair(one, two):
        await wait_until(lambda: "the cluster secrets differ" in one.links.missing["two"])
        assert not one.up


async def test_acceptor_with_unpinned_certificate_is_rejected() -> None:
    one, two = Peer("one", certificate_error="not pinned"), Peer("two")
    two.sends_welcome = True
    async with pair(one, two):
        await wait_until(lambda: one.rejections and two.down)
    assert (one.up, one.received) == ([], [])


async def test_malformed_frame_closes_the_link() -> None:
    one, two = Peer("one"), Peer("two")
    async with pair(one, two):
        await wait_until(lambda: one.up)
        one.up[0].stream.send(msgspec.msgpack.encode([TextMessage("valid"), ["Unknown"]]))
        one.links.send_now("two", [TextMessage("after the gap")])
        await wait_until(lambda: one.down and two.down)
    assert two.received == []


async def test_message_sent_right_after_handshake_is_delivered() -> None:
    one, two = Peer("one"), Peer("two")
    two.sends_welcome = True
    async with pair(one, two):
        await wait_until(lambda: one.received)
        assert one.received == [("two", "welcome")]


async def test_non_ascii_secret_is_accepted() -> None:
    one, two = (Peer(name, secret="rahasia-é-✓".encode()) for name in ("one", "two"))
    async with pair(one, two):
        await wait_until(lambda: one.up)


async def test_highest_common_version_is_negotiated() -> None:
    one, two = Peer("one", versions=(1, 2)), Peer("two", versions=(2, 3))
    async with pair(one, two):
        await wait_until(lambda: one.up and two.up)
        assert one.up[0].version == two.up[0].version == 2


@pytest.fixture
def unused_url() -> Iterator[str]:
    """Yield the URL of a port on which nothing listens."""
    reserved = Reservation()
    yield f"http://{reserved.address}"
    reserved.release()


async def test_missing_peers_are_reported_with_reason(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, unused_url: str
) -> None:
    monkeypatch.setattr(connections, "STARTUP_GRACE_S", 0.0)
    for limit in ("CONNECT_TIMEOUT_S", "HANDSHAKE_TIMEOUT_S"):  # Rule out timeouts under load.
        monkeypatch.setattr(connections, limit, 60.0)
    one, two = Peer("one"), Peer("two")
    async with pair(one, two):
        one.links.connect(
            {"two": unused_url, "three": two.url, "four": two.url.replace("http", "https")}
        )
        await wait_until(
            lambda: all(each.cause is not Cause.NOT_DIALED for each in one.links.missing.values())
        )
        assert one.links.missing["two"] == LinkFailure(Cause.NOT_RUNNING, "connection refused")
        assert one.links.missing["three"].text == (
            "expected node 'three' at this address, but found 'two': localhost may still resolve "
            "to an old IP address. If this persists, check --peers"
        )
        assert "TLS handshake failed" in one.links.missing["four"].text
        assert len([record for record in caplog.records if record.levelno == logging.WARNING]) == 3


@pytest.mark.parametrize(("attempts", "expected"), [(3, []), (5, ["error 3", "error 4"])])
async def test_each_cause_has_one_grace_period_even_if_its_text_varies(
    attempts: int, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    links = Peer("one").links
    errors = [ConnectionRefusedError()] * 10 + [OSError(f"error {n}") for n in range(attempts)]
    clock, log = mock.Mock(), mock.Mock()
    clock.time.side_effect = itertools.count()  # Each attempt takes one second.
    dial = mock.AsyncMock(side_effect=[*errors, asyncio.CancelledError()])
    monkeypatch.setattr(connections, "RECONNECT_BACKOFF_S", (0, 0))
    with mock.patch.multiple(links, _loop=clock, _log=log, run_outgoing_link=dial):
        links.connect({"two": "http://two"})
        await wait_until(lambda: dial.await_count > len(errors))
    await links.stop()
    assert [call.args[3] for call in log.call_args_list] == [
        f"no link to http://two: {text}" for text in ("connection refused", *expected)
    ]


@pytest.mark.parametrize(
    ("host", "hint"),
    [
        ("localhost", "localhost may still resolve to an old IP address. If this persists, "),
        ("127.0.0.1", ""),
    ],
)
async def test_node_reports_that_it_has_reached_itself(
    host: str, hint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodekit.peers.handshake.HANDSHAKE_TIMEOUT_S", 60.0)
    async with Peer("one").serving() as one:
        one.links.connect({"two": one.url.replace("localhost", host)})
        await wait_until(lambda: one.rejections)
        reason = f"This is the node itself: {hint}check --peers"
        assert one.rejections[0] == ("two", reason)
        assert not one.up


async def test_address_of_another_node_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> None:
        raise socket.gaierror(socket.EAI_AGAIN, "no response")

    addresses = await resolver.resolve("127.0.0.1", 0)
    monkeypatch.setattr(resolver, "_last_known", {"localhost": addresses})
    monkeypatch.setattr(dns, "resolve_in_thread", fail)
    one, two = Peer("one"), Peer("two")
    async with one.serving(), two.serving():
        one.links.connect({"three": two.url})
        await wait_until(
            lambda: "DNS lookup of localhost failed" in one.links.missing["three"].text
        )
        assert len(one.rejections) == 1


async def test_invalid_url_counts_as_a_failed_attempt() -> None:
    one, two = Peer("one"), Peer("two")
    async with one.serving(), two.serving():
        one.links.connect({"two": ("http://127.0.0.1:port", "http://a..b:1", two.url)})
        await wait_until(lambda: "two" in one.links.outgoing)


@pytest.mark.parametrize("name", ["on_rejected", "diagnose", "on_connect_failed"])
async def test_dialing_continues_after_a_callback_fails(
    name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "MIN_RESTART_DELAY_S", 0.01)
    callback = mock.Mock(side_effect=ValueError("a bug"))
    callbacks: dict[str, Any] = {name: callback}
    one, two = Peer("one", **callbacks), Peer("two")
    two.cluster = "another"
    async with pair(one, two):
        await wait_until(lambda: callback.call_count >= 3)
        assert "two" in one.links.missing
        two.cluster = "one"
        await wait_until(lambda: "two" in one.links.outgoing)
    assert "ValueError: a bug" in caplog.text


async def test_candidate_urls_are_tried_in_turn(unused_url: str) -> None:
    one, two, three = Peer("one"), Peer("two"), Peer("three")
    async with pair(one, two), three.serving():
        one.links.connect({"two": (three.url, unused_url, two.url)})
        await wait_until(lambda: "two" in one.links.outgoing)
        assert one.links.current_urls == {"two": two.url}
        link = one.links.outgoing["two"]
        one.links.connect({"two": (two.url, unused_url)})
        await wait_until(lambda: one.links.send("two", TextMessage("still here")) and two.received)
        assert one.links.outgoing["two"] is link


async def test_untrusted_certificate_error_mentions_tls_ca(tmp_path: Path) -> None:
    files = [save_pem(tmp_path, name, make_certificate(name)) for name in ("a", "b")]
    trusted, untrusted = (TlsContexts(TlsFiles(pem, pem, None)) for pem in files)
    async with pair(Peer("one", tls=trusted), Peer("two", tls=trusted)) as _:
        pass
    one, two, three = (
        Peer("one", tls=trusted),
        Peer("two", tls=trusted),
        Peer("three", tls=untrusted),
    )
    async with three.serving(), pair(one, two):
        await wait_until(lambda: one.up)
        one.links.connect({"three": three.url})
        await wait_until(lambda: "--tls_ca" in one.links.missing["three"].text)


async def test_wrong_upgrade_protocol_gets_426(caplog: pytest.LogCaptureFixture) -> None:
    async with Peer("one").serving() as node:
        port = int(node.url.rpartition(":")[2])
        response = await send_raw(
            port,
            b"GET /peer/link HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\n"
            b"Connection: Upgrade\r\n\r\n",
            end=b"}",
        )
        assert response.startswith(b"HTTP/1.1 426")
    assert "the protocol of a different release" in caplog.text


async def test_drained_applies_backpressure_and_reports_closure() -> None:
    one, two = Peer("one"), Peer("two")
    # Send more 1 MiB messages than the outbox can hold.
    message_count = (OUTBOX_BYTES >> 20) + 16
    async with pair(one, two):
        await wait_until(lambda: one.up)
        for _ in range(message_count):
            assert one.up[0].send(TextMessage("x" * (1 << 20)))
            assert await one.up[0].drained()
        await wait_until(lambda: len(two.received) == message_count)
        one.up[0].stream.pause_writing()
        two.up[0].stream.abort()
        assert not await one.up[0].drained()


async def test_disconnect_during_the_handshake_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = Peer("one"), Peer("two")
    send = FrameStream.send

    def abort_once(stream: FrameStream, _: bytes) -> None:
        monkeypatch.setattr(FrameStream, "send", send)
        stream.abort()

    monkeypatch.setattr(FrameStream, "send", abort_once)
    async with pair(one, two):
        await wait_until(lambda: one.up and two.up)
        assert FrameStream.send is send
        assert not any((one.down, two.down, one.rejections))
