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
from lock_manager.api.raft_view import raft_route
from lock_manager.api.response_schemas import NodeMetrics, NodeStatus
from lock_manager.api.routes import routes
from lock_manager.config import Config, parse
from lock_manager.metrics import Metrics
from lock_manager.node.address_check import address_warnings
from lock_manager.node.node import LockNode
from lock_manager.node.reporting import RETAINED_EVENTS
from lock_manager.storage import Owner, Store, StoreError
from lock_manager.transport.peers import LINK_PATH, PeerTransport
from lock_manager.vendor.nodekit.config.reloading import accept_reload_signal
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.config.tls import TlsContexts
from lock_manager.vendor.nodekit.http import health
from lock_manager.vendor.nodekit.http.application import Api
from lock_manager.vendor.nodekit.http.auth import Tokens
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.events import EventHub
from lock_manager.vendor.nodekit.http.origins import Origins
from lock_manager.vendor.nodekit.http.routes import Route
from lock_manager.vendor.nodekit.http.server import HttpServer
from lock_manager.vendor.nodekit.http.static import StaticFiles
from lock_manager.vendor.nodekit.observability import logs
from lock_manager.vendor.nodekit.observability.common_metrics import CommonMetrics
from lock_manager.vendor.nodekit.observability.health_log import HealthLog
from lock_manager.vendor.nodekit.peers.forwarding import Forwarder
from lock_manager.vendor.nodekit.peers.proxy import PeerProxy
from lock_manager.vendor.nodekit.system import process

log = logging.getLogger(__name__)

NAME = "lock_manager"
STOP_TIMEOUT_S = 4.5
TCP_KEEPALIVE_IDLE_S = 3  # The idle time before TCP starts probing a client's host.
# One eighth of the client connections is reserved for requests that do not wait.
RESERVED_CONNECTIONS_DIVISOR = 8
# Anyone can connect to the peer port, so it needs a limit too. It gets one twelfth as many
# connections as the client port, out of the remaining file descriptors.
PEER_CONNECTIONS_DIVISOR = 12
MIN_PEER_CONNECTIONS = 16


def main(argv: Sequence[str]) -> int:
    """Parse the arguments and run a node.

    Returns:
        The exit status: 0 after a requested stop, 1 after a fault, or 2 after a startup error.
    """
    return process.run_main(lambda: run(parse(argv)))


