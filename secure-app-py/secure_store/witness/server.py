"""Startup, request handling and shutdown of a witness.

Only nodes with a pinned certificate can send requests. Other clients can reach nothing but the
health checks, and the primary through the optional relay.

If the witness cannot write, for example because its disk is full, its `/readyz` has a warning and
both nodes report that they cannot fail over. That takes up to 5 s, or 35 s if the disk hangs. The
witness recovers without a restart.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from copy import copy
from functools import partial

import msgspec

from secure_store import __version__
from secure_store.clock import monotonic_ms
from secure_store.config import WitnessConfig, parse_witness
from secure_store.core.replication import witness
from secure_store.core.replication.safety import check_witness_record
from secure_store.core.replication.witness import (
    UNWRITABLE,
    Outcome,
    Verdict,
    WitnessRecord,
    WitnessRequest,
)
from secure_store.node.signals import install_sighup_handler
from secure_store.storage.data_dir import Identity, open_data_dir
from secure_store.transport.listener import serve_links_only
from secure_store.transport.tls import Tls, ensure_certificate, reload_certificates
from secure_store.transport.witness_link import (
    WITNESS_PATH,
    WITNESS_SERVICE,
    WitnessConnection,
    WitnessMessage,
    create_links,
)
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.http.health import encode_readiness
from secure_store.vendor.nodekit.http.request import Request
from secure_store.vendor.nodekit.http.server import HttpServer
from secure_store.vendor.nodekit.invariants import InvariantViolation
from secure_store.vendor.nodekit.lifecycle.disk.file_watch import WATCH_INTERVAL_S
from secure_store.vendor.nodekit.lifecycle.facts import Condition, Inspection, State
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from secure_store.vendor.nodekit.observability import logs
from secure_store.vendor.nodekit.observability.health_log import HealthLog
from secure_store.vendor.nodekit.system import process, remedies
from secure_store.vendor.nodekit.system.data_dir import MOVED_MESSAGE
from secure_store.vendor.nodekit.system.tasks import start_restarting
from secure_store.witness.directory import (
    OpenWitnessFacts,
    create_lifecycle,
    describe_record,
    has_forgotten_promises,
)
from secure_store.witness.record_file import (
    has_record,
    load_record,
    probe_disk,
    replace_record,
    save_record,
)
from secure_store.witness.relay import Relay

log = logging.getLogger(__name__)

# The HTTP server and unfinished handshakes get a quarter of the descriptors each. The relay gets
# the other half, and needs two for each connection.
CONNECTIONS_DIVISOR = 4

DRAIN_TIMEOUT_S = 0.5
PROBE_INTERVAL_S = 5.0
PROBE_TIMEOUT_S = 30.0


class WitnessServer:
    """The handler of the nodes' requests. `on_fatal` is called if a safety rule is broken."""

    def __init__(
        self,
        lifecycle: Lifecycle,
        tls: Tls,
        relay: Relay,
        on_fatal: Callable[[], None],
        has_moved: Callable[[], bool],
    ) -> None:
        self._data_dir = data_dir = lifecycle.directory
        self._lifecycle = lifecycle
        self._has_moved = has_moved
        self._relay = relay
        self._tls = tls
        self._on_fatal = on_fatal
        self._state = witness.start(load_record(data_dir), monotonic_ms())
        self._disk_failure = ""  # Why a write has failed, or "" once the record is stored again.
        self.has_failed = False
        self.links = create_links(tls, lifecycle, self._on_requests)
        lifecycle.load(describe_record(self._state.record))
        self._announce(self._state.record)

    def readyz(self, request: Request) -> None:
        """Respond to the readiness check."""
        request.respond(encode_readiness(self.not_ready_reason(), self.warnings()))

    def not_ready_reason(self) -> str | None:
        """Return why the directory is refused, or None. An empty witness is ready."""
        return self._lifecycle.not_ready_reason if self._lifecycle.state is State.REFUSED else None

    def warnings(self) -> list[str]:
        """Return the problems that `GET /readyz` reports. None of them affects the relay."""
        warnings = [*self._tls.warnings(), *self.links.peer_warnings()]
        if self._disk_failure:
            warnings.append(
                f"{UNWRITABLE} ({self._disk_failure}), so writes stop if either node fails. "
                "Free space in its --data_dir, or repair the disk."
            )
        return warnings

    async def monitor_disk(self) -> None:
        """Probe the disk periodically, because the record rarely changes before a node fails."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(PROBE_INTERVAL_S)
            timer = loop.call_later(PROBE_TIMEOUT_S, self._on_disk_error, TimeoutError("Timed out"))
            try:
                await asyncio.to_thread(probe_disk, self._data_dir, self._state.record)
            except OSError as e:
                self._on_disk_error(e)
            else:
                if self._disk_failure:
                    self._save(self._state.record)
            finally:
                timer.cancel()

    async def watch_files(self) -> None:
        """Store a deleted record again, and stop if the directory is moved or unmounted."""
        while not self._has_moved():
            if self._data_dir.is_dir() and not has_record(self._data_dir):
                self._save(self._state.record)
            await asyncio.sleep(WATCH_INTERVAL_S)
        self._halt(MOVED_MESSAGE.format(self._data_dir))

    def _halt(self, reason: str) -> None:
        log.critical("halted: %s", reason, extra={"event": "halted"})
        self.has_failed = True
        self._on_fatal()

    def _repair(self) -> None:
        """Make an outdated directory the current one, or raise `OSError`."""
        if has_forgotten_promises(self._lifecycle, self._state.record):
            self._state = witness.start(replace_record(self._data_dir), monotonic_ms())
        self._lifecycle.renew(describe_record(self._state.record))
        self._announce(self._state.record)

    def _on_disk_error(self, error: OSError) -> None:
        self._disk_failure = error.strerror or str(error)

    def _on_requests(self, link: WitnessConnection, messages: Sequence[WitnessMessage]) -> None:
        for request in messages:
            if self.has_failed or isinstance(request, Verdict):
                link.stream.abort()
                return
            try:
                link.send(self._respond(request))
            except InvariantViolation as e:
                self._halt(str(e))

    def _respond(self, request: WitnessRequest) -> Verdict:
        """Apply a request, or reject it if the record that results cannot be stored."""
        if self._lifecycle.state is State.REFUSED:
            reason = "The witness's data directory is refused"
            return Verdict(request.sent_ms, Outcome.REJECTED, self._state.record, reason)
        if self._lifecycle.condition is Condition.OUTDATED:
            try:
                self._repair()
            except OSError as e:
                self._on_disk_error(e)
                return Verdict(request.sent_ms, Outcome.REJECTED, self._state.record, UNWRITABLE)
        previous, state = self._state.record, copy(self._state)
        verdict = witness.respond(state, request, monotonic_ms())
        if verdict.record != previous:
            check_witness_record(previous, verdict.record)
            if not self._save(verdict.record):
                # A file may hold the new record until the next save, and a restart would load it.
                # That is safe, because a delayed duplicate of the request has the same effect.
                return Verdict(request.sent_ms, Outcome.REJECTED, previous, UNWRITABLE)
            self._announce(verdict.record)
        self._state = state
        if self._disk_failure:
            return msgspec.structs.replace(verdict, reason=UNWRITABLE)
        return verdict

    def _save(self, record: WitnessRecord) -> bool:
        """Store the record, and return whether that succeeded.

        This blocks the event loop on purpose: no verdict may be sent until the record is durable.
        A retry is safe even after a failed sync, because each attempt writes new files.
        """
        if self._has_moved():
            return False
        try:
            save_record(self._data_dir, record)
        except OSError as e:
            self._on_disk_error(e)
            return False
        self._disk_failure = ""
        return True

    def _announce(self, record: WitnessRecord) -> None:
        log.info("%s", _describe(record))
        self._lifecycle.update(describe_record(record))
        self._relay.set_primary(record.primary_id)


def _not_a_node_error() -> ApiError:
    """Return the error for a client's request. A 404 would mean that the key does not exist."""
    detail = "Send requests to one of the two nodes, or to the witness's --relay_addr"
    return ApiError(421, "This is a witness", detail=detail)


