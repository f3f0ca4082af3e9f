"""Startup and shutdown of a node.

The node serves until it receives SIGTERM or Ctrl-C, and then stops within five seconds. To repair a
damaged database or to save a deleted one, it stops and starts again within the same process.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

from secure_store.api.credentials.demo_tokens import demo_tokens_route
from secure_store.api.pipeline import access
from secure_store.api.pipeline.app import SecureApi
from secure_store.api.reference.openapi import Route
from secure_store.api.service import Availability
from secure_store.background import start_critical, start_restarting
from secure_store.config import Config, ConfigError, command_line, parse
from secure_store.core.data.changes import Genesis, encode_changes
from secure_store.core.data.cluster_clock import ConservativeClock
from secure_store.core.data.kv import CorruptDataError
from secure_store.core.replication import machine
from secure_store.core.replication.effects import Effects, Standing
from secure_store.core.replication.pair import PairState
from secure_store.core.replication.records import Record
from secure_store.metrics import Metrics
from secure_store.node import status
from secure_store.node.audit_checkpoints import derive_log_id
from secure_store.node.engine import monotonic_ms, wall_ms
from secure_store.node.lifecycle import lost_files
from secure_store.node.lifecycle.directory import Directory
from secure_store.node.lifecycle.startup import Startup, check_files
from secure_store.node.node import StoreNode
from secure_store.node.outcome import Outcome
from secure_store.node.signals import install_sighup_handler
from secure_store.storage.access_digests import AccessDigests
from secure_store.storage.audit.audit_log import AuditLog
from secure_store.storage.backup import restored_from
from secure_store.storage.data_dir import Identity, is_copy, mark_original, open_data_dir
from secure_store.storage.database.database import Database
from secure_store.storage.database.disk_reserve import explaining_full_disk
from secure_store.storage.integrity import commit_marker
from secure_store.storage.integrity.rollback import detect_rollback
from secure_store.storage.integrity.scan import scan_database
from secure_store.storage.keyring import (
    Keyring,
    make_master_key,
    open_keyring,
    read_master_key,
)
from secure_store.storage.static_access import DEMO_TOKENS, AccessFiles
from secure_store.storage.writer.writer import Writer
from secure_store.transport.inquiries import create_inquiries, inquire_periodically
from secure_store.transport.link import PEER_PATH, ReplicationLinks
from secure_store.transport.listener import MAX_PENDING_HANDSHAKES, Listener
from secure_store.transport.tls import (
    LinkTlsSettings,
    Tls,
    certificate_problems,
    ensure_certificate,
    reload_certificates,
)
from secure_store.vault import routes as vault
from secure_store.vendor.nodekit.config.addresses import parse_address
from secure_store.vendor.nodekit.config.reloading import POLL_INTERVAL_S
from secure_store.vendor.nodekit.http.server import HttpServer
from secure_store.vendor.nodekit.observability import logs
from secure_store.vendor.nodekit.observability.health_log import HealthLog
from secure_store.vendor.nodekit.peers.clock_file import load_clock_record, run_clock
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock
from secure_store.vendor.nodekit.system import process
from secure_store.vendor.nodekit.system.files import is_private, suggest_chmod

log = logging.getLogger(__name__)

SHUTDOWN_TIMEOUT_S = 4.5
DRAIN_TIMEOUT_S = 2.0


def main(argv: Sequence[str]) -> int:
    """Run a node. Return 0 after a clean stop, 1 after a fault, or 2 if it cannot start."""

    def configure_and_run() -> int:
        config = parse(argv)
        logs.configure(config.node_id, config.log_format, config.log_level, service="secure-store")
        with explaining_full_disk(config.data_dir):
            return run(config)

    return process.run_main(configure_and_run)


def run(config: Config) -> int:
    """Bind the socket, open the data directory and serve. Return the exit code."""
    # The writer threads reacquire the GIL after every statement. At the default switch interval of
    # 5 ms, a busy event loop would delay each statement by that much.
    sys.setswitchinterval(0.0005)
    # Check the socket and the configured files before touching the data directory, so that a failed
    # start leaves nothing behind.
    listening_socket = process.bind(config.addr, "--addr")
    with listening_socket:
        access_files = AccessFiles(config)
        if config.master_key_file is not None:
            read_master_key(config.master_key_file)
        if config.cert.exists() and config.key.exists():
            Tls(config)  # Raises ConfigError if the files are unusable.
            load_witness_tls(config)
        with reporting_file_errors(config):
            check_files(config)
        data_dir = open_data_dir(config.data_dir, Identity("secure_store", config.node_id))
        try:
            generated_cert = ensure_certificate(config)
            keyring = load_keyring(config)
            with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
                return runner.run(
                    serve(
                        config,
                        listening_socket,
                        keyring,
                        access_files,
                        generated_cert=generated_cert,
                    )
                )
        finally:
            data_dir.close()


def load_witness_tls(config: Config) -> Tls | None:
    """Return the TLS contexts for the link to the witness, or None without a witness.

    The witness has its own pins. If it were pinned as a peer, it could receive all secrets.
    """
    if config.witness is None:
        return None
    hosts = (parse_address(config.witness).host,)
    return Tls(
        LinkTlsSettings(
            config.cert, config.key, config.witness_certs, config.tls_ca, hosts, config.tls_min
        )
    )


def load_keyring(config: Config) -> Keyring:
    """Open the node's keyring, and generate a master key at the first start.

    Call `check_files` first, because new keys could not decrypt existing data.
    """
    path = config.master_key_path
    keyring_path = config.data_dir / "keyring.json"
    if config.master_key_file is None and not (path.exists() or keyring_path.exists()):
        make_master_key(path)
        log.warning(
            "generated the master key %s; keep a copy elsewhere, because the data cannot be read "
            "without it",
            path,
        )
    keyring = open_keyring(keyring_path, path, finish=True)
    if not is_private(path):
        log.warning("the master key %s is readable by others: %s", path, suggest_chmod(path))
    return keyring


def load_state(
    config: Config, database: Database, keyring: Keyring, standing: Standing
) -> tuple[PairState, Effects, tuple[Record, ...], int]:
    """Restore the state machine from a database that `Startup` has verified.

    Returns:
        The state, its startup effects, the records that are not applied yet, and the stored
        reading of the conservative clock.
    """
    try:
        database.force_sync()
        database.discard_partial_copy()
        database.row_index = database.build_row_index()
        applied = database.applied()
        agreed_ms = database.agreed_ms(wall_ms())
        recovered = database.read_log(applied.seq, 1 << 62, 1 << 62) or ()  # No limits.
        # If this start has created the database, `Startup` has not compared it with the audit log.
        if rollback := detect_rollback(database, config.audit_files, keyring.audit_mac_key):
            raise ConfigError(f"{database.path}: {rollback}; see docs/data-directories.md")
        state, effects = machine.start(
            node_id=config.node_id,
            url=config.url,
            durable=database.load_state(),
            last=recovered[-1].position if recovered else applied,
            visible_seq=applied.seq,
            has_replica_flag=config.replica is not None,
            may_bootstrap=config.primary is None,
            requested_mode=config.mode,
            fresh_cluster_id=secrets.token_hex(16),
            genesis=encode_changes((Genesis(secrets.token_bytes(32)),)),
            now_ms=monotonic_ms(),
            has_witness=config.witness is not None,
            is_copy=is_copy(config.data_dir),
            initial_standing=standing,
            log_id=derive_log_id(keyring),
        )
    # UnicodeDecodeError occurs if an error message from SQLite quotes a corrupt name.
    except (CorruptDataError, sqlite3.Error, UnicodeDecodeError) as e:
        raise ConfigError(f"{database.path}: {e}") from None
    return state, effects, recovered, agreed_ms


async def serve(
    config: Config,
    listening_socket: socket.socket,
    keyring: Keyring,
    access_files: AccessFiles,
    *,
    generated_cert: bool,
) -> int:
    """Serve until a signal or a fault, and repair a damaged database. Return the exit code."""
    stop = process.create_stop_event()
    directory, outcome = Directory(config), Outcome()
    # A repair assembles the node again, usually before the next scrape. The counters must outlive
    # it, or no alert would report the damaged read that caused it.
    metrics = Metrics()
    with ExitStack() as locks:
        while True:
            startup = Startup(config, directory, keyring, Tls(config), outcome.damage)
            outcome = Outcome()
            with reporting_file_errors(config):
                if not await startup.run(listening_socket, load_witness_tls(config), stop):
                    break
            await run_node(
                config,
                listening_socket,
                keyring,
                access_files,
                directory=directory,
                stop=stop,
                outcome=outcome,
                locks=locks,
                metrics=metrics,
                generated_cert=generated_cert,
            )
            marker, generated_cert = outcome.marker, False
            if outcome.faults or marker is None:
                break
            if stop.is_set() or (outcome.damage and not marker.peer_has_all_writes):
                break
    faults = [*outcome.faults, *filter(None, [outcome.damage])]
    for fault in faults:
        log.critical("halted: %s", fault, extra={"event": "halted"})
    log.info("stopped", extra={"event": "stopped"})
    return 1 if faults else 0


@contextmanager
def reporting_file_errors(config: Config) -> Iterator[None]:
    """Turn a failure to use the data directory into a `ConfigError` that names the file."""
    try:
        yield
    except OSError as e:
        raise ConfigError(f"{e.filename or config.data_dir}: {e.strerror or e}") from None
    except sqlite3.Error as e:
        raise ConfigError(f"{config.data_dir / 'store.db'}: {e}") from None


async def run_node(
    config: Config,
    listening_socket: socket.socket,
    keyring: Keyring,
    access_files: AccessFiles,
    *,
    directory: Directory,
    stop: asyncio.Event,
    outcome: Outcome,
    locks: ExitStack,
    metrics: Metrics,
    generated_cert: bool,
) -> None:
    """Assemble the node, and serve until `stop` is set or `outcome` reports a failure."""
    on_fatal = outcome.on_fatal
    tls, witness_tls = Tls(config), load_witness_tls(config)
    path = config.data_dir / "store.db"
    database = Database(path, keyring, writable=True)
    state, effects, recovered, agreed_ms = load_state(
        config, database, keyring, directory.standing()
    )
    conservative_clock = ConservativeClock(agreed_ms, monotonic_ms())
    clock = ClusterClock(
        load_clock_record(config.data_dir),
        has_data=state.last.seq > 0,
        not_before_ms=agreed_ms,
        is_preferred=config.replica is not None,
    )
    lifecycle = directory.lifecycle
    inquiries = create_inquiries(lifecycle, tls, on_outdated_peer=directory.record_outdated_peer)
    node = StoreNode(
        config,
        state,
        database,
        tls,
        directory=directory,
        clock=clock,
        metrics=metrics,
        witness_tls=witness_tls,
        access_files=access_files,
        on_fatal=on_fatal,
        request_repair=outcome.request_repair,
        request_rescue=outcome.request_rescue,
    )
    audit, engine = node.audit, node.engine
    with reporting_file_errors(config):
        # A witness can elect this node within seconds, so the background scan would be too late.
        # A primary that is continuing alone is not elected, and clients are waiting for its start.
        is_electable = state.desired.witness_id and (state.desired.in_step or not state.is_primary)
        if is_electable and (damage := scan_database(path, keyring)):
            node.disk.report_damage(damage)
        writer = Writer(
            database,
            on_durable=engine.on_durable,
            on_failed=on_fatal,
            on_damaged=outcome.request_repair,
            on_quarantine=engine.on_quarantine,
            quarantine_dir=config.data_dir,
            now_ms=lambda: conservative_clock.latest_ms,
        )
    node.disk.files.add_unlocked(config.data_dir / commit_marker.FILE_NAME)
    links = ReplicationLinks(
        tls,
        engine.link_monitor,
        on_up=engine.on_up,
        on_down=engine.on_down,
        on_frame=engine.on_frame,
        is_full=node.writes.is_full_replica,
        is_slow=node.disk.rejects_links,
        clock=clock,
        access_digests=AccessDigests(access_files).current,
        lifecycle=lifecycle,
        suspension=lambda: state.standing.suspension,
        on_outdated_peer=directory.record_outdated_peer,
    )
    peer_route = Route(
        "GET",
        PEER_PATH,
        lambda context, request: links.accept(request, lambda: access.audit_peer_stream(context)),
        "",
        is_public=True,
        is_node_specific=True,
        action="peer/stream",
        streams=True,
    )
    # Reserve a fifth of the file descriptors for unfinished TLS handshakes.
    max_descriptors = process.raise_descriptor_limit()
    http_server = HttpServer("secure-store", max_descriptors * 4 // 5)
    demo_route = demo_tokens_route(DEMO_TOKENS if config.demo_tokens else {})
    http_server.serve(SecureApi(node, config, [peer_route, demo_route, *vault.ROUTES]))
    listener = Listener(
        lambda: tls.server,
        links.on_handshake_failed,
        min(MAX_PENDING_HANDSHAKES, max_descriptors // 5),
    )

    def reload_files() -> None:
        log.info("SIGHUP: checking the audit files, certificates, tokens and policies")
        node.reload_access_files(settle=False)
        audit.check_files()

    install_sighup_handler(stop, reload_files)
    await lifecycle.start(lambda: state.visible_seq, lambda: bool(node.disk.files.find_lost()))
    tasks = [
        # A node that cannot reload these files would keep accepting a removed token.
        start_critical("tokens and policies files", partial(poll_access_files, node), on_fatal),
        start_restarting("certificates", partial(reload_certificates, tls)),
        start_restarting("origin", node.disk.mark_original_when_verified),
        start_restarting("keys", partial(lost_files.watch_keys, config, keyring, node.disk.files)),
        start_critical(
            "inquiries", partial(inquire_periodically, inquiries, directory.inquiry_urls), on_fatal
        ),
        start_restarting("clock", partial(run_clock, clock, config.data_dir)),
        start_restarting("disk scan", partial(node.disk.scan_forever, keyring, database.row_index)),
    ]
    if witness_tls is not None and engine.witness_link is not None:
        reload = partial(reload_certificates, witness_tls, engine.witness_link.reconnect)
        tasks.append(start_restarting("witness certificates", reload))
    try:
        audit.start()
        recovered_entries = recover_audit_entries(node, database, state.visible_seq)
        report_startup(
            config, node, audit, generated_cert=generated_cert, recovered_entries=recovered_entries
        )
        engine.start(writer, links, recovered, effects)
        directory.attach(engine)
        node.start_background_tasks(conservative_clock)
        await http_server.listen(listening_socket, None, listener.accept)
        process.tune_garbage_collector()
        log.info("listening on https://%s", config.addr, extra={"event": "listening"})
        health_log = HealthLog(node.health.not_ready_reason, node.health.readiness_warnings)
        await outcome.wait(stop)
        health_log.stop()
        log.info("stopping", extra={"event": "stopping"})
        listener.close()
        async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
            await node.hand_over()
            for stream_hub in (node.events, node.watches):
                stream_hub.close()
            await links.stop()
            await http_server.stop(DRAIN_TIMEOUT_S)  # Let requests in flight finish and be audited.
            await directory.detach()
            await node.stop()
        node.close()
        marker = writer.marker_file.marker
        # The files may have been lost since the last tick.
        if node.disk.files.has_moved():
            outcome.faults.append(
                f"{config.data_dir} was moved or unmounted. It has every write: put it back, and "
                "start the node again"
            )
        if not outcome.faults and (outcome.has_lost_files or node.disk.files.find_lost()):
            for task in tasks:
                task.cancel()
            outcome.damage = await lost_files.restore_directory(
                config, database, marker, lifecycle.record, stop=stop, locks=locks
            )
            if not state.is_unverified_copy:
                mark_original(config.data_dir)
        elif not outcome.faults:
            with reporting_file_errors(config):
                lost_files.restore_keys(config, keyring)
        node.disk.files.close()
        database.close()
        outcome.marker = marker
    except TimeoutError:
        log.warning("shutdown timed out; abandoning the requests in flight")
    finally:
        for task in tasks:
            task.cancel()


async def poll_access_files(node: StoreNode) -> None:
    """Reload the tokens file and the policies file whenever they change."""
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        node.reload_access_files(settle=True)


def recover_audit_entries(node: StoreNode, database: Database, visible_seq: int) -> int:
    """Write the audit entries that a crash has lost, and return their number."""
    # Every record up to the watermark already has a durable audit entry.
    watermark = database.load_watermark()
    first_seq, _, _ = database.log_size()
    after_seq = max(watermark.record, first_seq - 1)
    records = database.read_log(after_seq, 1 << 62, 1 << 62) or ()
    return node.outbox.recover(watermark, records, visible_seq)


def report_startup(
    config: Config,
    node: StoreNode,
    audit: AuditLog,
    *,
    generated_cert: bool,
    recovered_entries: int,
) -> None:
    """Log startup warnings, and record the start in the audit log."""
    if generated_cert:
        log.warning("generated the certificate %s and its key %s", config.cert, config.key)
    for path in dict.fromkeys((config.cert, *config.peer_certs, *config.witness_certs)):
        for problem in certificate_problems(path):
            log.warning("%s", problem)
    if config.peer_certs and node.routing.availability() is Availability.EMPTY:
        log.warning(
            "this node has no data, and its first write will start a new cluster: if it is meant "
            "to be a replica, restart it with --primary"
        )
    if node.engine.state.is_unverified_copy and not node.engine.state.standing.is_outdated:
        log.warning(
            "%s is a copy, which may be outdated, so this node serves no data until it has reached "
            "%s. If that node is lost, run %s",
            config.data_dir,
            node.routing.peer_id,
            command_line("promote --force"),
        )
    if status.lacks_replica_flag(node.engine.state, config):
        log.warning("%s", status.MISSING_REPLICA_FLAG)
    if config.demo_tokens:
        log.warning(
            "DEMO TOKENS ARE ON: any user of this machine can read and write with the two tokens "
            "from the README. Pass --tokens_file to disable them."
        )
    if audit.torn_bytes:
        log.warning(
            "moved an incomplete last line of %d bytes out of the audit log", audit.torn_bytes
        )
    if recovered_entries:
        log.warning("recovered %d audit entries for writes of the previous run", recovered_entries)
    if audit.loss_description:
        node.on_audit_lost(audit.loss_description)
    if audit.has_broken_chain:
        log.error(
            "the last audit entry does not match its MAC: run %s", command_line("audit verify")
        )
    details = "demo tokens on" if config.demo_tokens else "demo tokens off"
    if (backup := restored_from(config.data_dir)) is not None:
        details += f"; restored from cluster {backup.cluster_id}, record {backup.seq}"
    if audit.torn_bytes:  # "Torn audit tail" is released audit text for an incomplete last line.
        details += f"; torn audit tail {audit.torn_bytes}"
    node.report_event("started", details)
    if (unfinished := node.engine.state.desired.repair) is not None:
        details = f"the damaged database is in {unfinished.directory}"
        node.report_event("repairing", details if unfinished.directory else "store.db was missing")
