"""Assembly of a running cluster member from its socket, storage, driver, peers and HTTP server.

`server.py` runs a member as a program, and `embedded/` runs one inside another program. This module
therefore leaves all process-wide state alone: signals, logging configuration, the event loop policy
and the garbage collector.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from urllib.parse import urlsplit

from mesi_cache import __version__
from mesi_cache.api import documented_responses
from mesi_cache.api.route_table import build_routes
from mesi_cache.api.routes import Handlers
from mesi_cache.config import Address, Config, ConfigError
from mesi_cache.core.near.messages import PATH as NEAR_PATH
from mesi_cache.metrics import Metrics
from mesi_cache.node import NodeDriver
from mesi_cache.storage.directory.data_dir import (
    DirectoryInUseError,
    Identity,
    LockedDirectory,
    open_directory,
)
from mesi_cache.storage.directory.members_file import fingerprint, membership_file
from mesi_cache.storage.directory.ownership import give_files_to_owner
from mesi_cache.storage.integrity.emptied_directory import set_leftovers_aside
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store_factory import store_kind
from mesi_cache.transport.peers import LINK_PATH, PeerHello, Peers
from mesi_cache.vendor.nodekit.config.tls import TlsContexts
from mesi_cache.vendor.nodekit.http import health
from mesi_cache.vendor.nodekit.http.application import Api
from mesi_cache.vendor.nodekit.http.auth import Tokens
from mesi_cache.vendor.nodekit.http.events import EventHub
from mesi_cache.vendor.nodekit.http.origins import Origins
from mesi_cache.vendor.nodekit.http.routes import Route
from mesi_cache.vendor.nodekit.http.server import HttpServer
from mesi_cache.vendor.nodekit.http.static import StaticFiles
from mesi_cache.vendor.nodekit.observability.common_metrics import CommonMetrics
from mesi_cache.vendor.nodekit.system import process

log = logging.getLogger(__name__)

STOP_TIMEOUT_S = 3.0
CLOSE_TIMEOUT_S = 1.5
REPLACEMENT_TIMEOUT_S = 5.0
SERVER_NAME = "mesi-cache"  # The value of the Server header.
_DASHBOARD_FILES = StaticFiles("mesi_cache.dashboard")


class MemberResources:
    """The socket, data directory and storage (`memory`) that a member opens before it runs."""

    def __init__(
        self, config: Config, listener: socket.socket, data_dir: LockedDirectory, memory: MainMemory
    ) -> None:
        self.config = config
        self.listener = listener
        self.data_dir = data_dir
        self.memory = memory

    def close(self) -> None:
        """Release everything, after waiting for worker threads. The member must be stopped."""
        self.memory.close()
        _restore_ownership(self.config)
        self.data_dir.close()
        self.listener.close()


def open_member(config: Config) -> MemberResources:
    """Bind the port, lock the data directory and recover its state. This blocks on disk I/O.

    The port is bound first, so that a port conflict leaves no files behind.

    Raises:
        ConfigError: The port or the directory is unavailable, or the directory is unusable.
    """
    listener = bind(config.addr, "--addr")
    try:
        data_dir = _lock_directory(config)
        try:
            return MemberResources(config, listener, data_dir, MainMemory.open(config))
        except BaseException:
            data_dir.close()
            raise
        finally:
            _restore_ownership(config)
    except BaseException:
        listener.close()
        raise


def _restore_ownership(config: Config) -> None:
    try:
        give_files_to_owner(config.data_dir)
    except FileNotFoundError:
        pass  # The directory has been moved or deleted.
    except OSError as e:
        log.warning("cannot transfer the files in %s to its owner: %s", config.data_dir, e)


class Member:
    """A running member. Create one with `Member.start`."""

    def __init__(
        self, url: str, node: NodeDriver, peers: Peers, server: HttpServer, hub: EventHub
    ) -> None:
        self.url = url
        self.node = node
        self._peers = peers
        self._server = server
        self._hub = hub

    @classmethod
    async def start(
        cls,
        resources: MemberResources,
        on_halt: Callable[[], None],
        *,
        transition_log_level: int = logging.INFO,
        routes: Sequence[Route] = (),
        expect_replacement: bool = False,
        max_connections: int = 1 << 20,
        offload_parsing: bool = False,
        hosted_by: str = "",
    ) -> Member:
        """Start serving on the running event loop.

        Args:
            resources: The result of `open_member`.
            on_halt: Called after a fatal error. The member must then be stopped.
            transition_log_level: The log level of line transitions.
            routes: Additional HTTP routes.
            expect_replacement: Whether unreachable members on this host are likely to be replaced
                soon. If so, calls wait for them instead of failing immediately.
            max_connections: The maximum number of HTTP connections.
            offload_parsing: Whether a child process may parse large request bodies.
            hosted_by: For a stand-in, the URL of the member whose process it runs in.
        """
        config, memory = resources.config, resources.memory
        if len(memory.members_file.members.names) > 1:
            await memory.epoch_file.wait_for_clock()
        metrics, hub = Metrics(), EventHub()
        tls = TlsContexts(config.tls) if config.tls else None
        tokens = Tokens.load(config.tokens_file, SERVER_NAME) if config.tokens_file else None
        node = NodeDriver(
            config,
            memory,
            metrics,
            hub,
            on_halt,
            transition_log_level=transition_log_level,
            replacement_ms=int(REPLACEMENT_TIMEOUT_S * 1000) if expect_replacement else 0,
        )
        state = memory.members_file.state
        hello = PeerHello(
            state.me,
            config.node_id,
            state.cluster,
            memory.epoch_file.epoch,
            config.url,
            hosted_by=hosted_by,
            store=store_kind(config),
        )
        client_ssl = tls.client if tls else None
        peers = Peers(
            hello,
            node,
            config.cluster_secret,
            client_ssl,
            slow_motion=config.classroom,
            tokens=tokens,
            clock=memory.clock,
        )
        if expect_replacement:
            peers.on_unreachable = _delay_unreachable(peers, config.addr.host)
        server = HttpServer(SERVER_NAME, max_connections)
        handlers = Handlers(
            node, metrics, config.scheme, config.cluster_secret, offload_parsing=offload_parsing
        )
        all_routes = (*build_routes(handlers), *routes)
        server.serve(
            Api(
                SERVER_NAME,
                (
                    *health.with_common_routes(
                        node,
                        hub,
                        _DASHBOARD_FILES,
                        all_routes,
                        "Coherent cache",
                        __version__,
                        warnings=config.token_warnings(config.addr),
                        status_types=(documented_responses.Status,),
                        metrics_types=(documented_responses.NodeMetrics,),
                        current_warnings=node.warnings,
                        common_metrics=CommonMetrics(
                            SERVER_NAME,
                            config.node_id,
                            __version__,
                            [config.data_dir],
                            tls.certificate_expiry if tls else dict,
                        ),
                    ),
                    *handlers.peer_routes(),
                    Route(
                        "GET", "/readyz", handlers.readyz, "Check whether the node is ready", None
                    ),
                    Route("GET", LINK_PATH, peers.links.accept, "", None, streams=True),
                    Route("GET", NEAR_PATH, node.near_sessions.accept, "", streams=True),
                ),
                metrics,
                origins=Origins(config.scheme, config.addr, config.advertise_addr or config.addr),
                tokens=tokens,
                max_body_bytes=config.max_body_bytes,
            )
        )
        node.start(peers, resources.data_dir)
        await server.listen(resources.listener, tls.server if tls else None)
        log.info(
            "node %s listening on %s", config.node_id, config.url, extra={"event": "listening"}
        )
        return cls(config.url, node, peers, server, hub)

    @property
    def connected(self) -> frozenset[str]:
        """The URLs of the members that this member is connected to."""
        return frozenset(link.hello.url for link in self._peers.links.outgoing.values())

    async def stop(self, linger_s: float = 0.0) -> None:
        """Hand over the keys, save logged writes and close all connections, within 4.5 s.

        If other members have taken over, requests get a definite 503 for `linger_s` before the
        connections close. A write that hits a closing connection would have an unknown outcome.
        """
        deadline = asyncio.get_running_loop().time() + STOP_TIMEOUT_S
        try:
            async with asyncio.timeout_at(deadline):
                await self.node.stop()
        except TimeoutError:
            log.warning("stopped before all writes reached the store: they remain in the log")
            await self.node.abandon()
        if linger_s and self.node.has_handed_over:
            await asyncio.sleep(min(linger_s, deadline - asyncio.get_running_loop().time()))
        self._hub.close()
        await self._peers.links.stop()  # The server would otherwise wait for the link handlers.
        await self._server.stop(CLOSE_TIMEOUT_S)


def _delay_unreachable(peers: Peers, host: str) -> Callable[[str, str], None]:
    """Wrap `peers.on_unreachable` to give members on `host` time to be replaced."""
    report = peers.on_unreachable
    loop = asyncio.get_running_loop()

    def report_if_still_down(name: str, reason: str, connection_count: int) -> None:
        # A member that has connected in the meantime may be down again, but not for long enough.
        if peers.connection_counts[name] == connection_count:
            report(name, reason)

    def on_unreachable(name: str, reason: str) -> None:
        is_local = urlsplit(peers.addresses.get(name, name)).hostname == host
        loop.call_later(
            REPLACEMENT_TIMEOUT_S if is_local else 0,
            report_if_still_down,
            name,
            reason,
            peers.connection_counts[name],
        )

    return on_unreachable


def bind(addr: Address, flag: str) -> socket.socket:
    """Return a listening socket, or raise a `ConfigError` that mentions `flag`."""
    try:
        return process.bind(addr, flag)
    except process.PortInUseError as e:
        raise PortInUseError(str(e)) from e


def _lock_directory(config: Config) -> LockedDirectory:
    def is_own() -> bool:
        stored = membership_file(config.data_dir).read()
        return stored is not None and stored.addresses.get(stored.me) == config.url

    try:
        return open_directory(
            config.data_dir, identity(config), is_own, lambda: set_leftovers_aside(config)
        )
    except DirectoryInUseError as e:
        raise SlotInUseError(str(e)) from None


class SlotInUseError(ConfigError):
    """Another process holds the port or the data directory, and may release it soon."""


class PortInUseError(SlotInUseError):
    """Another process is listening on the port."""


def identity(config: Config) -> Identity:
    """Return the identity to store in this member's data directory."""
    return Identity("mesi_cache", f"{config.node_id} at {config.url}", fingerprint(config.members))