def _describe(record: WitnessRecord) -> str:
    if not record.cluster_id:
        return f"witness {record.witness_id}: waiting for a primary to connect"
    failover = (
        f"{record.replica_id} may take over" if record.replica_id else "no replica is in step"
    )
    return f"epoch {record.epoch}: the primary is {record.primary_id}, and {failover}"


def main(argv: Sequence[str]) -> int:
    """Run a witness. Return 0 after a clean stop, 1 after a fault, or 2 if it cannot start."""

    def configure_and_run() -> int:
        config = parse_witness(argv)
        logs.configure("witness", config.log_format, config.log_level, service="secure-store")
        with ExitStack() as stack:
            listening_socket = stack.enter_context(process.bind(config.addr, "--addr"))
            relay_socket = None
            if config.relay_addr is not None:
                relay_socket = stack.enter_context(process.bind(config.relay_addr, "--relay_addr"))
            with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
                return runner.run(serve(config, listening_socket, relay_socket, stack))

    return process.run_main(configure_and_run)


async def serve(
    config: WitnessConfig,
    listening_socket: socket.socket,
    relay_socket: socket.socket | None,
    locks: ExitStack,
) -> int:
    """Start, serve until a signal or a fault, and return the exit code.

    `locks` receives the lock of the data directory.
    """
    ensure_certificate(config)
    tls, lifecycle = Tls(config), create_lifecycle(config)
    if not has_record(config.data_dir):  # Enforce --require_prepared_dir before creating a file.
        create_lifecycle(config).load(Inspection(Condition.EMPTY))
    with remedies.offering(lifecycle.fresh_start):
        data_dir = open_data_dir(config.data_dir, Identity("secure_store_witness", "witness"))
    locks.callback(data_dir.close)
    stop = process.create_stop_event()
    max_connections = process.raise_descriptor_limit() // CONNECTIONS_DIVISOR
    relay = Relay(dict(config.nodes), max_connections)
    server = WitnessServer(lifecycle, tls, relay, stop.set, data_dir.has_moved)
    lifecycle.open(OpenWitnessFacts(lifecycle, data_dir.has_moved))
    await lifecycle.wait_until_recorded()
    http_server = HttpServer(WITNESS_SERVICE, max_connections)
    tasks = (
        start_restarting("certificates", partial(reload_certificates, tls)),
        start_restarting("disk", server.monitor_disk),
        start_restarting("files", server.watch_files),
    )
    install_sighup_handler(stop, lambda: log.info("SIGHUP: checking the certificates"))
    try:
        await serve_links_only(
            http_server,
            listening_socket,
            tls,
            path=WITNESS_PATH,
            accept=server.links.accept,
            readyz=server.readyz,
            fallback_error=_not_a_node_error,
        )
        log.info(
            "secure-store %s witness listening on https://%s",
            __version__,
            config.addr,
            extra={"event": "listening"},
        )
        if relay_socket is not None:
            await relay.start(relay_socket)
            log.info("relaying https://%s to the primary", config.relay_addr)
        with closing(HealthLog(server.not_ready_reason, server.warnings)):
            await stop.wait()
        if not server.has_failed:
            server.links.announce_stop()
        await relay.stop()
        await server.links.stop()
        await http_server.stop(DRAIN_TIMEOUT_S)
        await lifecycle.close()
    finally:
        for task in tasks:
            task.cancel()
    log.info("stopped", extra={"event": "stopped"})
    return 1 if server.has_failed else 0
