"""The server process for one node.

It binds the sockets, opens the store and serves until SIGTERM or Ctrl-C. It then exits with status
0 within five seconds. A startup error prints one line to stderr and exits with status 2.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Sequence
from contextlib import suppress

from lock_manager import __version__
from lock_manager.api.reporting import REMEMBERED
from lock_manager.api.routes import routes
from lock_manager.config import Config, parse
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
SILENT_S = 3  # The idle time before TCP starts probing a client's host.
# One eighth of the client connections is reserved for requests that do not wait.
WAITING_ONE_IN = 8
# The peer port gets one twelfth as many connections as the client port, out of the remaining file
# descriptors. It needs a limit because anyone can connect to it.
PEERS_ONE_IN = 12
PEER_CONNECTIONS = 16


def main(argv: Sequence[str]) -> int:
    """Parse the arguments and run a node.

    Returns:
        The exit status: 0 after a requested stop, 1 after a fault, or 2 after a startup error.
    """
    return process.run_main(lambda: run(parse(argv)))


def run(config: Config) -> int:
    """Bind the sockets, open the store, and serve until the node stops."""
    config.check_tokens("--http_addr", config.http_addr)
    logs.configure(config.node_id, config.log_format, config.log_level)
    # Open the data directory last, so that an earlier startup error leaves nothing on disk.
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
    """Serve clients and peers until a signal arrives or the node halts. Return the exit status."""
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
            # Stop these first, because the HTTP servers wait for their handlers.
            await links.stop()
            await asyncio.gather(clients.stop(1.0), peers.stop(1.0))
            if not code:
                await store.close()
    except TimeoutError:
        log.warning("timed out waiting for open requests during shutdown")
    log.info("stopped")
    return code


def notice_the_dead(listening: socket.socket) -> None:
    """Make accepted connections fail within seconds if the client's host or network is gone.

    This removes dead waiters from their queues (guarantee 9). The system default is two hours.
    """
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", SILENT_S),
        ("TCP_KEEPALIVE", SILENT_S),  # The name of TCP_KEEPIDLE on macOS.
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", 3),
    ):
        if hasattr(socket, name):
            with suppress(OSError):  # Older versions of Windows define these but reject them.
                listening.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
