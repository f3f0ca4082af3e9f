"""The route table, and the handlers for status, health, metrics and the dashboard."""

from __future__ import annotations

from contextlib import nullcontext

from aiohttp import web

from secure_store.api import access, administration, operations, responses
from secure_store.api.events import Subscriber
from secure_store.api.openapi import Route, document
from secure_store.api.request import Answer, Asked, as_json
from secure_store.api.schemas import (
    AuditQuery,
    CheckQuery,
    DeleteBody,
    EventsQuery,
    GetQuery,
    KeyQuery,
    ListQuery,
    PolicyBody,
    PromoteBody,
    RevokeBody,
    RotateBody,
    SetBody,
    TokenBody,
    TokensQuery,
    TxnBody,
    VersionBody,
    WatchQuery,
    read_query,
)
from secure_store.vendor.nodekit.http import health
from secure_store.vendor.nodekit.http.static import DASHBOARD_HEADERS, StaticFiles

_PAGES = StaticFiles("secure_store.dashboard")


def status(asked: Asked) -> Answer:
    """Return the status of this node."""
    return as_json(asked.service.status())


def replication(asked: Asked) -> Answer:
    """Return the replication status."""
    return as_json(asked.service.replication())


def healthz(asked: Asked) -> Answer:
    """Report that the process is alive."""
    return as_json({"status": "alive"})


def readyz(asked: Asked) -> Answer:
    """Report that the node can serve requests, or raise a 503 with the reason."""
    reason = asked.service.not_ready_reason()
    if reason is not None:
        raise health.not_ready(reason)
    return as_json({"status": "ready"}, asked.reading())


def metrics(asked: Asked) -> Answer:
    """Return the metrics as JSON or in the Prometheus text format."""
    wanted = asked.query().get("format")
    if wanted is None and health.prefers_text(asked.headers.get("Accept")):
        wanted = "prometheus"
    if wanted == "prometheus":
        return Answer(asked.service.metrics_prometheus(), content_type=health.PROMETHEUS)
    return as_json(asked.service.metrics_json())


async def events(asked: Asked, request: web.BaseRequest) -> web.StreamResponse:
    """Stream events. A client that selects kinds also gets the peer's, unless it sets `here`."""
    service, principal = asked.service, asked.principal
    query = read_query(asked, EventsQuery)
    service.events.check_capacity()
    access.note(asked, 200)
    kinds = frozenset(query.kinds.split(",")) if query.kinds else None
    subscriber = Subscriber(principal, lambda: service.is_still_valid(principal), kinds)
    is_alone = query.here or kinds is None
    with nullcontext() if is_alone else service.relay_peer_events(subscriber, asked.headers):
        return await service.events.serve(request, subscriber, service.on_subscribe)


def openapi(asked: Asked) -> Answer:
    """Return the OpenAPI document."""
    return Answer(_DOCUMENT)


def dashboard(asked: Asked) -> Answer:
    """Return the dashboard's HTML page."""
    return _page_file("index.html")


def page_file(asked: Asked) -> Answer:
    """Return one of the dashboard's static files."""
    return _page_file(asked.names["file"])


def _page_file(name: str) -> Answer:
    body, content_type = _PAGES.find(name)
    return Answer(body, headers=DASHBOARD_HEADERS, content_type=content_type)


_SSE = ("text/event-stream",)
_OF_A_KEY = (404,)
_WRITE = (409, 422)
_READING = ("ETag", "X-Replication")
_WRITING = ("ETag", "X-Replication", "Idempotent-Replay")

