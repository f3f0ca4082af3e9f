"""The server process for one node.

It binds the sockets, opens the store and serves until SIGTERM or Ctrl-C. It then exits with status
0 within five seconds. A startup error prints one line to stderr and exits with status 2.

`_Server.run` shows the order of a start. These modules implement the main topics:

* Redirects, batching and disconnects: `api/leader_routing`, `node/flush_scheduler`, `node/pending`.
* Lock modes, fairness and minimum hold time: `core/locks/state`.
* Callers that share a client ID, and undelivered grants: `core/locks/commands`.
* Retries and withdrawals: `core/locks/dedup`, `core/locks/table`.
* Watches and listings: `node/watches`, `core/locks/views`, `api/listing`.
* Backups, and the holds that a disaster loses: `api/backup`, `core/locks/data_loss`.
* Snapshots: `core/locks/snapshot`, `node/compaction`.
* Addresses and joining: `node/member_addresses`, `node/admission`.
* Storage and old formats: `storage`, `storage/tables`, `storage/legacy`.
* Damage and repair: `storage/commit_counter`, `core/log_report`,
  `storage/integrity/salvage`.
* Slow and full disks: `node/lifecycle/disk_monitor`, `storage/disk_reserve`, `storage/database`.
* Safety checks in production: `core/raft/safety`.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial

from lock_manager import __version__
from lock_manager.api.raft_route import raft_route
from lock_manager.api.response_schemas import Error
from lock_manager.api.routes import routes
from lock_manager.config import Config, parse
from lock_manager.metrics import Metrics
from lock_manager.node.address_check import address_warnings
from lock_manager.node.admission import request_position
from lock_manager.node.lifecycle.closed_directory import ClosedDirectory
from lock_manager.node.node import LockNode
from lock_manager.node.reporting import RETAINED_EVENTS
from lock_manager.node.status_schemas import NodeMetrics, NodeStatus
from lock_manager.storage import Store, StoreError, startup
from lock_manager.storage.loading import startup_errors
from lock_manager.transport.joining import JOIN_PATH, JoinListener
from lock_manager.transport.peers import LINK_PATH
from lock_manager.vendor.nodekit.config.settings import ConfigError
from lock_manager.vendor.nodekit.config.tls import TlsContexts
from lock_manager.vendor.nodekit.http import health
from lock_manager.vendor.nodekit.http.application import Api
from lock_manager.vendor.nodekit.http.auth import Tokens
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.events import EventHub
from lock_manager.vendor.nodekit.http.origins import Origins
from lock_manager.vendor.nodekit.http.routes import Route, StreamHandler
from lock_manager.vendor.nodekit.http.server import HttpServer
from lock_manager.vendor.nodekit.http.static import StaticFiles
from lock_manager.vendor.nodekit.lifecycle import gate
from lock_manager.vendor.nodekit.lifecycle.facts import State
from lock_manager.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from lock_manager.vendor.nodekit.observability import logs
from lock_manager.vendor.nodekit.observability.common_metrics import CommonMetrics
from lock_manager.vendor.nodekit.observability.health_log import HealthLog
from lock_manager.vendor.nodekit.peers.forwarding import Forwarder
from lock_manager.vendor.nodekit.peers.proxy import PeerProxy
from lock_manager.vendor.nodekit.system import process, remedies, systemd
from lock_manager.vendor.nodekit.system.tasks import start_restarting

log = logging.getLogger(__name__)

NAME = "lock_manager"
STOP_TIMEOUT_S = 4.5
# How long a starting node waits for its peers' reports. A new node always waits this long, because
# members that its flags omit can only be noticed when they dial it.
SURVEY_S = 0.25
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
    process.accept_reload_signal(config)
    logs.configure(config.node_id, config.log_format, config.log_level, service="lock-manager")
    # Open the data directory last, so that an earlier startup error leaves nothing on disk.
    with ExitStack() as stack:
        raft_socket = http_socket = stack.enter_context(
            process.bind(config.raft_addr, config.listen_flag("raft"))
        )
        if not config.has_one_port:
            http_socket = stack.enter_context(
                process.bind(config.http_addr, config.listen_flag("http"))
            )
        tls = TlsContexts(config.tls) if config.tls else None
        tokens = Tokens.load(config.tokens_file, NAME) if config.tokens_file else None
        enable_tcp_keepalive(http_socket)
        with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
            return runner.run(serve(config, (raft_socket, http_socket), tls, tokens))


async def serve(
    config: Config,
    sockets: tuple[socket.socket, socket.socket],
    tls: TlsContexts | None,
    tokens: Tokens | None,
) -> int:
    """Serve clients and peers until a signal arrives or the node halts. Return the exit status."""
    return await _Server(config, sockets, tls, tokens).run()


class _Server:
    """The HTTP servers of a process, which keep listening while its store is replaced.

    A node with one port uses only the server for clients, which then also has the peers' routes.
    """

    def __init__(
        self,
        config: Config,
        sockets: tuple[socket.socket, socket.socket],
        tls: TlsContexts | None,
        tokens: Tokens | None,
    ) -> None:
        self._config = config
        self._raft_socket, self._http_socket = sockets
        self._server_ssl = tls.server if tls else None
        self._client_ssl = tls.client if tls else None
        self._tokens = tokens
        self._directory = ClosedDirectory(config)
        self._lifecycle = self._directory.lifecycle
        self._stop_event = process.create_stop_event()
        origins = Origins(config.scheme, config.access)
        self._clients = HttpServer(NAME, process.raise_descriptor_limit(), origins)
        peer_connections = self._clients.max_connections // PEER_CONNECTIONS_DIVISOR
        self._peers = HttpServer(NAME, max(MIN_PEER_CONNECTIONS, peer_connections), origins)
        self._common_metrics = CommonMetrics(
            "lock-manager",
            config.node_id,
            __version__,
            [config.data_dir],
            tls.certificate_expiry if tls else dict,
            lambda: self._lifecycle.state,
        )

    async def run(self) -> int:
        """Start the node, serve until it stops, and return the exit status.

        The steps repeat if the open store turns out to be outdated or another cluster's.
        """
        directory, lifecycle, exit_code = self._directory, self._lifecycle, None
        try:
            with remedies.offering(lifecycle.fresh_start):
                # 1. Find the node's position, and join the cluster if that is the only way.
                has_position = await self._obtain_position()
                # 2. Inspect the directory, and wait until the peers' reports allow its use.
                while has_position and exit_code is None and await self._wait_at_gate():
                    await self._obtain_position()  # The reports may have corrected it.
                    # 3. Set damaged files aside, and open the store.
                    store = directory.open_store()
                    metrics, events = Metrics(), EventHub(RETAINED_EVENTS)
                    node = LockNode(
                        self._config,
                        directory,
                        store,
                        metrics,
                        events,
                        self._client_ssl,
                        self._tokens,
                    )
                    # 4. Take the directory's facts from the node, and take part in Raft.
                    lifecycle.open(node.data_directory)
                    node.start()
                    # 5. Serve peers and clients. Afterward, close the lifecycle and the store.
                    exit_code = await self._serve_node(node, store, metrics, events)
        except (StoreError, ConfigError) as error:
            await self._stop_listening()
            raise ConfigError(str(error)) from error
        await self._stop_listening()
        log.info("stopped", extra={"event": "stopped"})
        return exit_code or 0

    async def _obtain_position(self) -> bool:
        """Take the position from the most reliable source. Return false if the node must stop."""
        position = (
            self._directory.reported_position()
            or startup.stored_position(self._config.data_dir)
            or self._config.position
            or await self._join()
        )
        self._config = self._directory.assign_position(position)
        return position != 0

    async def _join(self) -> int:
        """Wait for admission, and return the position, or 0 if the node must stop."""
        # A node that refuses its directory must do so before it has changed the cluster.
        with startup_errors(self._config.data_dir):
            self._lifecycle.load(await asyncio.to_thread(self._directory.inspect))

        def report(reason: str) -> None:
            self._reject_clients(
                error=lambda: health.not_ready(f"Waiting to join through {reason}")
            )

        report(", ".join(map(str, self._config.join_addrs)))
        await self._listen_for_clients()
        systemd.report_started("not ready: waiting to join")
        join_task = asyncio.create_task(request_position(self._config, self._client_ssl, report))
        tasks = join_task, asyncio.create_task(self._stop_event.wait())
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        return 0 if join_task.cancelled() else join_task.result()

    async def _wait_at_gate(self) -> bool:
        """Wait until the directory is usable. Return false if the node must stop instead."""
        loop, directory = asyncio.get_running_loop(), self._directory
        inquiries = gate.Inquiries(
            self._lifecycle,
            NAME,
            sorted(directory.peer_urls()),  # A fixed order makes simulations reproducible.
            path=LINK_PATH,
            secret=self._config.cluster_secret,
            client_ssl=self._client_ssl,
        )
        self._reject_clients(self._serve_peers({LINK_PATH: inquiries.accept}))
        peer_server = self._clients if self._config.has_one_port else self._peers
        await peer_server.listen(self._raft_socket, self._server_ssl)
        bootstrap_s = loop.time() + SURVEY_S

        def is_usable(lifecycle: Lifecycle) -> bool:
            is_early = lifecycle.state is State.BOOTSTRAPPING and loop.time() < bootstrap_s
            return gate.can_open(lifecycle) and not is_early

        return await gate.wait_until_usable(
            self._lifecycle,
            directory.inspect,
            inquiries,
            stop_event=self._stop_event,
            listen=self._listen_for_clients,
            survey_s=SURVEY_S,
            is_usable=is_usable,
        )

    def _reject_clients(
        self, peer_routes: Sequence[Route] = (), error: Callable[[], ApiError] | None = None
    ) -> None:
        routes = (*gate.waiting_routes(self._common_metrics), *peer_routes)
        error = error or partial(gate.waiting_error, self._lifecycle)
        self._clients.serve(Api(NAME, routes, Metrics(), tokens=self._tokens, fallback_error=error))

    def _serve_peers(self, handlers: dict[str, StreamHandler]) -> Sequence[Route]:
        """Serve handlers by path on the Raft port. Return the routes to add to the client port.

        A node with two ports accepts peers on both, because nodes with `--addr` know only its
        client address.
        """
        routes = [
            Route("GET", path, handler, "", None, streams=True)
            for path, handler in handlers.items()
        ]
        if not self._config.has_one_port:
            self._peers.serve(Api(NAME, routes, Metrics(), fallback_error=_wrong_port_error))
        return routes

    async def _listen_for_clients(self) -> None:
        self._config.access.log_mode()
        await self._clients.listen(self._http_socket, self._server_ssl)

    async def _stop_listening(self) -> None:
        if not self._clients.is_stopping:
            await asyncio.gather(self._clients.stop(1.0), self._peers.stop(1.0))

    async def _serve_node(
        self, node: LockNode, store: Store, metrics: Metrics, events: EventHub
    ) -> int | None:
        """Serve until the node stops. Return the exit status, or `None` to return to the gate."""
        config, links = self._config, node.links
        proxy, forwarder = (
            PeerProxy(node.monitor.peer_urls, self._client_ssl, "lock_manager"),
            Forwarder(self._client_ssl, "lock_manager"),
        )
        joins = JoinListener(config, node.admission.admit)
        peer_routes = self._serve_peers({LINK_PATH: links.accept, JOIN_PATH: joins.accept})
        self._clients.serve(self._build_api(node, metrics, events, proxy, forwarder, peer_routes))
        await self._lifecycle.wait_until_recorded()
        await self._listen_for_clients()
        process.tune_garbage_collector()
        self._log_addresses()
        exit_code = await self._wait_for_end(node)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                if exit_code is None:
                    self._reject_clients()
                # After a fault, skip the steps that need a working node and store.
                if not exit_code:
                    await node.stop()
                    self._lifecycle.announce()  # The peers record the final position.
                events.close()
                await proxy.close()
                await forwarder.close()
                # Close the peer links first, because the HTTP servers wait for their handlers.
                await joins.stop()
                await links.stop()
                if exit_code is not None:
                    await self._stop_listening()
                await self._lifecycle.close()
                if not exit_code:
                    await store.close()
        except TimeoutError:
            log.warning("timed out waiting for open requests during shutdown")
            return 1 if exit_code is None else exit_code
        return exit_code

    async def _wait_for_end(self, node: LockNode) -> int | None:
        with closing(HealthLog(node.monitor.not_ready_reason, node.monitor.warnings)):
            stop_task = asyncio.ensure_future(self._stop_event.wait())
            stalls_task = start_restarting("stall detection", node.monitor.watch_stalls)
            await asyncio.wait((stop_task, node.halted), return_when=asyncio.FIRST_COMPLETED)
            stalls_task.cancel()
            stop_task.cancel()
        if not node.halted.done():
            log.info("stopping", extra={"event": "stopping"})
            node.links.announce_stop()
            return 0
        exit_code, reason = node.halted.result()
        if exit_code is None:
            log.warning("closing the store: %s", reason)
        else:
            level = logging.CRITICAL if exit_code else logging.WARNING
            log.log(level, "halting: %s", reason, extra={"event": "halted"})
        return exit_code

    def _log_addresses(self) -> None:
        config = self._config
        url = f"{config.scheme}://{config.http_addr}"
        log.info(
            "lock-manager %s serving clients on %s",
            __version__,
            url,
            extra={"event": "listening"},
        )
        log.info("serving peers on %s (position %d)", config.raft_addr, config.position)
        hosts = self._raft_socket.getsockname()[0], self._http_socket.getsockname()[0]
        for warning in address_warnings(config, *hosts):
            log.warning("%s", warning)

    def _build_api(
        self,
        node: LockNode,
        metrics: Metrics,
        events: EventHub,
        proxy: PeerProxy,
        forwarder: Forwarder,
        peer_routes: Sequence[Route],
    ) -> Api:
        config, max_connections = self._config, self._clients.max_connections
        max_waiting = max_connections - max_connections // RESERVED_CONNECTIONS_DIVISOR
        nat = config.nat(config.public_http_addr)
        service_routes = (
            *routes(node.service, max_waiting, forwarder, nat),
            proxy.route(
                config.node_id, f"{config.scheme}://{config.public_http_addr}", node.monitor.status
            ),
        )
        if node.raft_observer is not None:
            service_routes += (
                raft_route(node.raft_observer, config.node_id, node.monitor.peer_urls, forwarder),
            )
        client_routes = health.with_common_routes(
            node.monitor,
            events,
            StaticFiles("lock_manager.dashboard"),
            service_routes,
            "Lock manager",
            __version__,
            status_types=(NodeStatus,),
            metrics_types=(NodeMetrics,),
            error_type=Error,
            current_warnings=node.monitor.warnings,
            cluster_id=lambda: self._lifecycle.record.cluster_id,
            common_metrics=self._common_metrics,
        )
        return Api(
            NAME,
            (*client_routes, *peer_routes),
            metrics,
            nat=nat,
            tokens=self._tokens,
            max_body_bytes=config.max_body_bytes,
        )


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
