"""The life cycle of a node process: bind, start, serve, and shut down.

SIGTERM or Ctrl-C stops the node within five seconds, with exit code 0. An error during startup
prints one line to stderr and results in exit code 2.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cache, partial
from typing import Any, cast, get_args

from message_queue import __version__
from message_queue.api.access import Access, ScopedEventHub
from message_queue.api.routes import NAME, build_api
from message_queue.api.stream import Streams
from message_queue.config import Config, parse
from message_queue.metrics import Metrics
from message_queue.node.declarations import Declarations, DeclaringService
from message_queue.node.lifecycle.directory import NodeDirectory
from message_queue.node.lifecycle.repair import RepairSupervisor
from message_queue.node.lifecycle.startup import Startup
from message_queue.node.node import AnyMessage, QueueNode
from message_queue.node.partition.memory_budget import retain_freed_memory
from message_queue.node.ring import bootstrap
from message_queue.sqs.dispatch import Dispatcher
from message_queue.sqs.http_api import SqsApi, StartingApi
from message_queue.storage.data_dir import open_data_dir
from message_queue.storage.disk_space import free_space_for_startup
from message_queue.storage.integrity.metadata_repair import repair_metadata
from message_queue.transport.peers import LINK_PATH, Hello, PeerTransport
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.config.tls import TlsContexts
from message_queue.vendor.nodekit.http.auth import Right, Tokens
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.health import not_ready
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.http.server import HttpServer
from message_queue.vendor.nodekit.lifecycle import gate
from message_queue.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from message_queue.vendor.nodekit.observability import logs
from message_queue.vendor.nodekit.observability.common_metrics import CommonMetrics
from message_queue.vendor.nodekit.observability.health_log import HealthLog
from message_queue.vendor.nodekit.peers.proxy import PeerProxy
from message_queue.vendor.nodekit.system import process, systemd

log = logging.getLogger(__name__)

SHUTDOWN_TIMEOUT_S = 4.5
DRAIN_TIMEOUT_S = 1.0
STARTUP_DRAIN_TIMEOUT_S = 0.1
SLOW_START_S = 0.2
"""If recovery takes longer than this, the node starts responding with 503 and the reason."""


def main(argv: Sequence[str]) -> int:
    """Run a node and return its exit code.

    The code is 0 after a requested stop, 1 if a fault halted the node, and 2 if the node could not
    start.
    """

    def configure_and_run() -> int:
        config = parse(argv)
        logs.configure(config.node_id, config.log_format, config.log_level, service="message-queue")
        return run(config)

    return process.run_main(configure_and_run)


def run(config: Config) -> int:
    """Bind the socket, load certificates and tokens, and run the node until it stops."""
    process.accept_reload_signal(config)
    declarations = Declarations.load(config.queues_file) if config.queues_file else Declarations()
    # Bind before touching the data directory, so that a port conflict leaves no files behind.
    with (
        process.bind(config.addr, "--addr") as listener,
        asyncio.Runner(loop_factory=process.loop_factory()) as runner,
    ):
        tls = TlsContexts(config.tls) if config.tls else None
        tokens = (
            Tokens.load(config.tokens_file, NAME, supports_names=True, rights=get_args(Right))
            if config.tokens_file
            else None
        )
        return runner.run(start_node(config, listener, tls, tokens, declarations))


async def start_node(
    config: Config,
    listener: socket.socket,
    tls: TlsContexts | None,
    tokens: Tokens | None,
    declarations: Declarations,
) -> int:
    """Join the ring if necessary, recover the stored data, and serve. Return the exit code."""
    http_server = HttpServer(NAME, process.raise_descriptor_limit())
    client_ssl = tls.client if tls else None

    # Until the first call, a signal ends the process immediately, even while it reads a long log.
    get_stop_event = cache(process.create_stop_event)
    directory = NodeDirectory(config)
    lifecycle, startup = directory.lifecycle, Startup(config, directory, client_ssl)
    activity = "reading its log"

    def starting_error() -> ApiError:
        is_at_gate = lifecycle.not_ready_reason != "starting" and not gate.can_open(lifecycle)
        return gate.waiting_error(lifecycle) if is_at_gate else not_ready(activity)

    async def listen(delay_s: float = 0) -> None:
        await asyncio.sleep(delay_s)
        await http_server.listen(listener, tls.server if tls else None)

    routes = (
        *gate.waiting_routes(_create_common_metrics(config, tls, lifecycle)),
        Route("GET", LINK_PATH, startup.inquiries.accept, "", None, streams=True),
    )
    http_server.serve(
        StartingApi(NAME, routes, http_server, tokens=tokens, fallback_error=starting_error)
    )
    with ExitStack() as stack:
        stack.callback(asyncio.create_task(listen(SLOW_START_S)).cancel)
        try:
            assignment = None
            if await startup.wait_until_usable(get_stop_event, listen):
                free_space_for_startup(config.data_dir / "log")
                repair_metadata(config.data_dir)
                if (assignment := bootstrap.initial_assignment(config)) is None:
                    log.info("requesting admission to the ring")
                    activity = "waiting to be admitted to the ring"
                    await listen()
                    systemd.report_started(f"not ready: {activity}")
                    assignment = await bootstrap.wait_for_admission(
                        config, client_ssl, get_stop_event()
                    )
            if assignment is None:
                await http_server.stop(STARTUP_DRAIN_TIMEOUT_S)
                return 0
            # A node that has joined before takes its position from the stored ring.
            config = replace(config, position=assignment.position)
            data_dir = open_data_dir(config.data_dir, bootstrap.identity(config, assignment))
            stack.callback(data_dir.close)
            bootstrap.save_ring(config.data_dir, assignment.ring)
            recovered = await asyncio.to_thread(startup.take_log)
            events = ScopedEventHub(Access(tokens))
            node = await QueueNode.open(
                config, assignment, Metrics(), events, data_dir, lifecycle, recovered
            )
            repair = RepairSupervisor(node, directory, data_dir)
            await repair.start()
        except OSError as error:
            await http_server.stop(STARTUP_DRAIN_TIMEOUT_S)
            raise _storage_error(config, error) from error
        return await serve(
            node,
            assignment.cluster,
            http_server,
            listener,
            tls,
            tokens,
            declarations,
            repair,
            get_stop_event(),
        )


def _create_common_metrics(
    config: Config, tls: TlsContexts | None, lifecycle: Lifecycle
) -> CommonMetrics:
    return CommonMetrics(
        NAME,
        config.node_id,
        __version__,
        [config.data_dir],
        tls.certificate_expiry if tls else dict,
        directory_state=lambda: lifecycle.state,
    )


def _storage_error(config: Config, error: OSError) -> ConfigError:
    return ConfigError(f"{error.filename or config.data_dir}: {error.strerror or error}")


async def serve(
    node: QueueNode,
    cluster: str,
    http_server: HttpServer,
    listener: socket.socket,
    tls: TlsContexts | None,
    tokens: Tokens | None,
    declarations: Declarations,
    repair: RepairSupervisor,
    stop_event: asyncio.Event,
) -> int:
    """Connect to peers and serve clients until the node stops or halts. Return the exit code."""
    config, client_ssl = node.config, tls.client if tls else None
    links: PeerTransport[AnyMessage] = PeerTransport(
        Hello(
            position=config.position,
            node_id=config.node_id,
            addr=str(config.public_addr),
            cluster=cluster,
            incarnation=node.incarnation,
        ),
        node.membership.urls(),
        message_type=AnyMessage,
        on_batch=node.on_batch,
        on_up=node.on_up,
        on_down=node.on_down,
        secret=config.cluster_secret,
        client_ssl=client_ssl,
        on_left=node.membership.on_rejected_as_departed,
        has_left=node.membership.has_left,
        may_be_new=node.membership.may_be_new,
        on_incoming=node.membership.on_inbound_connection,
        scheduler=node.scheduler,
        slow_motion=config.classroom,
        tokens=tokens,
        lifecycle=node.lifecycle,
    )
    node.attach(links)
    service = DeclaringService(node, declarations)
    streams = Streams(
        service, node.metrics, config.max_body_bytes, node.scheduler, str(config.public_addr)
    )
    peer_routes = (
        Route("GET", LINK_PATH, links.accept, "Open a peer connection", None, streams=True),
        bootstrap.route(config.cluster_secret, node.membership.admit),
    )

    def peer_urls() -> dict[str, str]:
        members = cast("list[dict[str, Any]]", service.ring("")["nodes"])
        return {
            member["id"] or member["addr"]: f"{config.scheme}://{member['addr']}"
            for member in members
            if member["position"] != config.position
        }

    def current_warnings() -> list[str]:
        memory_warnings = node.memory.warnings(leader.machine for leader in node.leaders.values())
        return [
            *repair.warnings(),
            *node.disk.warnings(),
            *memory_warnings,
            *node.links.peer_warnings(),
        ]

    peer_proxy = PeerProxy(peer_urls, client_ssl)
    http_server.serve(
        build_api(
            service,
            config,
            node.metrics,
            node.events,
            streams,
            tokens,
            peer_routes,
            peer_proxy,
            partial(SqsApi, Dispatcher(service, config.scheme, tokens)),
            current_warnings,
            _create_common_metrics(config, tls, node.lifecycle),
        )
    )
    await http_server.listen(listener, tls.server if tls else None)
    stop = asyncio.ensure_future(stop_event.wait())
    process.tune_garbage_collector()
    retain_freed_memory()
    node.start()
    links.start()
    node.spawn(node.membership.discover_peers(client_ssl))
    node.spawn(service.apply_declarations())
    log.info("listening on %s://%s", config.scheme, config.addr, extra={"event": "listening"})
    for warning in config.token_warnings(config.addr):
        log.warning("%s", warning)
    if config.public_addr.is_wildcard and (config.join or len(config.peers) > 1):
        log.warning("other nodes cannot connect to %s; set --advertise_addr", config.addr)
    health_log = HealthLog(service.not_ready_reason, current_warnings)
    await asyncio.wait((stop, node.halted), return_when=asyncio.FIRST_COMPLETED)
    health_log.stop()
    log.info("stopping", extra={"event": "stopping"})
    http_server.close()
    await streams.stop()
    try:
        async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
            await node.stop()
            await node.lifecycle.stop()
            node.events.close()
            await peer_proxy.close()
            # Close the peer connections first, because the HTTP server waits for their handlers.
            await links.stop()
            await http_server.stop(DRAIN_TIMEOUT_S)
    except TimeoutError:
        log.warning("shutdown timed out with requests still open")
    stop.cancel()
    log.info("stopped", extra={"event": "stopped"})
    return 1 if node.halted.done() else 0
