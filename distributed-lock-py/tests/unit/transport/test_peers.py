"""Tests of the peer transport over real sockets."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from lock_manager.core.peer_registry import PROTOCOL_VERSION, Hello
from lock_manager.core.raft import AppendEntries, EntryKind, LogEntry, Message
from lock_manager.metrics import Metrics
from lock_manager.transport import peers as peers_module
from lock_manager.transport.peers import LINK_PATH, PeerTransport
from lock_manager.vendor.nodekit.http.application import Api
from lock_manager.vendor.nodekit.http.routes import Route
from lock_manager.vendor.nodekit.http.server import HttpServer
from lock_manager.vendor.nodekit.peers.handshake import Cause, LinkFailure
from testkit.cluster import waiting


def append_entries(sender: int, to: int, index: int = 1) -> AppendEntries:
    entry = LogEntry(index, 1, EntryKind.COMMAND, b"x")
    return AppendEntries(
        sender=sender, to=to, term=1, prev_index=index - 1, prev_term=0, entries=(entry,)
    )


until = partial(waiting.until, poll_s=0.002)


class Endpoint:
    """One node's transport and HTTP server, which records the callbacks that it receives."""

    def __init__(self, position: int) -> None:
        self.received: list[Message] = []
        self.broken_links: list[int] = []
        self.unreachable_reports: list[dict[int, LinkFailure]] = []
        self.peers = PeerTransport(
            Hello(
                protocol=PROTOCOL_VERSION,
                position=position,
                node_id=f"node{position}",
                store_id=f"store{position}",
            ),
            admit=lambda hello: None,
            on_messages=lambda position, messages: self.received.extend(messages),
            on_link_broken=self.broken_links.append,
            on_peers_unreachable=lambda: self.unreachable_reports.append(self.peers.failures),
        )
        self.address = ""

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        sock = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{sock.getsockname()[1]}"
        server = HttpServer("lock_manager")
        route = Route("GET", LINK_PATH, self.peers.accept, "", None, streams=True)
        server.serve(Api("lock_manager", (route,), Metrics()))
        await server.listen(sock, None)
        try:
            yield
        finally:
            await self.peers.stop()
            await server.stop(1.0)


async def test_messages_arrive_in_order_and_wrong_sender_closes_link() -> None:
    node1, node2 = Endpoint(1), Endpoint(2)
    async with node1.serving(), node2.serving():
        node1.peers.connect({2: ("127.0.0.1:1", node2.address)})
        await until(lambda: node1.peers.connected)
        for index in range(1, 501):
            node1.peers.send([append_entries(1, 2, index)])
        await until(lambda: len(node2.received) == 500)
        assert [message.prev_index for message in node2.received] == list(range(500))
        node1.peers.send([append_entries(3, 2)])  # The message claims to be from node 3.
        await until(lambda: node2.broken_links == [1])
        assert len(node2.received) == 500


async def test_link_to_removed_peer_closes_after_grace_period(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peers_module, "REMOVED_PEER_GRACE_S", 0.1)
    node1, node2 = Endpoint(1), Endpoint(2)
    async with node1.serving(), node2.serving():
        node1.peers.connect({2: (node2.address,)})
        await until(lambda: node1.peers.connected)
        node1.peers.connect({})
        node1.peers.send([append_entries(1, 2)])
        await until(lambda: node2.received)
        await until(lambda: not node1.peers.connected)
        assert node1.peers.failures == {}


async def test_unreachable_peer_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers_module, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(peers_module, "UNREACHABLE_REPORT_DELAY_S", 0.05)
    node1 = Endpoint(1)
    async with node1.serving():
        node1.peers.connect({2: ("127.0.0.1:1",)})
        # A report may precede the result of the first connection attempt.
        await until(
            lambda: (
                {2: LinkFailure(Cause.NOT_RUNNING, "connection refused")}
                in node1.unreachable_reports
            )
        )
        assert node1.peers.address(2) == "127.0.0.1:1"


async def test_revoked_link_is_closed_and_its_late_messages_are_ignored() -> None:
    node1, node2 = Endpoint(1), Endpoint(2)
    async with node1.serving(), node2.serving():
        node1.peers.connect({2: (node2.address,)})
        await until(lambda: node1.peers.connected)
        link = node2.peers._links.incoming[1]
        node2.peers.revoke_links(lambda _: True)
        node2.peers._on_batch(link, [append_entries(1, 2, 1)])
        node2.peers.revoke_links(lambda _: False)
        node2.peers._on_batch(link, [append_entries(1, 2, 2)])
        await until(link.stream.closed.done)
    assert node2.received == [append_entries(1, 2, 1)]
