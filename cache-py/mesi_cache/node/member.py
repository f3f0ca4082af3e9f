"""Assembly of a running member from its socket, storage, driver, peers and HTTP server.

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
from mesi_cache.api.routes import Handlers
from mesi_cache.config import Address, Config, ConfigError
from mesi_cache.metrics import Metrics
from mesi_cache.node import Node
from mesi_cache.storage.data_dir import DataDir, DirectoryInUseError, Identity, open_directory
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.members_file import fingerprint
from mesi_cache.transport.peers import LINK_PATH, Hello, Peers
from mesi_cache.vendor.nodekit.config.tls import TlsContexts
from mesi_cache.vendor.nodekit.http import health
from mesi_cache.vendor.nodekit.http.application import Api
from mesi_cache.vendor.nodekit.http.auth import Origins, Tokens
from mesi_cache.vendor.nodekit.http.events import EventHub
from mesi_cache.vendor.nodekit.http.routes import Route
from mesi_cache.vendor.nodekit.http.server import HttpServer
from mesi_cache.vendor.nodekit.http.static import StaticFiles
from mesi_cache.vendor.nodekit.system import process

log = logging.getLogger(__name__)

HAND_OVER_WITHIN_S = 3.0
CLOSE_WITHIN_S = 1.5
BACK_WITHIN_S = 5.0
NAME = "mesi-cache"  # The value of the Server header.
_PAGES = StaticFiles("mesi_cache.dashboard")


class Opened:
    """The socket, data directory and main memory that a member opens before it runs."""

    def __init__(
        self, config: Config, listening: socket.socket, data_dir: DataDir, memory: MainMemory
    ) -> None:
        self.config = config
        self.listening = listening
        self.data_dir = data_dir
        self.memory = memory

    def close(self) -> None:
        """Release everything, after waiting for worker threads. The member must be stopped."""
        self.memory.close()
        self.data_dir.close()
        self.listening.close()


def open_member(config: Config) -> Opened:
    """Bind the port, lock the data directory and recover its state. This blocks on disk I/O.

    The port is bound first, so that a port conflict leaves no files behind.

    Raises:
        ConfigError: The port or the directory is unavailable, or the directory is unusable.
    """
    listening = bind(config.addr, "--addr")
    try:
        data_dir = _own_directory(config)
        try:
            return Opened(config, listening, data_dir, MainMemory.open(config))
        except BaseException:
            data_dir.close()
            raise
    except BaseException:
        listening.close()
        raise


class Member:
    """A running member. Create one with `Member.start`."""

    def __init__(
        self, url: str, node: Node, peers: Peers, front: HttpServer, hub: EventHub
    ) -> None:
        self.url = url
        self.node = node
        self._peers = peers
        self._front = front
        self._hub = hub

    @classmethod
    async def start(
        cls,
        opened: Opened,
        halted: Callable[[], None],
        *,
        transitions_at: int = logging.INFO,
        routes: Sequence[Route] = (),
        replaced: bool = False,
        most_connections: int = 1 << 20,
        offloads: bool = False,
    ) -> Member:
        """Start serving on the running event loop.

        Args:
            resources: The result of `open_member`.
            on_halt: Called after a fatal storage error. The member must then be stopped.
            transition_log_level: The log level of line transitions.
            routes: Additional HTTP routes.
            expect_replacement: Whether unreachable members on this host are likely to be replaced
                soon. If so, calls wait for them instead of failing immediately.
            max_connections: The maximum number of HTTP connections.
            offload_parsing: Whether a child process may parse large request bodies.
        """
        config, memory = opened.config, opened.memory
        if len(memory.members_file.members.names) > 1:
            await memory.wait_for_epoch()
        counted, hub = Metrics(), EventHub()
        tls = TlsContexts(config.tls) if config.tls else None
        node = Node(config, memory, counted, hub, halted, transitions_at=transitions_at)
        kept = memory.members_file.state
        me = Hello(kept.me, config.node_id, kept.cluster, memory.epoch, config.url)
        client_ssl = tls.client if tls else None
        peers = Peers(me, node, config.cluster_secret, client_ssl, slow_motion=config.classroom)
        if replaced:
            peers.on_out_of_reach = _told_later(peers, config.addr.host)
        front = HttpServer(NAME, most_connections)
        handlers = Handlers(node, counted, config.scheme, config.cluster_secret, offloads=offloads)
        own = (*handlers.routes(), *routes)
        front.serve(
            Api(
                NAME,
                (
                    *health.with_common_routes(
                        node, hub, _PAGES, own, "Coherent cache", __version__
                    ),
                    *handlers.peer_routes(),
                    Route(
                        "GET", "/readyz", handlers.readyz, "Check whether the node is ready", None
                    ),
                    Route("GET", LINK_PATH, peers.links.accept, "", None, streams=True),
                ),
                counted,
                origins=Origins(config.scheme, config.addr, config.advertise_addr or config.addr),
                tokens=Tokens.load(config.tokens_file, NAME) if config.tokens_file else None,
                max_body_bytes=config.max_body_bytes,
            )
        )
        node.start(peers)
        await front.listen(opened.listening, tls.server if tls else None)
        log.info("node %s listening on %s", config.node_id, config.url)
        return cls(config.url, node, peers, front, hub)

    @property
    def connected(self) -> frozenset[str]:
        """The names of the members that this member is connected to."""
        return self._peers.connected

    async def stop(self) -> None:
        """Evict all lines, save logged writes and close all connections, within 4.5 s."""
        try:
            async with asyncio.timeout(HAND_OVER_WITHIN_S):
                await self.node.stop()
        except TimeoutError:
            log.warning("stopped before all writes reached the store: they remain in the log")
            await self.node.abandon()
        self._hub.close()
        await self._peers.links.stop()  # First, because the server waits for its handlers.
        await self._front.stop(CLOSE_WITHIN_S)


def _told_later(peers: Peers, host: str) -> Callable[[str, str], None]:
    """Wrap `peers.on_unreachable` to give members on `host` time to be replaced."""
    tell = peers.on_out_of_reach
    loop = asyncio.get_running_loop()

    def after_a_while(name: str, why: str) -> None:
        if name not in peers.connected:
            tell(name, why)

    def out_of_reach(name: str, why: str) -> None:
        near = urlsplit(peers.places.get(name, name)).hostname == host
        loop.call_later(BACK_WITHIN_S if near else 0, after_a_while, name, why)

    return out_of_reach


def bind(addr: Address, flag: str) -> socket.socket:
    """Return a listening socket, or raise a `ConfigError` that mentions `flag`."""
    try:
        return process.bind(addr, flag)
    except process.PortInUseError as e:
        raise PortTaken(str(e)) from e


def _own_directory(config: Config) -> DataDir:
    try:
        return open_directory(config.data_dir, identity(config))
    except DirectoryInUseError as e:
        raise PlaceTaken(str(e)) from None


class PlaceTaken(ConfigError):
    """Another process holds the port or the data directory, and may release it soon."""


class PortTaken(PlaceTaken):
    """Another process is listening on the port."""


def identity(config: Config) -> Identity:
    """Return the identity to store in this member's data directory."""
    return Identity("mesi_cache", f"{config.node_id} at {config.url}", fingerprint(config.members))