ROUTES = (
    Route(
        "GET",
        "/get",
        operations.get,
        "Read a value",
        query=GetQuery,
        answer=responses.Value,
        refusals=(304, 404, 412),
        headers=_READING,
    ),
    Route(
        "POST",
        "/set",
        operations.set_value,
        "Write a value",
        body=SetBody,
        answer=responses.Stored,
        refusals=(412, *_WRITE),
        headers=_WRITING,
        is_write=True,
    ),
    Route(
        "POST",
        "/delete",
        operations.delete,
        "Soft-delete the current version of a key",
        body=DeleteBody,
        answer=responses.Changed,
        refusals=(404, 412, *_WRITE),
        headers=_WRITING,
        is_write=True,
    ),
    Route(
        "POST",
        "/undelete",
        operations.undelete,
        "Restore a soft-deleted version",
        body=VersionBody,
        answer=responses.Changed,
        refusals=(404, 412, 422),
        headers=_WRITING,
        is_write=True,
    ),
    Route(
        "POST",
        "/destroy",
        operations.destroy,
        "Permanently remove a version or a key",
        body=VersionBody,
        answer=responses.Changed,
        refusals=(404, 412, 422),
        headers=_WRITING,
        is_write=True,
    ),
    Route(
        "GET",
        "/list",
        operations.list_keys,
        "List the keys that the caller may see",
        query=ListQuery,
        answer=responses.Listing,
        headers=("X-Replication",),
    ),
    Route(
        "GET",
        "/history",
        operations.history,
        "List the versions of a key",
        query=KeyQuery,
        answer=responses.History,
        refusals=_OF_A_KEY,
        headers=("X-Replication",),
    ),
    Route(
        "POST",
        "/txn",
        operations.txn,
        "Perform several operations atomically",
        body=TxnBody,
        answer=responses.Transacted,
        refusals=(404, *_WRITE),
        headers=_WRITING,
        is_write=True,
    ),
    Route(
        "GET",
        "/watch",
        operations.watch,
        "Stream changes to keys",
        query=WatchQuery,
        media_types=_SSE,
        streams=True,
    ),
    Route(
        "GET",
        "/audit",
        administration.read_audit,
        "Read or search the audit log",
        query=AuditQuery,
        answer=responses.AuditPage,
        refusals=(404,),
    ),
    Route(
        "GET",
        "/audit/anchors",
        administration.read_anchors,
        "Get the stored checkpoints of the peer's audit log",
        refusals=(404,),
        media_types=("application/jsonl",),
    ),
    Route(
        "GET",
        "/whoami",
        administration.whoami,
        "Describe the caller's token",
        answer=responses.Whoami,
    ),
    Route(
        "GET",
        "/tokens",
        administration.list_tokens,
        "List tokens, without their secrets",
        query=TokensQuery,
        answer=responses.Tokens,
    ),
    Route(
        "POST",
        "/tokens",
        administration.create_token,
        "Create a token",
        body=TokenBody,
        answer=responses.TokenMade,
        refusals=(507,),
        headers=("X-Replication",),
        is_write=True,
    ),
    Route(
        "DELETE",
        "/tokens",
        administration.revoke_token,
        "Revoke a token and its descendants",
        body=RevokeBody,
        answer=responses.TokenRevoked,
        refusals=(404, 422),
        headers=_WRITING,
        is_write=True,
    ),
    Route(
        "GET",
        "/policies",
        administration.list_policies,
        "List all roles and their rules",
        answer=responses.Policies,
    ),
    Route(
        "GET",
        "/policies/{role}/check",
        administration.check_policy,
        "Test whether a role allows a verb on a key",
        query=CheckQuery,
        answer=responses.PolicyVerdict,
        refusals=(404,),
    ),
    Route(
        "GET",
        "/policies/{role}",
        administration.get_policy,
        "Get a role's rules",
        answer=responses.Policy,
        refusals=(404,),
    ),
    Route(
        "PUT",
        "/policies/{role}",
        administration.put_policy,
        "Replace a role's rules",
        body=PolicyBody,
        answer=responses.PolicyPut,
        refusals=_WRITE,
        headers=_WRITING,
        is_write=True,
    ),
    Route(
        "POST",
        "/admin/promote",
        administration.promote,
        "Make this replica the primary",
        body=PromoteBody,
        answer=responses.Promoted,
        refusals=(409,),
        is_write=True,
    ),
    Route(
        "POST",
        "/admin/rotate",
        administration.rotate,
        "Rotate this node's data key, and optionally its master key",
        body=RotateBody,
        answer=responses.Rotated,
        refusals=(409,),
        is_write=True,
    ),
    Route("GET", "/status", status, "Get the status of this node", answer=responses.Status),
    Route(
        "GET",
        "/replication",
        replication,
        "Get the replication status",
        answer=responses.Replication,
    ),
    Route(
        "GET",
        "/healthz",
        healthz,
        "Check that the process is alive",
        answer=responses.Alive,
        is_public=True,
        is_probe=True,
    ),
    Route(
        "GET",
        "/readyz",
        readyz,
        "Check that the node can serve requests",
        answer=responses.Ready,
        refusals=(503,),
        headers=("X-Replication",),
        is_public=True,
        is_probe=True,
    ),
    Route(
        "GET",
        "/metrics",
        metrics,
        "Get metrics as JSON or in Prometheus format",
        answer=responses.Counters,
        media_types=("application/json", "text/plain"),
    ),
    Route(
        "GET",
        "/events",
        events,
        "Stream node events",
        query=EventsQuery,
        media_types=_SSE,
        streams=True,
    ),
    Route("GET", "/openapi.json", openapi, "Get this OpenAPI document"),
    Route(
        "GET",
        "/",
        dashboard,
        "Dashboard",
        media_types=("text/html",),
        is_public=True,
        is_probe=True,
    ),
    Route(
        "GET",
        "/page/{file}",
        page_file,
        "Get a static file of the dashboard",
        refusals=(404,),
        media_types=("text/javascript", "text/css", "image/svg+xml", "text/html"),
        is_public=True,
        is_probe=True,
    ),
)

_DOCUMENT = document(ROUTES, "Secure key-value store")
