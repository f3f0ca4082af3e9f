"""The route through which the dashboard reads Raft's state in classroom mode."""

from collections.abc import Callable

import msgspec

from lock_manager.node.raft_view import RaftObserver, RaftView
from lock_manager.vendor.nodekit.http.errors import ApiError
from lock_manager.vendor.nodekit.http.json_body import convert_query
from lock_manager.vendor.nodekit.http.request import Request
from lock_manager.vendor.nodekit.http.routes import Route
from lock_manager.vendor.nodekit.peers.forwarding import Forwarder


class RaftQuery(msgspec.Struct, forbid_unknown_fields=True):
    """The query of `GET /raft`.

    Attributes:
        node: The node to describe. The default is the node that receives the request.
            Example: "node1"
    """

    node: str = ""


def raft_route(
    observer: RaftObserver,
    node_id: str,
    peer_urls: Callable[[], dict[str, str]],
    forwarder: Forwarder,
) -> Route:
    """Return the `GET /raft` route of the node `node_id`."""

    async def raft(request: Request) -> None:
        name = convert_query(request.query(), RaftQuery).node
        if name in ("", node_id):
            request.respond(msgspec.json.encode(observer.view()))
        elif (url := peer_urls().get(name)) is not None:
            request.target = "/raft"
            await forwarder.forward(request, url)
        else:
            raise ApiError(404, "Not a member", id=name)

    return Route(
        "GET",
        "/raft",
        raft,
        "Get a node's timer, log and recent messages",
        description="The dashboard draws Raft from this data. The route exists only with "
        "`--classroom`.",
        query=RaftQuery,
        response_types=(RaftView,),
        responses={
            200: "Success",
            400: "Invalid request",
            404: "There is no such node",
            503: "The named node is unreachable",
        },
    )