def run(config: Config) -> int:
    """Bind the sockets, open the store, and serve until the node stops."""
    accept_reload_signal(config)
    logs.configure(config.node_id, config.log_format, config.log_level, service="lock-manager")
    # Open the data directory last, so that an earlier startup error leaves nothing on disk.
    with (
        process.bind(config.raft_addr, "--raft_addr") as raft_socket,
        process.bind(config.http_addr, "--http_addr") as http_socket,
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
            store = Store.open(config.data_dir, owner, has_peers=len(config.peers) > 1)
        except StoreError as error:
            raise ConfigError(str(error)) from error
        enable_tcp_keepalive(http_socket)
        with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
            return runner.run(serve(config, store, (raft_socket, http_socket), tls, tokens))


async def serve(
    config: Config,
    store: Store,
    sockets: tuple[socket.socket, socket.socket],
    tls: TlsContexts | None,
    tokens: Tokens | None,
) -> int:
    """Serve clients and peers until a signal arrives or the node halts. Return the exit status."""
    raft_socket, http_socket = sockets
    metrics, events = Metrics(), EventHub(RETAINED_EVENTS)
    node = LockNode(config, store, metrics, events)
    links = PeerTransport(
        node.hello,
        admit=node.admit,
        on_messages=node.on_messages,
        on_link_broken=node.on_link_broken,
        on_peers_unreachable=node.on_peers_unreachable,
        on_peer_rejected=node.on_peer_rejected,
        secret=config.cluster_secret,
        client_ssl=tls.client if tls else None,
        slow_motion=config.classroom,
        tokens=tokens,
    )
    stop_event = process.create_stop_event()
    max_connections = process.raise_descriptor_limit()
    peer_proxy = PeerProxy(node.peer_urls, tls.client if tls else None)
    forwarder = Forwarder(tls.client if tls else None)
    max_waiting = max_connections - max_connections // RESERVED_CONNECTIONS_DIVISOR
    service_routes = (
        *routes(node, max_waiting, peer_proxy, forwarder),
        peer_proxy.route(
            config.node_id,
            f"{config.scheme}://{config.public_http_addr}",
            node.status,
        ),
    )
    if node.raft_observer is not None:
        service_routes += (
            raft_route(node.raft_observer, config.node_id, node.peer_urls, peer_proxy),
        )
    static_files = StaticFiles("lock_manager.dashboard")
    client_server = HttpServer(NAME, max_connections)
    peer_server = HttpServer(
        NAME, max(MIN_PEER_CONNECTIONS, max_connections // PEER_CONNECTIONS_DIVISOR)
    )
    client_server.serve(
        Api(
            NAME,
            health.with_common_routes(
                node,
                events,
                static_files,
                service_routes,
                "Lock manager",
                __version__,
                status_types=(NodeStatus,),
                metrics_types=(NodeMetrics,),
                warnings=config.token_warnings(config.http_addr),
                current_warnings=node.warnings,
                common_metrics=CommonMetrics(
                    "lock-manager",
                    config.node_id,
                    __version__,
                    [config.data_dir],
                    tls.certificate_expiry if tls else dict,
                ),
            ),
            metrics,
            origins=Origins(config.scheme, config.http_addr, config.public_http_addr),
            tokens=tokens,
            max_body_bytes=config.max_body_bytes,
        )
    )
    link_route = Route("GET", LINK_PATH, links.accept, "", None, streams=True)
    peer_server.serve(Api(NAME, (link_route,), Metrics(), fallback_error=_wrong_port_error))
    node.start(links)
    for server, sock in ((peer_server, raft_socket), (client_server, http_socket)):
        await server.listen(sock, tls.server if tls else None)
    process.tune_garbage_collector()
    log.info(
        "serving clients on %s://%s", config.scheme, config.http_addr, extra={"event": "listening"}
    )
    log.info("serving peers on %s (position %d)", config.raft_addr, config.position)
    for warning in address_warnings(
        config, raft_socket.getsockname()[0], http_socket.getsockname()[0]
    ):
        log.warning("%s", warning)
    health_log = HealthLog(node.not_ready_reason, node.warnings)
    stop_task = asyncio.ensure_future(stop_event.wait())
    await asyncio.wait((stop_task, node.halted), return_when=asyncio.FIRST_COMPLETED)
    stop_task.cancel()
    health_log.stop()
    exit_code = 0
    if node.halted.done():
        exit_code, reason = node.halted.result()
        log.log(
            logging.CRITICAL if exit_code else logging.WARNING,
            "halting: %s",
            reason,
            extra={"event": "halted"},
        )
    else:
        log.info("stopping", extra={"event": "stopping"})
    try:
        async with asyncio.timeout(STOP_TIMEOUT_S):
            # After a fault, skip the steps that need a working node and store.
            if not exit_code:
                await node.stop()
            events.close()
            await peer_proxy.close()
            await forwarder.close()
            # Close the peer links first, because the HTTP servers wait for the handlers that serve
            # them.
            await links.stop()
            await asyncio.gather(client_server.stop(1.0), peer_server.stop(1.0))
            if not exit_code:
                await store.close()
    except TimeoutError:
        log.warning("timed out waiting for open requests during shutdown")
    log.info("stopped", extra={"event": "stopped"})
    return exit_code


def _wrong_port_error() -> ApiError:
    detail = "This port is the node's --raft_addr. Clients must use its --http_addr"
    return ApiError(404, "Not found", detail=detail)


def enable_tcp_keepalive(sock: socket.socket) -> None:
    """Make accepted connections fail within seconds if the client's host or network is gone.

    This removes dead waiters from their queues (guarantee 9 in docs/guarantees.md). With the system
    default, detecting a dead host takes two hours.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", TCP_KEEPALIVE_IDLE_S),
        ("TCP_KEEPALIVE", TCP_KEEPALIVE_IDLE_S),  # The name of TCP_KEEPIDLE on macOS.
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", 3),
    ):
        if hasattr(socket, name):
            with suppress(OSError):  # Older versions of Windows define these but reject them.
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
