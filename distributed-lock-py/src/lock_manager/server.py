"""Run one node: bind, start, serve until SIGTERM or Ctrl-C, stop within five seconds, exit code 0.

Exit code 2 and one line on stderr for everything that is wrong before the node serves.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Sequence
from contextlib import suppress

from lock_manager import __version__
from lock_manager import config as configuration
from lock_manager.api.reporting import REMEMBERED
from lock_manager.api.routes import routes
from lock_manager.config import Config
from lock_manager.metrics import Metrics
from lock_manager.node.address_check import doubts
from lock_manager.node.node import Node
from lock_manager.storage import Owner, Store, StoreError
from lock_manager.transport.peers import LINK_PATH, Peers
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.config.tls import TlsContexts
from lock_manager.vendor.nodekit.http import health
from lock_manager.vendor.nodekit.http.application import Api
from lock_manager.vendor.nodekit.http.auth import Origins, Tokens
from lock_manager.vendor.nodekit.http.events import EventHub
from lock_manager.vendor.nodekit.http.routes import Route
from lock_manager.vendor.nodekit.http.server import HttpServer
from lock_manager.vendor.nodekit.http.static import StaticFiles
from lock_manager.vendor.nodekit.observability import logs
from lock_manager.vendor.nodekit.peers.proxy import PeerProxy
from lock_manager.vendor.nodekit.system import process

log = logging.getLogger(__name__)

NAME = "lock_manager"
STOP_WITHIN_S = 4.5
SILENT_S = 3  # then a client's machine is asked whether it is there
WAITING_ONE_IN = 8  # of the clients' connections is kept from those who wait for locks
# On the peers' port, out of the descriptors that clients leave: strangers connect there, too.
PEERS_ONE_IN = 12
PEER_CONNECTIONS = 16  # at least


def main(argv: Sequence[str]) -> int:
    """Returns the exit code: 0 stopped when asked, 1 halted by a fault, 2 could not start."""
    return process.run_main(lambda: run(configuration.parse(argv)))


def run(config: Config) -> int:
    config.check_tokens("--http_addr", config.http_addr)
    logs.configure(config.node_id, config.log_format, config.log_level)
    # Sockets first, directory last: a taken port or a foreign directory leaves no trace.
    with (
        process.bind(config.raft_addr, "--raft_addr") as raft,
        process.bind(config.http_addr, "--http_addr") as http,
    ):
        tls = TlsContexts(config.tls) if config.tls else None
        tokens = Tokens.load(config.tokens_file, NAME) if config.tokens_file else None
        owner = Owner(
            config.node_id,
            config.position,
            str(config.public_raft_addr),
            str(config.public_http_addr),
        )
        try:
            store = Store.open(config.data_dir, owner)
        except StoreError as e:
            raise ConfigError(str(e)) from e
        notice_the_dead(http)
        with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
            return runner.run(serve(config, store, (raft, http), tls, tokens))


async def serve(
    config: Config,
    store: Store,
    sockets: tuple[socket.socket, socket.socket],
    tls: TlsContexts | None,
    tokens: Tokens | None,
) -> int:
    raft, http = sockets
    metrics, events = Metrics(), EventHub(REMEMBERED)
    node = Node(config, store, metrics, events)
    links = Peers(
        node.me,
        admit=node.admit,
        on_messages=node.on_messages,
        on_broken=node.on_broken,
        on_missing=node.on_missing,
        secret=config.cluster_secret,
        client_ssl=tls.client if tls else None,
        slow_motion=config.classroom,
    )
    stop = process.stop_requested()
    connections = process.raise_descriptor_limit()
    neighbours = PeerProxy(node.others, tls.client if tls else None)
    own = (
        *routes(node, connections - connections // WAITING_ONE_IN, neighbours),
        neighbours.route(
            config.node_id,
            f"{config.scheme}://{config.public_http_addr}",
            node.status,
        ),
    )
    pages = StaticFiles("lock_manager.dashboard")
    clients = HttpServer(NAME, connections)
    peers = HttpServer(NAME, max(PEER_CONNECTIONS, connections // PEERS_ONE_IN))
    clients.serve(
        Api(
            NAME,
            health.with_common_routes(node, events, pages, own, "Lock manager", __version__),
            metrics,
            origins=Origins(config.scheme, config.http_addr, config.public_http_addr),
            tokens=tokens,
            max_body_bytes=config.max_body_bytes,
        )
    )
    link = Route("GET", LINK_PATH, links.accept, "", None, streams=True)
    peers.serve(Api(NAME, (link,), Metrics()))
    node.start(links)
    for front, listening in ((peers, raft), (clients, http)):
        await front.listen(listening, tls.server if tls else None)
    process.tune_garbage_collector()
    log.info("serving clients on %s://%s", config.scheme, config.http_addr)
    log.info("serving peers on %s (position %d)", config.raft_addr, config.position)
    for doubt in doubts(config, raft.getsockname()[0], http.getsockname()[0]):
        log.warning("%s", doubt)
    stopping = asyncio.ensure_future(stop.wait())
    await asyncio.wait((stopping, node.halted), return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    code = 0
    if node.halted.done():
        code, reason = node.halted.result()
        log.log(logging.CRITICAL if code else logging.WARNING, "halting: %s", reason)
    else:
        log.info("stopping")
    try:
        async with asyncio.timeout(STOP_WITHIN_S):
            if not code:
                await node.stop()
            events.close()
            await neighbours.close()
            await links.stop()  # before the fronts, which wait for their handlers
            await asyncio.gather(clients.stop(1.0), peers.stop(1.0))
            if not code:
                await store.close()
    except TimeoutError:
        log.warning("stopped without waiting any longer for open requests")
    log.info("stopped")
    return code


def notice_the_dead(listening: socket.socket) -> None:
    """Connections that come in here end some seconds after the other machine or the network has
    gone, so that a waiter is taken out of its queue (guarantee 9); the system would take two
    hours."""
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", SILENT_S),
        ("TCP_KEEPALIVE", SILENT_S),  # the same on a Mac
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", 3),
    ):
        if hasattr(socket, name):
            with suppress(OSError):  # an older Windows has the names only
                listening.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
