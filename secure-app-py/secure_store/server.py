"""Startup and shutdown of a node. `serve` shows the steps in their order.

The node serves until it receives SIGTERM or Ctrl-C, and then stops within five seconds. To repair a
damaged database or to save a deleted one, it stops and starts again within the same process.

A background task that raises either halts the node or is restarted. Replication and the reloading
of tokens and policies halt it, because the node would otherwise serve stale data or accept a
removed token. Expiry, certificate reloading, the clock and the dashboard's feeds log the error and
restart with backoff, because a delay there is better than an outage.
"""

import asyncio
import logging
import secrets
import socket
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial

from secure_store.api.app import SecureApi
from secure_store.api.pipeline import access
from secure_store.api.reference.openapi import define_route
from secure_store.api.routes import demo_tokens_route
from secure_store.clock import monotonic_ms, wall_ms
from secure_store.config import Config, ConfigError, parse
from secure_store.core.keyspace.changes import Genesis, encode_changes
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.core.replication import machine
from secure_store.core.replication.effects import Standing
from secure_store.metrics import Metrics
from secure_store.node import status
from secure_store.node.audit_checkpoints import derive_log_id
from secure_store.node.lifecycle import lost_files
from secure_store.node.lifecycle.directory import Directory
from secure_store.node.lifecycle.startup import Startup, check_files, log_listening
from secure_store.node.node import SECURED_PEER, RestoredState, StoreNode
from secure_store.node.outcome import Outcome
from secure_store.node.signals import install_sighup_handler
from secure_store.storage.backup import restored_from
from secure_store.storage.data_dir import Identity, is_copy, mark_original, open_data_dir
from secure_store.storage.database.database import Database
from secure_store.storage.database.disk_reserve import explaining_full_disk
from secure_store.storage.integrity.rollback import detect_rollback
from secure_store.storage.keyring import (
    Keyring,
    make_master_key,
    open_keyring,
    read_master_key,
)
from secure_store.storage.secured_mark import is_secured, mark_secured
from secure_store.storage.static_access import DEMO_TOKENS, AccessFiles
from secure_store.transport.inquiries import create_inquiries, inquire_periodically
from secure_store.transport.link import PEER_PATH
from secure_store.transport.listener import Listener
from secure_store.transport.tls import (
    LinkTlsSettings,
    Tls,
    certificate_problems,
    ensure_certificate,
    reload_certificates,
)
from secure_store.vault import routes as vault
from secure_store.vendor.nodekit.config.addresses import parse_address
from secure_store.vendor.nodekit.config.errors import DirectoryError
from secure_store.vendor.nodekit.config.reloading import POLL_INTERVAL_S
from secure_store.vendor.nodekit.http.origins import Origins
from secure_store.vendor.nodekit.http.server import HttpServer
from secure_store.vendor.nodekit.http.tls_listener import MAX_PENDING_HANDSHAKES
from secure_store.vendor.nodekit.observability import logs
from secure_store.vendor.nodekit.observability.health_log import HealthLog
from secure_store.vendor.nodekit.peers.clock_file import run_clock
from secure_store.vendor.nodekit.system import process, remedies
from secure_store.vendor.nodekit.system.files import is_private, suggest_chmod
from secure_store.vendor.nodekit.system.polling import next_poll_s
from secure_store.vendor.nodekit.system.tasks import halting, start_restarting

log = logging.getLogger(__name__)

SHUTDOWN_TIMEOUT_S = 4.5
DRAIN_TIMEOUT_S = 2.0
HANDSHAKE_DESCRIPTORS_DIVISOR = 5  # This part of the descriptors is for unfinished TLS handshakes.


