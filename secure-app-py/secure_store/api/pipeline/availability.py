"""Admission of requests while the node's data is missing or may be outdated.

Such a node must not report that a key or a token does not exist, because Terraform, for example,
takes a 404 to mean that nothing is deployed. It responds with 503, as a sealed Vault does.

Unlike Vault, a single node needs no initialization by an operator. An empty node therefore serves
requests unless it has evidence that a pair exists.
"""

from secure_store.api.pipeline import access
from secure_store.api.pipeline.error_mapping import RETRY_HEADERS
from secure_store.api.pipeline.forwarding import is_always_forwarded, should_forward
from secure_store.api.pipeline.request import RequestContext
from secure_store.api.service import Availability
from secure_store.core.access.tokens import TOKEN_PREFIX
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.http.health import not_ready
from secure_store.vendor.nodekit.http.routes import Route


def admit(route: Route, context: RequestContext) -> None:
    """Authenticate a request and check that the node can serve it.

    Raises:
        ApiError: 400, 401 or 429 for a bad token, 421 if only the primary can serve the request,
            or 503 if this node cannot serve it now.
    """
    availability = context.service.routing.availability()
    if availability is Availability.EMPTY and not _expects_cluster(route, context):
        availability = Availability.SERVING  # A single node starts its cluster at the first write.
    if route.permission is not None:
        try:
            access.authenticate(context)
        except ApiError as e:
            has_credentials = route.dialect is not None or "Authorization" in context.headers
            if e.status == 400 or not has_credentials:
                raise
            if availability is Availability.SERVING:
                _redirect_if_token_may_be_new(route, context)
                raise
            raise not_ready(availability.value) from None  # The token may be valid elsewhere.
    if is_always_forwarded(route):  # Decide this before a large body is parsed.
        access.require_primary(context.service)
    if availability is Availability.SERVING or route.is_node_specific or not route.needs_data:
        return
    read_from = context.headers.get("X-Read-From")
    if availability is Availability.NO_LEASE and read_from == "any" and not route.is_write:
        return
    if route.is_write or read_from == "primary":
        access.require_primary(context.service)
    if availability is Availability.CONFLICT and route.is_write:
        raise ApiError(503, context.service.routing.conflict(), headers=RETRY_HEADERS)
    raise not_ready(availability.value)


def _redirect_if_token_may_be_new(route: Route, context: RequestContext) -> None:
    """Raise a 421 or a 503 if a disconnected replica may have missed a login or a renewal.

    This also replaces a 429, which would make a client discard a valid token. The primary applies
    its own rate limit.
    """
    routing = context.service.routing
    is_current = routing.accepts_writes() or routing.connected_primary_url()
    is_local = route.is_node_specific or not route.needs_data  # Only this node can respond.
    if is_current or is_local or not access.request_token(context).startswith(TOKEN_PREFIX):
        return
    context.detail = access.UNVERIFIED_TOKEN
    error = access.not_primary_error(context.service)
    # After a 421, the caller would try to forward this unauthenticated request without a link.
    if should_forward(route, context, error):
        raise ApiError(503, "Primary is not reached", headers=RETRY_HEADERS, reason=context.detail)
    raise error


def _expects_cluster(route: Route, context: RequestContext) -> bool:
    """Return whether a request must not be served by a new node that could start its own cluster.

    Terraform cannot send `X-Existing-Cluster`, and would recreate every resource after a 404. For
    its requests, a pinned peer certificate shows that the node is meant to be part of a pair.
    """
    if context.headers.get("X-Existing-Cluster") == "true":
        return True
    return is_always_forwarded(route) and context.service.routing.has_pinned_peer
