"""Assembly of a running cluster member from its socket, storage, driver, peers and HTTP server.

`server.py` runs a member as a program, and `embedded/` runs one inside another program. This module
therefore leaves all process-wide state alone: signals, logging configuration, the event loop policy
and the garbage collector.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

from mesi_cache.api import documented_responses
from mesi_cache.api.route_table import build_routes
from mesi_cache.api.routes import Handlers
from mesi_cache.config import Config, ConfigError
from mesi_cache.core.near_messages import PATH as NEAR_PATH
from mesi_cache.core.version import __version__
from mesi_cache.metrics import Metrics
from mesi_cache.node import cluster_responses
from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.node.node import NodeDriver
from mesi_cache.storage.damage import fresh_start
from mesi_cache.transport.peers import LINK_PATH, LINK_SERVICE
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
from mesi_cache.vendor.nodekit.lifecycle.gate import Inquiries, wait_until_usable, waiting_routes
from mesi_cache.vendor.nodekit.observability.common_metrics import CommonMetrics
from mesi_cache.vendor.nodekit.system import remedies
from mesi_cache.vendor.nodekit.system.data_dir import DirectoryInUseError
from mesi_cache.vendor.nodekit.system.process import PortInUseError, bind
from mesi_cache.vendor.nodekit.system.threads import run_in_thread

log = logging.getLogger(__name__)

STOP_TIMEOUT_S = 3.0
CLOSE_TIMEOUT_S = 1.5
REPLACEMENT_TIMEOUT_MS = 5_000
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
    """Turn the errors of a start into refusals, which offer a fresh start if that would help."""
    try:
        with remedies.offering(fresh_start(config)):
            yield
    except (DirectoryInUseError, PortInUseError) as e:
        raise SlotInUseError(str(e)) from None
    except OSError as e:
        raise ConfigError(f"{e.filename or config.data_dir}: {e.strerror or e}") from e


class Member:
    """A member on the running event loop.

    Args:
        resources: The result of `open_member`.
        on_halt: Called after a fatal error. The member must then be stopped.
        routes: Additional HTTP routes.
        expect_replacement: Whether unreachable members on this host are likely to be replaced
            soon. If so, calls wait for them instead of failing immediately.
        max_connections: The maximum number of HTTP connections.
        hosted_by: For a stand-in, the URL of the member whose process it runs in.

    Attributes:
        node: The member's runtime, or None until `start` has opened the data directory.
    """

    def __init__(
        self,
        resources: MemberResources,
        on_halt: Callable[[], None],
        *,
        routes: Sequence[Route] = (),
        expect_replacement: bool = False,
        max_connections: int = 1 << 20,
        hosted_by: str = "",
    ) -> None:
        config = resources.config
        self.url = config.url
        self.node: NodeDriver | None = None
        self.resources = resources
        self._on_halt = on_halt
        self._routes = routes
        self._metrics, self._hub = Metrics(), EventHub()
        self._tls = TlsContexts(config.tls) if config.tls else None
        self._tokens = Tokens.load(config.tokens_file, SERVER_NAME) if config.tokens_file else None
        self._create_node = partial(
            NodeDriver,
            node_metrics=self._metrics,
            events=self._hub,
            on_halt=on_halt,
            tokens=self._tokens,
            hosted_by=hosted_by,
            replacement_ms=REPLACEMENT_TIMEOUT_MS if expect_replacement else 0,
        )
        self._server = HttpServer(
            SERVER_NAME, max_connections, Origins(config.scheme, config.access)
        )
        self._common_metrics = CommonMetrics(
            SERVER_NAME,
            config.node_id,
            __version__,
            [config.data_dir],
            self._tls.certificate_expiry if self._tls else dict,
            lambda: resources.lifecycle.state,
        )

    async def start(self, stop_event: asyncio.Event) -> NodeDriver | None:
        """Run the steps of a start in order, for both standalone and embedded nodes.

        Returns:
            The node, or None if `stop_event` has ended the wait.

        Raises:
            ConfigError: The directory cannot be used, and waiting does not help.
        """
        resources, lifecycle = self.resources, self.resources.lifecycle
        client_ssl = self._tls.client if self._tls else None

        # 1. `open_member` has bound the port, locked and inspected the directory, and opened the
        # storage unless it is damaged or unreadable.
        if (memory := resources.memory) is None:
            with _as_config_error(resources.config):
                # 2. Change nothing until the files are back, or the peers prove that they have all
                # keys. In the latter case, set the damaged files aside.
                if not await self._wait_at_gate(client_ssl, stop_event):
                    return None
                if lifecycle.condition is Condition.DAMAGED:
                    lifecycle.renew(await run_in_thread(resources.discard_data))
                memory = await run_in_thread(resources.open_memory)

        # 3. Wait until the wall clock reaches the new epoch. If the disk is lost, the next start
        # takes its epoch from the clock, and that epoch must be higher.
        if len(memory.members_file.members.names) > 1:
            await memory.epoch_file.wait_for_clock()

        # 4. Build the node with a suspended core, switch to its facts, and store the directory ID.
        node = self._create_node(resources, memory, client_ssl=client_ssl)
        lifecycle.open(node.guard)
        try:
            await lifecycle.wait_until_recorded()
        except asyncio.CancelledError:
            await node.peers.links.stop()  # The links already watch the cluster secret's file.
            raise

        # 5. Dial the peers and accept requests. The guard resumes the core once the peers' reports
        # allow that, after it has given up an empty or outdated directory.
        self._install_routes(node)
        node.start()
        self.node = node
        await self._listen()
        log.info(
            "mesi-cache %s node %s listening on %s",
            __version__,
            resources.config.node_id,
            self.url,
            extra={"event": "listening"},
        )
        return node

    async def _listen(self) -> None:
        self.resources.config.access.log_mode()
        await self._server.listen(self.resources.listener, self._tls.server if self._tls else None)

    async def _wait_at_gate(
        self, client_ssl: ssl.SSLContext | None, stop_event: asyncio.Event
    ) -> bool:
        """Wait until the files are back or may be given up. Return False if the node must stop."""
        resources, lifecycle = self.resources, self.resources.lifecycle
        inquiries = Inquiries(
            lifecycle,
            LINK_SERVICE,
            resources.peer_urls(),
            path=LINK_PATH,
            secret=resources.config.cluster_secret,
            client_ssl=client_ssl,
        )

        def not_ready() -> ApiError:
            return health.not_ready(lifecycle.not_ready_reason or "starting", definite=True)

        link_route = Route("GET", LINK_PATH, inquiries.accept, "", None, streams=True)
        routes = (*waiting_routes(self._common_metrics), link_route, *self._routes)
        self._server.serve(
            Api(SERVER_NAME, routes, self._metrics, tokens=self._tokens, fallback_error=not_ready)
        )
        return await wait_until_usable(
            lifecycle, resources.inspect, inquiries, stop_event=stop_event, listen=self._listen
        )

    def _install_routes(self, node: NodeDriver) -> None:
        config, metrics = self.resources.config, self._metrics
        handlers = Handlers(
            node,
            metrics,
            config.scheme,
            config.cluster_secret,
            has_http_origin=config.has_http_origin,
            offload_parsing=not self.resources.is_embedded,  # That starts a child process.
            log_level=logging.DEBUG if self.resources.is_embedded else logging.INFO,
        )
        all_routes = (*build_routes(handlers), *self._routes)
        self._server.serve(
            Api(
                SERVER_NAME,
                (
                    *health.with_common_routes(
                        node,
                        self._hub,
                        _DASHBOARD_FILES,
                        all_routes,
                        "Coherent cache",
                        __version__,
                        status_types=(cluster_responses.Status,),
                        metrics_types=(documented_responses.NodeMetrics,),
                        error_type=documented_responses.Error,
                        current_warnings=node.warnings,
                        cluster_id=node.cluster_id,
                        common_metrics=self._common_metrics,
                    ),
                    *handlers.peer_routes(),
                    Route("GET", LINK_PATH, node.peers.links.accept, "", None, streams=True),
                    Route("GET", NEAR_PATH, node.near_sessions.accept, "", streams=True),
                ),
                metrics,
                nat=config.nat(config.advertise_addr or config.addr),
                tokens=self._tokens,
                max_body_bytes=config.max_body_bytes,
            )
        )

    @property
    def connected(self) -> frozenset[str]:
        """The URLs of the members that this member is connected to."""
        links = self.node.peers.links.outgoing.values() if self.node else ()
        return frozenset(link.hello.url for link in links)

    async def stop(self, linger_s: float = 0.0) -> None:
        """Hand over the keys, save logged writes and close all connections, within 4.5 s.

        If other members have taken over, requests get a definite 503 for `linger_s` before the
        connections close. A write that hits a closing connection would have an unknown outcome.
        """
        if self.node is None:
            await self.resources.lifecycle.close()
            await self._server.stop(CLOSE_TIMEOUT_S)
            return
        deadline = asyncio.get_running_loop().time() + STOP_TIMEOUT_S
        try:
            async with asyncio.timeout_at(deadline):
                await self.node.stop()
        except TimeoutError:
            log.warning("stopped before all writes reached the store: they remain in the log")
            await self.node.abandon()
        self.resources.lifecycle.announce()  # The peers record the final position.
        if linger_s and self.node.has_handed_over:
            await asyncio.sleep(min(linger_s, deadline - asyncio.get_running_loop().time()))
        self._hub.close()
        await self.node.peers.links.stop()  # The server would otherwise wait for the link handlers.
        await asyncio.gather(self._server.stop(CLOSE_TIMEOUT_S), self.resources.lifecycle.close())


class SlotInUseError(ConfigError):
    """Another process holds the port or the data directory, and may release it soon."""
