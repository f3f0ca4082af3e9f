"""The assembly of the node's HTTP API from its routes and their handlers."""

from collections.abc import Callable, Sequence

from message_queue import __version__
from message_queue.api.access import Access
from message_queue.api.backup import BackupHandlers, backup_routes
from message_queue.api.handlers import Handlers
from message_queue.api.overview import OverviewHandler
from message_queue.api.route_table import route_table
from message_queue.api.status_schemas import NodeMetrics, NodeStatus
from message_queue.api.stream import Streams
from message_queue.api.topics import TopicHandlers, topic_routes
from message_queue.config import Config
from message_queue.metrics import Metrics
from message_queue.node.service import NodeService
from message_queue.vendor.nodekit.http import health
from message_queue.vendor.nodekit.http.application import Api
from message_queue.vendor.nodekit.http.auth import Tokens
from message_queue.vendor.nodekit.http.events import EventHub
from message_queue.vendor.nodekit.http.routes import Route
from message_queue.vendor.nodekit.http.static import StaticFiles
from message_queue.vendor.nodekit.observability.common_metrics import CommonMetrics
from message_queue.vendor.nodekit.peers.proxy import PeerProxy

NAME = "message-queue"


def build_api(
    service: NodeService,
    config: Config,
    metrics: Metrics,
    events: EventHub,
    streams: Streams,
    tokens: Tokens | None = None,
    peer_routes: Sequence[Route] = (),
    peers: PeerProxy | None = None,
    create_api: Callable[..., Api] = Api,
    current_warnings: Callable[[], Sequence[str]] = tuple,
    common_metrics: CommonMetrics | None = None,
    cluster_id: Callable[[], str] = str,
) -> Api:
    """Build the API that the node's HTTP server serves.

    Args:
        service: The node's operations.
        config: The node's configuration.
        metrics: The node's counters.
        events: The source of `/events`.
        streams: The handler of `/stream`.
        tokens: The accepted tokens and their permissions, or None to allow every request.
        peer_routes: Routes that do their own authentication, such as those for peers.
        peers: Access to the other nodes, for the dashboard's cluster-wide routes.
        create_api: `Api`, or a subclass that adds another protocol.
        current_warnings: Returns the warnings for `/readyz` that can change while the node runs.
        common_metrics: The source of the metrics that all services share.
        cluster_id: Returns the cluster's ID for `/readyz`.
    """
    access = Access(tokens)
    queue_routes = route_table(Handlers(service, metrics, streams, access))
    queue_routes += topic_routes(TopicHandlers(service, access))
    queue_routes += backup_routes(BackupHandlers(service))
    if peers is not None:
        url = f"{config.scheme}://{config.public_addr}"
        queue_routes += (
            OverviewHandler(
                config.node_id, service.local_queue_stats, service.explain_queues, peers, access
            ).route(),
            peers.route(config.node_id, url, service.status),
        )
    dashboard_files = StaticFiles("message_queue.dashboard")
    public_routes = health.with_common_routes(
        service,
        events,
        dashboard_files,
        queue_routes,
        "Message queue",
        __version__,
        current_warnings=current_warnings,
        cluster_id=cluster_id,
        status_types=(NodeStatus,),
        metrics_types=(NodeMetrics,),
        common_metrics=common_metrics,
    )
    # The metrics name queues, and the routes under /admin affect all queues.
    public_routes = tuple(
        access.cluster_wide(route) if route.path.startswith(("/admin/", "/metrics")) else route
        for route in public_routes
    )
    return create_api(
        NAME,
        (*public_routes, *peer_routes),
        metrics,
        nat=config.nat(config.public_addr),
        tokens=tokens,
        max_body_bytes=config.max_body_bytes,
    )
