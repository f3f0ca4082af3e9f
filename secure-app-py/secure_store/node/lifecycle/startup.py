"""The part of a start that precedes opening the database: inspection, inquiries and repair."""

import asyncio
import logging
import socket
from contextlib import AsyncExitStack, suppress
from functools import partial

from msgspec.structs import replace

from secure_store import __version__
from secure_store.config import Config, ConfigError
from secure_store.core.replication.messages import Role
from secure_store.node.lifecycle.directory import Directory
from secure_store.node.lifecycle.proof import LogFacts
from secure_store.node.results import RETRY_HEADERS
from secure_store.node.signals import install_sighup_handler
from secure_store.storage.audit.audit_files import segments
from secure_store.storage.data_dir import stored_identity
from secure_store.storage.integrity import commit_marker, repair
from secure_store.storage.integrity.inspection import inspect_data
from secure_store.storage.keyring import Keyring
from secure_store.transport.inquiries import create_inquiries
from secure_store.transport.link import PEER_PATH, PEER_SERVICE, describe_connection_error
from secure_store.transport.listener import serve_links_only
from secure_store.transport.tls import Tls
from secure_store.transport.witness_link import WITNESS_PATH, WITNESS_SERVICE
from secure_store.vendor.nodekit.config.errors import DirectoryError
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.http.health import dashboard_routes
from secure_store.vendor.nodekit.http.origins import Origins
from secure_store.vendor.nodekit.http.request import Request
from secure_store.vendor.nodekit.http.server import HttpServer
from secure_store.vendor.nodekit.http.static import StaticFiles
from secure_store.vendor.nodekit.lifecycle.disk.errors import is_busy
from secure_store.vendor.nodekit.lifecycle.facts import Condition, Inspection, State
from secure_store.vendor.nodekit.lifecycle.gate import wait_until_usable, waiting_error
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from secure_store.vendor.nodekit.lifecycle.record import read_record
from secure_store.vendor.nodekit.system import process
from secure_store.vendor.nodekit.system.data_dir import DamagedIdentityError

log = logging.getLogger(__name__)

SURVEY_S = 0.25  # How long a start waits for the first response of the peer, and of the witness.
DRAIN_TIMEOUT_S = 0.2


def check_files(config: Config) -> None:
    """Raise `ConfigError` for an unprepared directory or a missing keyring. Nothing is written."""
    keyring_path, database_path = config.data_dir / "keyring.json", config.data_dir / "store.db"
    record = read_record(config.data_dir)
    # With either file, the inspection recognizes a missing database as damage.
    has_had_data = commit_marker.read_marker(config.data_dir) or (record and record.history.runs)
    has_audit_log = segments(config.data_dir / "audit" / "audit.log")
    if (database_path.exists() or has_had_data or has_audit_log) and not keyring_path.exists():
        with suppress(DamagedIdentityError):  # The missing keyring is the more serious problem.
            stored_identity(config.data_dir)  # This raises for another service's directory.
        raise DirectoryError(
            f"keyring missing: restore {keyring_path}, which contains the keys for "
            f"{database_path}, or see secure-app-py/docs/operating.md"
        )
    if (
        keyring_path.exists()
        and not database_path.exists()
        and not has_had_data
        and any(map(segments, config.audit_files))
    ):
        raise DirectoryError(
            f"database missing: {database_path} does not exist, but the audit log does; put the "
            "file back, or restore a backup into an empty directory"
        )
    if not keyring_path.exists():
        Directory(config).lifecycle.load(Inspection(Condition.EMPTY))


def log_listening(config: Config) -> None:
    """Log the node's mode and address, whether it is serving or still waiting at the gate."""
    config.access.log_mode()
    extra = {"event": "listening"}
    log.info("secure-store %s listening on https://%s", __version__, config.addr, extra=extra)


