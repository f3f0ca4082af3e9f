"""The life cycle of a node process: bind, start, serve, and shut down.

SIGTERM or Ctrl-C stops the node within five seconds, with exit code 0. An error during startup
prints one line to stderr and results in exit code 2.

The rest of the package covers these topics:

* Message IDs and peer messages: `core/ids.py`, `core/messages.py`, `transport/peers.py`
* Leader leases, handovers and cluster time: `core/replication/heartbeats.py`,
  `core/replication/replica.py`, `core/replication/clock.py`
* Bootstrap and catching up: `core/replication/election.py`, `core/replication/catch_up.py`
* Ring changes: `core/placement/membership.py`, `core/replication/membership.py`,
  `node/ring/membership.py`
* Lost, damaged and rolled-back disks: `node/lifecycle/`, `core/placement/proof.py`,
  `storage/integrity/anchors.py`
* Slow and full disks: `core/replication/disks.py`, `core/replication/latency.py`,
  `storage/disk_space.py`
* The log, recovery, compaction and old formats: `storage/`
* Memory, and the cost of a failover: `core/delivery/index.py`,
  `node/partition/memory_budget.py`, `node/partition/takeover.py`
* Consumer leases and lost deliveries: `core/delivery/leasing.py`,
  `node/partition/lease_sharing.py`, `core/delivery/revocations.py`
* Delays and expiry: `core/delivery/lifetimes.py`, `core/delivery/retention.py`
* Deduplication and dead letters: `core/delivery/dedupe.py`, `node/partition/dead_letters.py`
* Topics: `core/delivery/topics.py`, `node/topics/publishing.py`, `node/partition/purging.py`,
  `node/partition/queue_keeper.py`
* Backups and declared queues: `api/backup.py`, `sqs/declarations.py`
* Routing, deadlines and listings: `node/routing/routing.py`, `node/routing/forwarding.py`,
  `node/routing/listing.py`
* HTTP, streams and access: `api/handlers.py`, `api/stream.py`, `api/access.py`
* SQS and SNS: `sqs/`, `sqs/protections.py`
* Batching and read-ahead: `node/partition/batching.py`, `node/pacing/`, `client/flushing.py`,
  `node/partition/body_reader.py`
* Safety checks in production: `node/halting.py`
* The Python client: `client/connection.py`, `client/delivery.py`, `client/leases.py`,
  `client/_producing.py`
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import cache, partial
from typing import get_args

from message_queue import __version__
from message_queue.api.access import Access, ScopedEventHub
from message_queue.api.routes import NAME, build_api
from message_queue.api.stream import Streams
from message_queue.config import Config, parse
from message_queue.metrics import Metrics
from message_queue.node.lifecycle.startup import ClosedDirectory
from message_queue.node.node import AnyMessage, QueueNode
from message_queue.node.partition.memory_budget import retain_freed_memory
from message_queue.node.ring import bootstrap
from message_queue.sqs.declarations import Declarations, DeclaringService
from message_queue.sqs.dispatch import Dispatcher
from message_queue.sqs.http_api import SqsApi, StartingApi
from message_queue.storage.data_dir import open_data_dir
from message_queue.storage.disk_space import free_space_for_startup
from message_queue.storage.integrity.metadata_repair import repair_metadata
from message_queue.transport.peers import LINK_PATH, Hello, PeerTransport
from message_queue.vendor.nodekit.config.settings import ConfigError
from message_queue.vendor.nodekit.config.tls import TlsContexts
from message_queue.vendor.nodekit.http.application import Api
from message_queue.vendor.nodekit.http.auth import Right, Tokens
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.health import not_ready
from message_queue.vendor.nodekit.http.origins import Origins
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.http.server import HttpServer
from message_queue.vendor.nodekit.lifecycle import gate
from message_queue.vendor.nodekit.lifecycle.facts import Reason
from message_queue.vendor.nodekit.observability import logs
from message_queue.vendor.nodekit.observability.common_metrics import CommonMetrics
from message_queue.vendor.nodekit.observability.health_log import HealthLog
from message_queue.vendor.nodekit.peers.proxy import PeerProxy
from message_queue.vendor.nodekit.system import process, remedies, systemd
from message_queue.vendor.nodekit.system.tasks import run_restarting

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
    """Start a node, serve until it stops or halts, and return the exit code."""
    origins = Origins(config.scheme, config.access)
    http_server = HttpServer(NAME, process.raise_descriptor_limit(), origins)
    client_ssl = tls.client if tls else None
    # Until the first call, a signal ends the process immediately, even while it reads a long log.
    get_stop_event = cache(process.create_stop_event)
    directory = ClosedDirectory(config, client_ssl)
    lifecycle, activity = directory.lifecycle, "reading its log"
    common_metrics = CommonMetrics(
        NAME,
        config.node_id,
        __version__,
        [config.data_dir],
        tls.certificate_expiry if tls else dict,
        directory_state=lambda: lifecycle.state,
    )

    def starting_error() -> ApiError:
        is_at_gate = lifecycle.reason is not Reason.STARTING and not gate.can_open(lifecycle)
        return gate.waiting_error(lifecycle) if is_at_gate else not_ready(activity)

    async def listen(delay_s: float = 0) -> None:
        await asyncio.sleep(delay_s)
        config.access.log_mode()
        await http_server.listen(listener, tls.server if tls else None)

    # 1. Respond with 503 and the reason, as soon as the start turns out to be slow.
    routes = (
        *gate.waiting_routes(common_metrics),
        Route("GET", LINK_PATH, directory.inquiries.accept, "", None, streams=True),
    )
    http_server.serve(
        StartingApi(NAME, routes, http_server, tokens=tokens, fallback_error=starting_error)
    )
    with remedies.offering(lifecycle.fresh_start), ExitStack() as stack:
        stack.callback(asyncio.create_task(listen(SLOW_START_S)).cancel)
        try:
            # 2. Inspect the directory without changing it, until the lifecycle permits its use.
            assignment = None
            if await directory.wait_until_usable(get_stop_event, listen):
                free_space_for_startup(config.data_dir / "log")
                repair_metadata(config.data_dir)

                # 3. Take a position from the stored ring, from --peers, or from a member.
                config = directory.choose_config()
                if (assignment := bootstrap.initial_assignment(config)) is None:
                    log.info("requesting admission to the ring")
                    activity = "waiting to be admitted to the ring"
                    await listen()
                    systemd.report_started(f"not ready: {activity}")
                    assignment = await bootstrap.wait_for_admission(
                        config, client_ssl, get_stop_event()
                    )
            if assignment is None:  # A signal has ended one of the two waits.
                await http_server.stop(STARTUP_DRAIN_TIMEOUT_S)
                return 0
            if flags := bootstrap.corrected_flags(config, assignment.ring, assignment.position):
                log.warning(
                    "this node's flags differ from the stored ring, so they would prevent a repair "
                    "after the loss of its disk. Start it with %s",
                    flags,
                )
            config = replace(config, position=assignment.position)

            # 4. Lock the directory, open the log, and build the node.
            data_dir = open_data_dir(config.data_dir, bootstrap.identity(config, assignment))
            stack.callback(data_dir.close)
            bootstrap.save_ring(config.data_dir, assignment.ring)
            recovered = await asyncio.to_thread(directory.take_log)
            events = ScopedEventHub(Access(tokens))
            node = QueueNode(
                config, assignment, Metrics.zero(), events, data_dir, lifecycle, recovered
            )
            await node.open()
            node.attach(_create_links(node, client_ssl, tokens))

            # 5. Switch the lifecycle from the closed directory to the open one.
            await node.directory.start()
        except OSError as error:
            await http_server.stop(STARTUP_DRAIN_TIMEOUT_S)
            raise ConfigError(
                f"{error.filename or config.data_dir}: {error.strerror or error}"
            ) from error

        # 6. Accept clients and peers, start the timers, and connect to the peers.
        stop = asyncio.ensure_future(get_stop_event().wait())
        service = DeclaringService(node, declarations)
        streams = Streams(
            service, node.metrics, config.max_body_bytes, node.scheduler, str(config.public_addr)
        )
        peer_proxy = PeerProxy(partial(_list_peer_urls, node), client_ssl, "message_queue")
        http_server.serve(_create_api(node, service, streams, peer_proxy, tokens, common_metrics))
        await listen()
        process.tune_garbage_collector()
        retain_freed_memory()
        node.start()
        node.links.start()
        node.spawn(run_restarting("discovery", partial(node.membership.discover_peers, client_ssl)))
        node.spawn(run_restarting("--queues_file", service.apply_declarations))
        _log_start(config)

        # 7. Serve until a signal arrives or a fault halts the node.
        with closing(HealthLog(service.not_ready_reason, node.warnings)):
            await asyncio.wait((stop, node.halted), return_when=asyncio.FIRST_COMPLETED)
        stop.cancel()
        await _shut_down(node, http_server, streams, peer_proxy)
        return 1 if node.halted.done() else 0


def _create_links(
    node: QueueNode, client_ssl: ssl.SSLContext | None, tokens: Tokens | None
) -> PeerTransport[AnyMessage]:
    config = node.config
    return PeerTransport(
        Hello(
            position=config.position,
            node_id=config.node_id,
            addr=str(config.public_addr),
            cluster=node.membership.assignment.cluster,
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
        on_responses_lost=node.on_responses_lost,
        scheduler=node.scheduler,
        slow_motion=config.classroom,
        tokens=tokens,
        lifecycle=node.lifecycle,
    )


def _create_api(
    node: QueueNode,
    service: DeclaringService,
    streams: Streams,
    peer_proxy: PeerProxy,
    tokens: Tokens | None,
    common_metrics: CommonMetrics,
) -> Api:
    peer_routes = (
        Route("GET", LINK_PATH, node.links.accept, "Open a peer connection", None, streams=True),
        bootstrap.route(node.config.cluster_secret, node.membership.admit),
    )
    return build_api(
        service,
        node.config,
        node.metrics,
        node.events,
        streams,
        tokens,
        peer_routes,
        peer_proxy,
        partial(SqsApi, Dispatcher(service, node.config.scheme, tokens)),
        node.warnings,
        common_metrics,
        lambda: node.lifecycle.record.cluster_id,
    )


def _list_peer_urls(node: QueueNode) -> dict[str, str]:
    return {
        str(member["id"] or member["addr"]): f"{node.config.scheme}://{member['addr']}"
        for member in node.membership.describe_nodes({})
        if member["position"] != node.position
    }


def _log_start(config: Config) -> None:
    log.info(
        "message-queue %s listening on %s://%s",
        __version__,
        config.scheme,
        config.addr,
        extra={"event": "listening"},
    )
    if config.public_addr.is_wildcard and (config.join or len(config.peers) > 1):
        log.warning("other nodes cannot connect to %s; set --advertise_addr", config.addr)


async def _shut_down(
    node: QueueNode, http_server: HttpServer, streams: Streams, peer_proxy: PeerProxy
) -> None:
    log.info("stopping", extra={"event": "stopping"})
    if not node.halted.done():
        node.links.announce_stop()
    http_server.close()
    await streams.stop()
    try:
        async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
            await node.stop()
            node.events.close()
            await peer_proxy.close()
            # Close the links first. A closed lifecycle would report the holdings of the start, and
            # the HTTP server waits for the links' handlers.
            await node.links.stop()
            await node.lifecycle.close()
            await http_server.stop(DRAIN_TIMEOUT_S)
    except TimeoutError:
        log.warning("shutdown timed out with requests still open")
    log.info("stopped", extra={"event": "stopped"})