def main(argv: Sequence[str]) -> int:
    """Run a node. Return 0 after a clean stop, 1 after a fault, or 2 if it cannot start."""

    def configure_and_run() -> int:
        config = parse(argv)
        logs.configure(config.node_id, config.log_format, config.log_level, service="secure-store")
        # The writer threads reacquire the GIL after every statement. At the default switch interval
        # of 5 ms, a busy event loop would delay each statement by that much.
        sys.setswitchinterval(0.0005)
        with (
            remedies.offering(config.fresh_start),
            explaining_full_disk(config.data_dir),
            process.bind(config.addr, "--addr") as listening_socket,
            ExitStack() as locks,
            asyncio.Runner(loop_factory=process.loop_factory()) as runner,
        ):
            return runner.run(serve(config, listening_socket, locks))

    return process.run_main(configure_and_run)


async def serve(config: Config, listening_socket: socket.socket, locks: ExitStack) -> int:
    """Start the node, serve until a signal or a fault, and return the exit code.

    `locks` receives the lock of the data directory, which must outlive the event loop's threads.
    """
    # 1. Check the configured files first, so that a failed start leaves nothing behind.
    access_files = AccessFiles(config)
    if config.master_key_file is not None:
        read_master_key(config.master_key_file)
    if config.cert.exists() and config.key.exists():
        Tls(config)  # Raises ConfigError if the files are unusable.
        load_witness_tls(config)
    with reporting_file_errors(config):
        check_files(config)

    # 2. Lock the data directory, and load or generate the keys.
    locks.callback(open_data_dir(config.data_dir, Identity("secure_store", config.node_id)).close)
    ensure_certificate(config)
    keyring = load_keyring(config)
    stop = process.create_stop_event()
    directory, outcome = Directory(config), Outcome()
    # A repair assembles the node again, usually before the next scrape. The counters must outlive
    # it, or no alert would report the damaged read that caused it.
    metrics = Metrics()

    while True:
        # 3. Inspect the data, wait until the peers' reports permit its use, and set damage aside.
        startup, outcome = Startup(directory, keyring, outcome.damage), Outcome()
        with reporting_file_errors(config):
            if not await startup.run(listening_socket, load_witness_tls(config), stop):
                break

            # 4. Open the database, and assemble the node.
            witness_tls = load_witness_tls(config)
            database = Database(config.data_dir / "store.db", keyring, writable=True)
            restored = load_state(config, database, keyring, directory.standing())
            node = StoreNode(
                directory,
                database,
                restored,
                metrics=metrics,
                witness_tls=witness_tls,
                access_files=access_files,
                outcome=outcome,
            )
        install_sighup_handler(stop, partial(reload_files, node))

        # 5. From here on, the lifecycle takes its facts from the node.
        directory.lifecycle.open(node.directory)
        await directory.lifecycle.wait_until_recorded()

        # 6. Start the audit log, then replication, and then accept requests.
        with running_tasks(node, directory, database, witness_tls):
            node.audit.start()
            report_startup(node, recover_audit_entries(node, database))
            node.engine.start(node.writer, node.links, restored.unapplied, restored.effects)
            node.start_background_tasks()
            http_server, listener = await listen(node, listening_socket)
            with closing(
                HealthLog(
                    node.health.not_ready_reason,
                    node.health.readiness_warnings,
                    node.health.is_expected,
                )
            ):
                await outcome.wait(stop)
            if not outcome.has_failed.is_set():
                node.links.announce_stop()

            # 7. Stop. After damage or the loss of a file, continue with step 3.
            has_stopped = await shut_down(node, http_server, listener)
        if not (has_stopped and await close_files(node, database, outcome, stop, locks)):
            break
        del node, database, restored, http_server, listener  # Free the caches.

    faults = [*outcome.faults, *filter(None, [outcome.damage])]
    for fault in faults:
        log.critical("halted: %s", fault, extra={"event": "halted"})
    log.info("stopped", extra={"event": "stopped"})
    return 1 if faults else 0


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


def check_demo_tokens(config: Config, database: Database) -> None:
    """Mark data that is served with real tokens, and refuse to serve it with the demo tokens."""
    if not config.demo_tokens:
        with database.transaction(fsync=False):  # The caller syncs.
            mark_secured(database)
    elif is_secured(database):
        raise ConfigError(
            f"the data in {config.data_dir} has been served with real tokens, so it never accepts "
            "the public demo tokens: pass --tokens_file. If that file is lost, create one with "
            + remedies.command("token", "bootstrap", "tokens.json")
        )


