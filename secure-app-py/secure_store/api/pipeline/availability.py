"""Admission of requests while the node's data is missing or may be outdated.

Such a node must not report that a key or a token does not exist, because Terraform, for example,
takes a 404 to mean that nothing is deployed. It responds with 503, as a sealed Vault does.
"""

from secure_store.api.pipeline import access
from secure_store.api.pipeline.forwarding import is_always_forwarded
from secure_store.api.pipeline.request import RequestContext
from secure_store.node.results import RETRY_HEADERS, Availability
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.http.health import not_ready
from secure_store.vendor.nodekit.http.routes import Route


def admit(route: Route, context: RequestContext) -> None:
    """Authenticate a request and check that the node can serve it.

    Raises:
        ApiError: 400, 401 or 429 for a bad token, 421 if only the primary can serve the request,
            or 503 if this node cannot serve it now.
    """
    availability = context.node.routing.availability()
    if route.permission is not None:
        try:
            access.authenticate(context)
        except ApiError as e:
            has_credentials = route.dialect is not None or "Authorization" in context.headers
            if e.status == 400 or not has_credentials or availability is Availability.SERVING:
                raise
            # The token may be valid elsewhere.
            raise not_ready(context.node.routing.describe_availability()) from None
    if is_always_forwarded(route):  # Decide this before a large body is parsed.
        access.require_primary(context.node)
    if availability is Availability.SERVING or route.is_node_specific or not route.needs_data:
        return
    if route.is_write or context.headers.get("X-Read-From") == "primary":
        access.require_primary(context.node)
    if availability is Availability.CONFLICT and route.is_write:
        raise ApiError(503, context.node.routing.conflict(), headers=RETRY_HEADERS)
    raise not_ready(context.node.routing.describe_availability())
