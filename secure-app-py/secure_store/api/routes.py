"""The route table, and the handlers for status, health, metrics and the dashboard."""

from collections.abc import Mapping
from contextlib import nullcontext

from aiohttp import web

from secure_store.api import administration
from secure_store.api.credentials import adoption, approles, tokens
from secure_store.api.keys import operations, watch
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, json_response
from secure_store.api.reference import responses
from secure_store.api.reference.openapi import build_document, define_route
from secure_store.api.schemas import (
    AdoptBody,
    AuditQuery,
    CheckQuery,
    ChildTokenBody,
    DeleteBody,
    EventsQuery,
    GetQuery,
    KeyQuery,
    ListQuery,
    PolicyBody,
    PromoteBody,
    RenewBody,
    RevokeBody,
    RotateBody,
    SetBody,
    TokenBody,
    TokensQuery,
    TxnBody,
    VersionBody,
    WatchQuery,
)
from secure_store.node.events import Subscriber
from secure_store.vendor.nodekit.http import health
from secure_store.vendor.nodekit.http.json_body import convert_query
from secure_store.vendor.nodekit.http.routes import Route
from secure_store.vendor.nodekit.http.static import DASHBOARD_HEADERS, DOCS_HEADERS, StaticFiles

_DASHBOARD_FILES = StaticFiles("secure_store.dashboard")


def status(context: RequestContext) -> Response:
    """Return the status of this node."""
    return json_response(context.node.health.status())


def replication(context: RequestContext) -> Response:
    """Return the replication status."""
    return json_response(context.node.health.replication())


def healthz(context: RequestContext) -> Response:
    """Report that the process is alive."""
    return json_response({"status": "alive"})


def readyz(context: RequestContext) -> Response:
    """Report that the node can serve requests, or raise a 503 with the reason."""
    state = context.node.health
    body = health.encode_readiness(
        state.not_ready_reason(), state.readiness_warnings(), state.cluster_id
    )
    return Response(body, headers=context.read_headers())


def metrics(context: RequestContext) -> Response:
    """Return the metrics as JSON or in the Prometheus text format."""
    output_format = context.query().get("format")
    if output_format is None and health.prefers_text(context.headers.get("Accept")):
        output_format = "prometheus"
    if output_format == "prometheus":
        return Response(context.node.health.metrics_prometheus(), content_type=health.PROMETHEUS)
    return json_response(context.node.health.metrics_json())


async def events(context: RequestContext, request: web.BaseRequest) -> web.StreamResponse:
    """Stream events. A client that selects kinds also gets the peer's, unless it sets `here`."""
    node, principal = context.node, context.principal
    query = convert_query(context.query(), EventsQuery)
    node.events.check_capacity()
    access.audit_request(context, 200)
    kinds = frozenset(query.kinds.split(",")) if query.kinds else None
    subscriber = Subscriber(
        principal,
        lambda: node.authenticator.is_still_valid(principal),
        kinds,
        now_ms=node.clock.now_ms,
    )
    is_local_only = query.here or kinds is None
    feed = node.dashboard
    with nullcontext() if is_local_only else feed.relay_peer_events(subscriber, context.headers):
        return await node.events.serve(request, subscriber, feed.on_subscribe)


def openapi(context: RequestContext) -> Response:
    """Return the OpenAPI document."""
    return Response(_DOCUMENT)


def docs(context: RequestContext) -> Response:
    """Return the HTML page of the interactive API documentation."""
    body, content_type = _DASHBOARD_FILES.find("docs.html")
    return Response(body, headers=DOCS_HEADERS, content_type=content_type)


def dashboard(context: RequestContext) -> Response:
    """Return the dashboard's HTML page."""
    return _static_file("index.html")


def page_file(context: RequestContext) -> Response:
    """Return one of the dashboard's static files."""
    return _static_file(context.path_params["file"])


def demo_tokens_route(tokens: Mapping[str, str]) -> Route:
    """Return a public route that maps each active demo token to its role.

    The demo tokens are published in the README and work only on a loopback address, so the route
    reveals nothing. `tokens` must be empty if they are disabled.
    """
    return define_route(
        "GET",
        "/demo_tokens",
        lambda _: json_response(dict(tokens)),
        is_public=True,
        is_probe=True,
        action="demo_tokens",
    )


def _static_file(name: str) -> Response:
    body, content_type = _DASHBOARD_FILES.find(name)
    return Response(body, headers=DASHBOARD_HEADERS, content_type=content_type)


