"""Tests for the queue's peer links: ordering, batching, rejection, loss and reconnection."""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

import aiohttp
import pytest

from message_queue.core.messages import ConsumerLeases, PeerMessage, PreVote
from message_queue.metrics import Metrics
from message_queue.transport.peers import LINK_PATH, Hello, PeerTransport
from message_queue.vendor.nodekit.config.cluster_secret import SECRET_HEADER, ClusterSecret
from message_queue.vendor.nodekit.http.application import Api
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.http.server import HttpServer
from message_queue.vendor.nodekit.peers import connections
from message_queue.vendor.nodekit.peers.link import OUTBOX_BYTES
from testkit.cluster import free_port, waiting


class Endpoint:
    """One node's transport and the events that it has reported."""

    def __init__(self, position: int, ports: Sequence[int], /, **overrides: object) -> None:
        self.port = ports[position]
        self.frames: list[tuple[int, int, list[PeerMessage]]] = []
        self.up: list[str] = []
        self.down: list[int] = []
        self.left_notices: list[int] = []
        self.departed: set[int] = set()
        self.possibly_new: set[int] = set()
        self.metrics = Metrics.zero()
        secret = overrides.pop("secret", None)
        hello = {
            "position": position,
            "node_id": f"n{position}",
            "addr": f"127.0.0.1:{self.port}",
            "cluster": "c",
            "incarnation": 10 + position,
        }
        self.links: PeerTransport[PeerMessage] = PeerTransport(
            Hello(**{**hello, **overrides}),
            {n: f"http://127.0.0.1:{port}" for n, port in enumerate(ports) if n != position},
            message_type=PeerMessage,
            on_batch=lambda sender, incarnation, messages: self.frames.append(
                (sender, incarnation, list(messages))
            ),
            on_up=lambda hello: self.up.append(hello.addr),
            on_down=self.down.append,
            secret=secret and ClusterSecret(secret),
            client_ssl=None,
            on_left=self.left_notices.append,
            has_left=self.departed.__contains__,
            may_be_new=self.possibly_new.__contains__,
        )
        self.server: HttpServer | None = None

    async def start(self) -> None:
        await self.listen()
        self.links.start()

    async def listen(self) -> None:
        self.server = HttpServer("queue")
        link = Route("GET", LINK_PATH, self.links.accept, "", None, streams=True)
        self.server.serve(Api("queue", (link,), self.metrics))
        await self.server.listen(socket.create_server(("127.0.0.1", self.port)), None)

    async def stop(self) -> None:
        await self.links.stop()
        if self.server is not None:
            await self.server.stop(0.1)

    def received(self) -> list[PeerMessage]:
        return [message for _, _, messages in self.frames for message in messages]


@asynccontextmanager
async def running_pair(**overrides: object) -> AsyncIterator[tuple[Endpoint, Endpoint]]:
    """Start two nodes.

    `first_secret` sets the first node's secret. Other keywords override the second node's identity
    or secret.
    """
    ports = [free_port(), free_port()]
    endpoints = (
        Endpoint(0, ports, secret=overrides.pop("first_secret", None)),
        Endpoint(1, ports, **overrides),
    )
    try:
        for endpoint in endpoints:
            await endpoint.start()
        yield endpoints
    finally:
        for endpoint in endpoints:
            await endpoint.stop()


wait_until = partial(waiting.until, poll_s=0.005)


async def test_messages_arrive_in_order_with_incarnation() -> None:
    async with running_pair() as (a, b):
        await wait_until(lambda: 1 in a.links.connected)
        for n in range(500):
            assert a.links.send(1, PreVote(0, n))
        await wait_until(lambda: len(b.received()) == 500)
        assert [message.epoch for message in b.received()] == list(range(500))  # type: ignore[union-attr]
        assert {(sender, incarnation) for sender, incarnation, _ in b.frames} == {(0, 10)}
        assert len(b.frames) < 500, "messages are batched into frames"


async def test_send_all_and_announced_address() -> None:
    async with running_pair() as (a, b):
        await wait_until(lambda: a.up and b.up)
        assert a.up == [f"127.0.0.1:{b.port}"]
        message = ConsumerLeases(0, 64, b"x")
        a.links.send_all([(1, message), (1, message)])
        await wait_until(lambda: len(b.received()) == 2)
        assert b.received() == [message, message]


async def test_send_all_sends_one_frame() -> None:
    async with running_pair() as (a, b):
        await wait_until(lambda: a.up)
        a.links.send(1, ConsumerLeases(0, 64, b"x"))
        a.links.send_all([(1, ConsumerLeases(1, 64, b"y")), (1, ConsumerLeases(2, 64, b"z"))])
        a.links.send_all([(1, ConsumerLeases(3, 64, b"alone"))])
        await wait_until(lambda: len(b.received()) == 4)
        assert [[message.partition for message in batch] for _, _, batch in b.frames] == [  # type: ignore[union-attr]
            [0, 1, 2],
            [3],
        ]


