"""Assembly of a running cluster member from its socket, storage, driver, peers and HTTP server.

`server.py` runs a member as a program, and `embedded/` runs one inside another program. This module
therefore leaves all process-wide state alone: signals, logging configuration, the event loop policy
and the garbage collector.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

from mesi_cache import __version__
from mesi_cache.api import cluster_responses, documented_responses
from mesi_cache.api.route_table import build_routes
from mesi_cache.api.routes import Handlers
from mesi_cache.config import Address, Config, ConfigError
from mesi_cache.core.near.messages import PATH as NEAR_PATH
from mesi_cache.metrics import Metrics
from mesi_cache.node import NodeDriver
from mesi_cache.node.lifecycle.gate import wait_at_gate
from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.storage.directory.data_dir import DirectoryInUseError
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.store_factory import store_kind
from mesi_cache.transport.peers import LINK_PATH, PeerHello, Peers
from mesi_cache.vendor.nodekit.config.tls import TlsContexts
from mesi_cache.vendor.nodekit.http import health
from mesi_cache.vendor.nodekit.http.application import Api
from mesi_cache.vendor.nodekit.http.auth import Tokens
from mesi_cache.vendor.nodekit.http.errors import ApiError
from mesi_cache.vendor.nodekit.http.events import EventHub
from mesi_cache.vendor.nodekit.http.origins import Origins
from mesi_cache.vendor.nodekit.http.routes import Route
from mesi_cache.vendor.nodekit.http.server import HttpServer
from mesi_cache.vendor.nodekit.http.static import StaticFiles
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition
from mesi_cache.vendor.nodekit.lifecycle.gate import waiting_routes
from mesi_cache.vendor.nodekit.observability.common_metrics import CommonMetrics
from mesi_cache.vendor.nodekit.system import process

log = logging.getLogger(__name__)

STOP_TIMEOUT_S = 3.0
CLOSE_TIMEOUT_S = 1.5
REPLACEMENT_TIMEOUT_S = 5.0
SERVER_NAME = "mesi-cache"  # The value of the Server header.
_DASHBOARD_FILES = StaticFiles("mesi_cache.dashboard")


def open_member(config: Config, *, is_embedded: bool = False) -> MemberResources:
    """Bind the port, lock the data directory, and open it if it is usable. This blocks on disk I/O.

    The port is bound first, so that a port conflict leaves no files behind.

    Raises:
        ConfigError: The port or the directory is unavailable, or waiting cannot repair the data.
    """
    with ExitStack() as cleanup, _as_config_error(config):
        listener = bind(config.addr, "--addr")
        cleanup.callback(listener.close)
        resources = MemberResources(config, listener, is_embedded=is_embedded)
        cleanup.callback(resources.close)
        resources.open_if_usable()
        cleanup.pop_all()
    return resources


@contextmanager
def _as_config_error(config: Config) -> Iterator[None]:
    try:
        yield
    except DirectoryInUseError as e:
        raise SlotInUseError(str(e)) from None
    except OSError as e:
        raise ConfigError(f"{e.filename or config.data_dir}: {e.strerror or e}") from e


class Member:
    """A member on the running event loop.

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

    Attributes:
        node: The member's runtime, or None until `start` has opened the data directory.
    """

    def __init__(
        self,
        resources: MemberResources,
        on_halt: Callable[[], None],
        *,
        transition_log_level: int = logging.INFO,
        routes: Sequence[Route] = (),
        expect_replacement: bool = False,
        max_connections: int = 1 << 20,
        offload_parsing: bool = False,
        hosted_by: str = "",
    ) -> None:
        config = resources.config
        self.url = config.url
        self.node: NodeDriver | None = None
        self._resources = resources
        self._on_halt = on_halt
        self._transition_log_level = transition_log_level
        self._routes = routes
        self._expect_replacement = expect_replacement
        self._offload_parsing = offload_parsing
        self._hosted_by = hosted_by
        self._peers: Peers | None = None
        self._metrics, self._hub = Metrics(), EventHub()
        self._tls = TlsContexts(config.tls) if config.tls else None
        self._tokens = Tokens.load(config.tokens_file, SERVER_NAME) if config.tokens_file else None
        self._server = HttpServer(SERVER_NAME, max_connections)
        self._common_metrics = CommonMetrics(
            SERVER_NAME,
            config.node_id,
            __version__,
            [config.data_dir],
            self._tls.certificate_expiry if self._tls else dict,
            lambda: resources.lifecycle.state,
        )

    async def start(self, stop_event: asyncio.Event) -> NodeDriver | None:
        """Wait until the data directory is usable, and start serving.

        Returns:
            The node, or None if `stop_event` has ended the wait.

        Raises:
            ConfigError: The directory cannot be used, and waiting does not help.
        """
        resources = self._resources
        if (memory := resources.memory) is None:
            client_ssl = self._tls.client if self._tls else None
            if not await wait_at_gate(resources, client_ssl, stop_event, self._listen_at_gate):
                return None
            with _as_config_error(resources.config):
                if resources.lifecycle.condition is Condition.DAMAGED:
                    resources.lifecycle.renew(await asyncio.to_thread(resources.discard_data))
                memory = await asyncio.to_thread(resources.open_memory)
        if len(memory.members_file.members.names) > 1:
            await memory.epoch_file.wait_for_clock()
        await resources.lifecycle.start(memory.position, resources.data_dir.is_lock_lost)
        self.node = self._start_node(memory)
        await self._listen()
        log.info(
            "node %s listening on %s",
            resources.config.node_id,
            self.url,
            extra={"event": "listening"},
        )
        return self.node

    async def _listen(self) -> None:
        await self._server.listen(self._resources.listener, self._tls.server if self._tls else None)

    async def _listen_at_gate(self, link_route: Route) -> None:
        def not_ready() -> ApiError:
            return health.not_ready(
                self._resources.lifecycle.not_ready_reason or "starting", definite=True
            )

        routes = (*waiting_routes(self._common_metrics), link_route, *self._routes)
        self._server.serve(
            Api(SERVER_NAME, routes, self._metrics, tokens=self._tokens, fallback_error=not_ready)
        )
        await self._listen()

    def _start_node(self, memory: MainMemory) -> NodeDriver:
        resources, metrics, hub, tokens = self._resources, self._metrics, self._hub, self._tokens
        config = resources.config
        node = NodeDriver(
            config,
            memory,
            metrics,
            hub,
            self._on_halt,
            transition_log_level=self._transition_log_level,
            replacement_ms=int(REPLACEMENT_TIMEOUT_S * 1000) if self._expect_replacement else 0,
        )
        state = memory.members_file.state
        hello = PeerHello(
            state.me,
            config.node_id,
            state.cluster,
            memory.epoch_file.epoch,
            config.url,
            hosted_by=self._hosted_by,
            store=store_kind(config),
        )
        peers = self._peers = Peers(
            hello,
            node,
            config.cluster_secret,
            self._tls.client if self._tls else None,
            slow_motion=config.classroom,
            tokens=tokens,
            clock=memory.clock,
            lifecycle=resources.lifecycle,
        )
        if self._expect_replacement:
            peers.on_unreachable = _delay_unreachable(peers, config.addr.host)
        handlers = Handlers(
            node,
            metrics,
            config.scheme,
            config.cluster_secret,
            offload_parsing=self._offload_parsing,
        )
        all_routes = (*build_routes(handlers), *self._routes)
        self._server.serve(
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
                        status_types=(cluster_responses.Status,),
                        metrics_types=(documented_responses.NodeMetrics,),
                        current_warnings=node.warnings,
                        common_metrics=self._common_metrics,
                    ),
                    *handlers.peer_routes(),
                    Route(
                        "GET", "/readyz", handlers.readyz, "Check whether the node is ready", None
                    ),
                    Route("GET", LINK_PATH, peers.links.accept, "", None, streams=True),
                    Route("GET", NEAR_PATH, node.near_sessions.accept, "", streams=True),
                ),
                metrics,
                nat=config.nat(config.advertise_addr or config.addr),
                origins=Origins(config.scheme, config.addr, config.advertise_addr or config.addr),
                tokens=tokens,
                max_body_bytes=config.max_body_bytes,
            )
        )
        node.start(peers, resources)
        return node

    @property
    def connected(self) -> frozenset[str]:
        """The URLs of the members that this member is connected to."""
        links = self._peers.links.outgoing.values() if self._peers else ()
        return frozenset(link.hello.url for link in links)

    async def stop(self, linger_s: float = 0.0) -> None:
        """Hand over the keys, save logged writes and close all connections, within 4.5 s.

        If other members have taken over, requests get a definite 503 for `linger_s` before the
        connections close. A write that hits a closing connection would have an unknown outcome.
        """
        if self.node is None or self._peers is None:
            await self._resources.lifecycle.stop()
            await self._server.stop(CLOSE_TIMEOUT_S)
            return
        deadline = asyncio.get_running_loop().time() + STOP_TIMEOUT_S
        try:
            async with asyncio.timeout_at(deadline):
                await self.node.stop()
        except TimeoutError:
            log.warning("stopped before all writes reached the store: they remain in the log")
            await self.node.abandon()
        self._resources.lifecycle.announce()  # The peers record the final position.
        if linger_s and self.node.has_handed_over:
            await asyncio.sleep(min(linger_s, deadline - asyncio.get_running_loop().time()))
        self._hub.close()
        await self._peers.links.stop()  # The server would otherwise wait for the link handlers.
        await asyncio.gather(self._server.stop(CLOSE_TIMEOUT_S), self._resources.lifecycle.stop())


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


class SlotInUseError(ConfigError):
    """Another process holds the port or the data directory, and may release it soon."""


class PortInUseError(SlotInUseError):
    """Another process is listening on the port."""