def load_state(
    config: Config, database: Database, keyring: Keyring, standing: Standing
) -> RestoredState:
    """Restore the state machine from a database that `Startup` has verified."""
    try:
        check_demo_tokens(config, database)
        database.force_sync()
        database.discard_partial_copy()
        database.row_index = database.build_row_index()
        applied = database.applied()
        agreed_ms = database.agreed_ms(wall_ms())
        recovered = database.read_log(applied.seq, 1 << 62, 1 << 62) or ()  # No limits.
        # If this start has created the database, `Startup` has not compared it with the audit log.
        if rollback := detect_rollback(database, config.audit_files, keyring.audit_mac_key):
            raise DirectoryError(f"{database.path}: {rollback}; see docs/data-directories.md")
        state, effects = machine.start(
            node_id=config.node_id,
            url=config.url,
            durable=database.load_state(),
            last=recovered[-1].position if recovered else applied,
            visible_seq=applied.seq,
            has_replica_flag=config.replica is not None,
            may_bootstrap=config.is_single,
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
        raise DirectoryError(f"{database.path}: {e}") from None
    return RestoredState(state, effects, recovered, agreed_ms)


@contextmanager
def reporting_file_errors(config: Config) -> Iterator[None]:
    """Turn a failure to use the data directory into a `ConfigError` that names the file."""
    try:
        yield
    except OSError as e:
        raise ConfigError(f"{e.filename or config.data_dir}: {e.strerror or e}") from None
    except sqlite3.Error as e:
        raise ConfigError(f"{config.data_dir / 'store.db'}: {e}") from None


@contextmanager
def running_tasks(
    node: StoreNode, directory: Directory, database: Database, witness_tls: Tls | None
) -> Iterator[None]:
    """Run the tasks that watch the node's files and its peer, until the block ends."""
    config, keyring = node.config, database.keyring
    inquiries = create_inquiries(directory.lifecycle, node.tls)
    tasks = [
        # A node that cannot reload these files would keep accepting a removed token.
        halting("reloading the tokens and policies", node.on_fatal).spawn(poll_access_files(node)),
        start_restarting("certificates", partial(reload_certificates, node.tls)),
        start_restarting("origin", node.disk.mark_original_when_verified),
        start_restarting("keys", partial(lost_files.watch_keys, config, keyring, node.disk.files)),
        start_restarting(
            "inquiries", partial(inquire_periodically, inquiries, node.directory.inquiry_urls)
        ),
        start_restarting("clock", partial(run_clock, node.clock, config.data_dir)),
        start_restarting("disk scan", partial(node.disk.scan_forever, keyring, database.row_index)),
    ]
    if witness_tls is not None and node.engine.witness_link is not None:
        reload = partial(reload_certificates, witness_tls, node.engine.witness_link.reconnect)
        tasks.append(start_restarting("witness certificates", reload))
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()


async def listen(node: StoreNode, listening_socket: socket.socket) -> tuple[HttpServer, Listener]:
    """Start to accept clients and the peer."""
    config, links = node.config, node.links
    peer_route = define_route(
        "GET",
        PEER_PATH,
        lambda context, request: links.accept(request, lambda: access.audit_peer_stream(context)),
        is_public=True,
        is_node_specific=True,
        action="peer/stream",
        streams=True,
    )
    max_descriptors = process.raise_descriptor_limit()
    http_server = HttpServer(
        "secure-store",
        max_descriptors * (HANDSHAKE_DESCRIPTORS_DIVISOR - 1) // HANDSHAKE_DESCRIPTORS_DIVISOR,
        Origins("https", config.access),
    )
    demo_route = demo_tokens_route(DEMO_TOKENS if config.demo_tokens else {})
    http_server.serve(SecureApi(node, config, [peer_route, demo_route, *vault.ROUTES]))
    listener = Listener(
        lambda: node.tls.current.server,
        links.on_handshake_failed,
        min(MAX_PENDING_HANDSHAKES, max_descriptors // HANDSHAKE_DESCRIPTORS_DIVISOR),
    )
    await http_server.listen(listening_socket, None, listener.accept)
    process.tune_garbage_collector()
    log_listening(config)
    return http_server, listener


async def shut_down(node: StoreNode, http_server: HttpServer, listener: Listener) -> bool:
    """Hand over, finish the requests in flight and stop the node. Return False after a timeout."""
    log.info("stopping", extra={"event": "stopping"})
    listener.close()
    try:
        async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
            await node.hand_over()
            for stream_hub in (node.events, node.watches):
                stream_hub.close()
            await node.links.stop()
            await http_server.stop(DRAIN_TIMEOUT_S)  # Let requests in flight finish and be audited.
            await node.directory.close()
            await node.stop()
    except TimeoutError:
        log.warning("shutdown timed out; abandoning the requests in flight")
        return False
    node.close()
    return True


async def close_files(
    node: StoreNode, database: Database, outcome: Outcome, stop: asyncio.Event, locks: ExitStack
) -> bool:
    """Restore any lost file of a stopped node, and close the database.

    Returns:
        Whether the node starts again in this process.
    """
    config, marker = node.config, node.writer.marker_file.marker
    if SECURED_PEER in outcome.faults:  # The next start may not reach that peer.
        with reporting_file_errors(config), database.transaction():
            mark_secured(database)
    # The files may have been lost since the last tick.
    if node.disk.files.has_moved():
        outcome.faults.append(
            f"{config.data_dir} was moved or unmounted. It has every write: put it back, and "
            "start the node again"
        )
    if not outcome.faults and (outcome.has_lost_files or node.disk.files.find_lost()):
        outcome.damage = await lost_files.restore_directory(
            config, database, marker, node.directory.lifecycle.record, stop=stop, locks=locks
        )
        if not node.engine.state.is_unverified_copy:
            mark_original(config.data_dir)
    elif not outcome.faults:
        with reporting_file_errors(config):
            lost_files.restore_keys(config, database.keyring)
    node.disk.files.close()
    database.close()
    is_repairable = not outcome.damage or marker.peer_has_all_writes
    return is_repairable and not (outcome.faults or stop.is_set())


def reload_files(node: StoreNode) -> None:
    """Handle SIGHUP."""
    log.info("SIGHUP: checking the audit files, certificates, tokens and policies")
    node.reload_access_files(settle=False)
    node.audit.check_files()


async def poll_access_files(node: StoreNode) -> None:
    """Reload the tokens file and the policies file whenever they change."""
    while True:
        await asyncio.sleep(next_poll_s(POLL_INTERVAL_S))
        node.reload_access_files(settle=True)


def recover_audit_entries(node: StoreNode, database: Database) -> int:
    """Write the audit entries that a crash has lost, and return their number."""
    # Every record up to the watermark already has a durable audit entry.
    watermark = database.load_watermark()
    first_seq, _, _ = database.log_size()
    after_seq = max(watermark.record, first_seq - 1)
    records = database.read_log(after_seq, 1 << 62, 1 << 62) or ()
    return node.outbox.recover(watermark, records, node.engine.state.visible_seq)


def report_startup(node: StoreNode, recovered_entries: int) -> None:
    """Log startup warnings, and record the start in the audit log."""
    config, audit = node.config, node.audit
    pin_files = config.peer_certs, config.witness_certs
    # `HealthLog` reports an approaching expiry.
    for problem in certificate_problems(config.cert, *pin_files, min_days=0):
        log.warning("%s", problem)
    if node.engine.state.is_unverified_copy and not node.engine.state.standing.is_outdated:
        log.warning(
            "%s is a copy, which may be outdated, so this node serves no data until it has reached "
            "%s. If that node is lost, run %s",
            config.data_dir,
            node.routing.peer_id,
            config.online_command("promote", "--force"),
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
            "the last audit entry does not match its MAC: run %s",
            config.offline_command("audit", "verify"),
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