async def test_message_to_disconnected_peer_is_dropped() -> None:
    ports = [free_port(), free_port()]
    node = Endpoint(0, ports)
    await node.start()
    try:
        assert not node.links.send(1, PreVote(0, 1))
        node.links.update_metrics(node.metrics)
        assert node.metrics.peer_messages_dropped == 1
    finally:
        await node.stop()


async def test_broken_link_is_reported_and_reconnected() -> None:
    async with running_pair() as (a, b):
        await wait_until(lambda: 1 in a.links.connected)
        assert b.server is not None
        await b.server.stop(0.1)
        await wait_until(lambda: a.down == [1])
        assert not a.links.send(1, PreVote(0, 1))
        await b.listen()
        await wait_until(lambda: 1 in a.links.connected)
        assert a.links.send(1, PreVote(0, 2))
        await wait_until(b.received)
        assert b.received() == [PreVote(0, 2)]


async def test_incoming_link_triggers_immediate_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reconnection backoff from earlier failures must not apply."""
    monkeypatch.setattr(connections, "RECONNECT_BACKOFF_S", (60.0, 60.0))
    ports = [free_port(), free_port()]
    first, second = Endpoint(0, ports), Endpoint(1, ports)
    attempts: list[bool] = []

    def disconnect(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        attempts.append(True)
        writer.close()

    try:
        async with await asyncio.start_server(disconnect, "127.0.0.1", second.port):
            await first.start()
            await wait_until(lambda: attempts)
        await second.start()
        await wait_until(lambda: first.up)
    finally:
        await first.stop()
        await second.stop()


async def test_wrong_secret_is_rejected() -> None:
    async with running_pair(first_secret=b"one", secret=b"two") as (a, b):
        async with aiohttp.ClientSession() as session:
            for headers in ({}, {SECRET_HEADER: "two"}, {SECRET_HEADER: "oné"}):
                url = f"http://127.0.0.1:{a.port}{LINK_PATH}"
                async with session.get(url, headers=headers) as reply:
                    assert reply.status == 403
        assert not a.links.connected
        assert not b.links.connected


def has_rejection(caplog: pytest.LogCaptureFixture) -> bool:
    return any(getattr(record, "event", None) == "peer_rejected" for record in caplog.records)


@pytest.mark.parametrize("changes", [{"cluster": "other"}, {"position": 7}, {"position": 0}])
async def test_unknown_nodes_are_rejected(
    changes: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    async with running_pair(**changes) as (node, stranger):
        await wait_until(lambda: has_rejection(caplog))
        assert not node.links.connected
        assert not stranger.links.connected


async def test_possibly_new_member_is_admitted() -> None:
    ports = [free_port() for _ in range(4)]
    # Node 0 knows only three nodes. Node 3 joined later and knows node 0.
    old, new = Endpoint(0, ports[:3]), Endpoint(3, ports)
    old.possibly_new.add(3)
    await old.start()
    await new.start()
    try:
        await wait_until(lambda: new.up)
        new.links.send(0, PreVote(1, 2))
        await wait_until(lambda: old.frames)
        assert old.frames == [(3, 13, [PreVote(1, 2)])]
        # Node 0 connects only once the ring names node 3.
        assert not old.links.send(3, PreVote(1, 2))
        old.links.add(3, f"http://127.0.0.1:{ports[3]}")
        await wait_until(lambda: len(old.up) == 1)
    finally:
        await old.stop()
        await new.stop()


async def test_position_is_bound_to_first_id(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with running_pair() as (a, b):
        await wait_until(lambda: b.up)
        impostor = Endpoint(1, [a.port, free_port()], node_id="thief")
        impostor.links.start()
        await wait_until(lambda: has_rejection(caplog))
        assert not impostor.up
        await impostor.stop()


async def test_outbox_is_bounded_and_ordered_when_peer_stalls() -> None:
    async with running_pair() as (a, b):
        await wait_until(lambda: b.links._links.incoming)
        [incoming] = b.links._links.incoming.values()
        assert incoming.stream.transport is not None
        incoming.stream.transport.pause_reading()
        payload, sent = bytes(OUTBOX_BYTES // 8), 0
        while a.links.send(1, ConsumerLeases(sent, 64, payload)):
            sent += 1
            await asyncio.sleep(0)  # Let the event loop write what it can.
            assert sent < 100, "the outbox must fill up"
        incoming.stream.transport.resume_reading()
        await wait_until(lambda: len(b.received()) == sent)
        assert [message.partition for message in b.received()] == list(range(sent))  # type: ignore[union-attr]


async def test_only_the_departed_node_learns_that_it_left() -> None:
    ports = [free_port(), free_port()]
    member, departed = Endpoint(0, ports), Endpoint(1, ports)
    member.departed.add(1)
    try:
        await member.start()
        await departed.start()
        async with asyncio.timeout(20):
            # By then, both nodes have tried to connect several times.
            while len(departed.left_notices) < 3:  # noqa: ASYNC110 - There is no event to wait for.
                await asyncio.sleep(0.01)
        assert set(departed.left_notices) == {0}
        assert member.left_notices == []
    finally:
        await member.stop()
        await departed.stop()