class Startup:
    """One passage through the lifecycle's gate.

    Args:
        directory: The directory's lifecycle.
        keyring: The open keyring.
        known_damage: The damage for which this process has stopped its node, or "".
    """

    def __init__(self, directory: Directory, keyring: Keyring, known_damage: str) -> None:
        self._config = directory.config
        self._directory = directory
        self._lifecycle = directory.lifecycle
        self._keyring = keyring
        self._tls = tls = Tls(self._config)
        self._known_damage = known_damage
        self._inquiries = create_inquiries(self._lifecycle, tls)

    async def run(
        self, listening_socket: socket.socket, witness_tls: Tls | None, stop: asyncio.Event
    ) -> bool:
        """Wait until the database can be opened, and replace it if it is damaged.

        Returns:
            False if `stop` was set first.

        Raises:
            ConfigError: The directory is unusable, and no other node can repair it.
            OSError: A file cannot be moved or written.
        """
        config, lifecycle = self._config, self._lifecycle
        install_sighup_handler(stop, lambda: None)
        async with AsyncExitStack() as stack:
            if config.witness is not None and witness_tls is not None:
                witness = create_inquiries(
                    lifecycle, witness_tls, [config.witness], WITNESS_SERVICE, WITNESS_PATH
                )
                stack.push_async_callback(witness.stop)
                await witness.wait(SURVEY_S)
            is_usable = await wait_until_usable(
                lifecycle,
                self._inspect,
                self._inquiries,
                stop_event=stop,
                listen=partial(self._listen, listening_socket, stack),
                survey_s=SURVEY_S,
                is_usable=self._is_usable,
            )
            if is_usable and lifecycle.condition is Condition.DAMAGED:
                self._start_repair()
            elif is_usable:
                repair.set_damaged_marker_aside(config.data_dir)
                if self._directory.stored.has_stray_wal:
                    repair.set_stray_wal_aside(config.data_dir)
        return is_usable

    def _inspect(self) -> Inspection:
        config = self._config
        # With another directory's keys, an intact database would look damaged.
        if not self._keyring.matches_file():
            raise ConfigError(
                f"{config.data_dir / 'keyring.json'} has changed: start the node again"
            )
        try:
            self._directory.stored = stored = inspect_data(
                config.data_dir, self._keyring, config.audit_files, self._known_damage
            )
        except ConfigError as e:
            cause = e.__context__ or e
            if not is_busy(cause, config.data_dir / commit_marker.FILE_NAME):
                raise
            return Inspection(Condition.UNREADABLE, problem=str(e))
        if not self._inquiries.urls:
            self._inquiries.urls = self._directory.peer_urls(stored.marker.state)
            self._inquiries.untried.update(self._inquiries.urls)
        return stored.inspection

    def _is_usable(self, lifecycle: Lifecycle) -> bool:
        """Return whether to proceed. An outdated node opens, so that it can be promoted."""
        error = self._inquiries.last_error
        if not self._directory.confirm_peer_order(
            describe_connection_error(error) if error else ""
        ):
            return False
        if lifecycle.condition is Condition.DAMAGED:
            return lifecycle.state is State.REPAIRING
        return lifecycle.state not in (State.REFUSED, State.RETRYING)

    async def _listen(self, listening_socket: socket.socket, stack: AsyncExitStack) -> None:
        def readyz(_: Request) -> None:
            raise waiting_error(self._lifecycle)

        origins = Origins("https", self._config.access)
        server = HttpServer(PEER_SERVICE, process.raise_descriptor_limit() // 4, origins)
        await serve_links_only(
            server,
            listening_socket,
            self._tls,
            path=PEER_PATH,
            accept=self._inquiries.accept,
            readyz=readyz,
            fallback_error=self._build_error,
            public_routes=dashboard_routes(StaticFiles("secure_store.dashboard")),
        )
        stack.push_async_callback(server.stop, DRAIN_TIMEOUT_S)
        log_listening(self._config)

    def _build_error(self) -> ApiError:
        """Return the response to any request for data, which certainly has had no effect."""
        error = self._directory.standing().suspension or "Not ready"
        reason = self._lifecycle.not_ready_reason or "starting"
        return ApiError(503, error, headers=RETRY_HEADERS, reason=reason, definite=True)

    def _start_repair(self) -> None:
        config, lifecycle, marker = self._config, self._lifecycle, self._directory.stored.marker
        if marker.state.role is Role.UNJOINED and (peer := self._directory.peer):
            state = replace(
                marker.state,
                cluster_id=peer.cluster_id,
                epoch=peer.decode_detail(LogFacts).epoch,
                peer_id=peer.member,
            )
            marker = replace(marker, state=state)
        repair.start_repair(config.data_dir, self._keyring, marker, lifecycle.inspection.problem)
        self._directory.stored = inspect_data(config.data_dir, self._keyring, ())
        lifecycle.renew(self._directory.stored.inspection)