_SSE = ("text/event-stream",)
_KEY_ERRORS = (404,)
_WRITE_ERRORS = (409, 422)
_READ_HEADERS = ("ETag", "X-Replication")
_WRITE_HEADERS = ("ETag", "X-Replication", "Idempotent-Replay")

ROUTES = (
    define_route(
        "GET",
        "/get",
        operations.get,
        "Read a value",
        query=GetQuery,
        response=responses.Value,
        error_statuses=(304, 404, 412),
        headers=_READ_HEADERS,
    ),
    define_route(
        "POST",
        "/set",
        operations.set_value,
        "Write a value",
        body=SetBody,
        response=responses.Stored,
        error_statuses=(412, 507, *_WRITE_ERRORS),
        headers=_WRITE_HEADERS,
        is_write=True,
    ),
    define_route(
        "POST",
        "/delete",
        operations.delete,
        "Soft-delete the current version of a key",
        body=DeleteBody,
        response=responses.Changed,
        error_statuses=(404, 412, *_WRITE_ERRORS),
        headers=_WRITE_HEADERS,
        is_write=True,
    ),
    define_route(
        "POST",
        "/undelete",
        operations.undelete,
        "Restore a soft-deleted version",
        body=VersionBody,
        response=responses.Changed,
        error_statuses=(404, 412, 422),
        headers=_WRITE_HEADERS,
        is_write=True,
    ),
    define_route(
        "POST",
        "/destroy",
        operations.destroy,
        "Permanently remove a version or a key",
        body=VersionBody,
        response=responses.Changed,
        error_statuses=(404, 412, 422),
        headers=_WRITE_HEADERS,
        is_write=True,
    ),
    define_route(
        "GET",
        "/list",
        operations.list_keys,
        "List the keys that the caller may see",
        query=ListQuery,
        response=responses.Listing,
        headers=("X-Replication",),
    ),
    define_route(
        "GET",
        "/history",
        operations.history,
        "List the versions of a key",
        query=KeyQuery,
        response=responses.History,
        error_statuses=_KEY_ERRORS,
        headers=("X-Replication",),
    ),
    define_route(
        "POST",
        "/txn",
        operations.txn,
        "Perform several operations atomically",
        body=TxnBody,
        response=responses.Transacted,
        error_statuses=(404, 507, *_WRITE_ERRORS),
        headers=_WRITE_HEADERS,
        is_write=True,
    ),
    define_route(
        "GET",
        "/watch",
        watch.watch,
        "Stream changes to keys",
        query=WatchQuery,
        media_types=_SSE,
        streams=True,
    ),
    define_route(
        "GET",
        "/audit",
        administration.read_audit,
        "Read or search the audit log",
        query=AuditQuery,
        response=responses.AuditPage,
        error_statuses=(404,),
        is_node_specific=True,
    ),
    define_route(
        "GET",
        "/audit/anchors",
        administration.read_anchors,
        "Get the stored checkpoints of the peer's audit log",
        error_statuses=(404,),
        media_types=("application/jsonl",),
        is_node_specific=True,
    ),
    define_route(
        "GET",
        "/whoami",
        tokens.whoami,
        "Describe the caller's token",
        response=responses.Whoami,
        needs_data=False,
    ),
    define_route(
        "GET",
        "/tokens",
        tokens.list_tokens,
        "List tokens, without their secrets",
        query=TokensQuery,
        response=responses.Tokens,
    ),
    define_route(
        "POST",
        "/tokens",
        tokens.create_token,
        "Create a token",
        body=TokenBody,
        response=responses.TokenMade,
        error_statuses=(507,),
        headers=("X-Replication",),
        is_write=True,
    ),
    define_route(
        "DELETE",
        "/tokens",
        tokens.revoke_token,
        "Revoke a token and its descendants",
        body=RevokeBody,
        response=responses.TokenRevoked,
        error_statuses=(404, 422),
        headers=_WRITE_HEADERS,
        is_write=True,
    ),
    define_route(
        "POST",
        "/tokens/adopt",
        adoption.adopt_tokens,
        "Adopt the descendants of another static token",
        body=AdoptBody,
        is_repeatable=True,
        response=responses.TokensAdopted,
        error_statuses=(409,),
        headers=("X-Replication",),
        is_write=True,
    ),
    define_route(
        "POST",
        "/tokens/self/children",
        tokens.create_child_token,
        "Create a child of the caller's token",
        body=ChildTokenBody,
        response=responses.TokenMade,
        error_statuses=(507,),
        headers=("X-Replication",),
        is_write=True,
    ),
    define_route(
        "POST",
        "/tokens/self/renew",
        tokens.renew_self,
        "Renew the caller's token",
        body=RenewBody,
        is_repeatable=True,
        response=responses.TokenRenewed,
        headers=("X-Replication",),
        is_write=True,
    ),
    define_route(
        "DELETE",
        "/tokens/self",
        tokens.revoke_self,
        "Revoke the caller's token and its descendants",
        response=responses.TokenRevoked,
        error_statuses=(422,),
        headers=("X-Replication",),
        is_write=True,
    ),
    define_route(
        "GET",
        "/capabilities",
        tokens.capabilities,
        "List what the caller may do with a key",
        query=KeyQuery,
        response=responses.Capabilities,
    ),
    *approles.ROUTES,
    define_route(
        "GET",
        "/policies",
        administration.list_policies,
        "List all roles and their rules",
        response=responses.Policies,
    ),
    define_route(
        "GET",
        "/policies/{role}/check",
        administration.check_policy,
        "Test whether a role allows a verb on a key",
        query=CheckQuery,
        response=responses.PolicyVerdict,
        error_statuses=(404,),
    ),
    define_route(
        "GET",
        "/policies/{role}",
        administration.get_policy,
        "Get a role's rules",
        response=responses.Policy,
        error_statuses=(404,),
    ),
    define_route(
        "PUT",
        "/policies/{role}",
        administration.put_policy,
        "Replace a role's rules",
        body=PolicyBody,
        response=responses.PolicyPut,
        error_statuses=_WRITE_ERRORS,
        headers=_WRITE_HEADERS,
        is_write=True,
    ),
    define_route(
        "DELETE",
        "/policies/{role}",
        administration.delete_policy,
        "Delete a role's stored policy",
        response=responses.PolicyPut,
        error_statuses=(404, *_WRITE_ERRORS),
        headers=_WRITE_HEADERS,
        is_write=True,
    ),
    define_route(
        "POST",
        "/admin/promote",
        administration.promote,
        "Make this replica the primary",
        body=PromoteBody,
        response=responses.Promoted,
        error_statuses=(409,),
        is_write=True,
        is_node_specific=True,
    ),
    define_route(
        "POST",
        "/admin/rotate",
        administration.rotate,
        "Rotate this node's data key, and optionally its master key",
        body=RotateBody,
        response=responses.Rotated,
        error_statuses=(409,),
        is_write=True,
        is_node_specific=True,
    ),
    define_route(
        "GET",
        "/status",
        status,
        "Get the status of this node",
        response=responses.Status,
        is_node_specific=True,
    ),
    define_route(
        "GET",
        "/replication",
        replication,
        "Get the replication status",
        response=responses.Replication,
        is_node_specific=True,
    ),
    define_route(
        "GET",
        "/healthz",
        healthz,
        "Check that the process is alive",
        response=responses.Alive,
        is_public=True,
        is_probe=True,
    ),
    define_route(
        "GET",
        "/readyz",
        readyz,
        "Check that the node can serve requests",
        response=responses.Ready,
        error_statuses=(503,),
        headers=("X-Replication",),
        is_public=True,
        is_probe=True,
    ),
    define_route(
        "GET",
        "/metrics",
        metrics,
        "Get metrics as JSON or in Prometheus format",
        response=responses.Counters,
        media_types=("application/json", "text/plain"),
        is_node_specific=True,
    ),
    define_route(
        "GET",
        "/events",
        events,
        "Stream node events",
        query=EventsQuery,
        media_types=_SSE,
        streams=True,
        is_node_specific=True,
    ),
    define_route(
        "GET",
        "/openapi.json",
        openapi,
        "Get this OpenAPI document",
        response=responses.OpenApiDocument,
        is_public=True,
        needs_data=False,
    ),
    define_route(
        "GET",
        "/docs",
        docs,
        "Interactive API documentation",
        media_types=("text/html",),
        is_static=True,
        is_public=True,
        is_probe=True,
    ),
    define_route(
        "GET",
        "/",
        dashboard,
        "Dashboard",
        media_types=("text/html",),
        is_static=True,
        is_public=True,
        is_probe=True,
    ),
    define_route(
        "GET",
        "/page/{file}",
        page_file,
        "Get a static file of the dashboard",
        error_statuses=(404,),
        media_types=("text/javascript", "text/css", "image/svg+xml", "text/html"),
        is_static=True,
        is_public=True,
        is_probe=True,
    ),
)

_DOCUMENT = build_document(ROUTES, "Secure key-value store")
