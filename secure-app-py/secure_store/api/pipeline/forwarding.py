"""Forwarding of requests from the replica to the primary.

A replica normally rejects a request that needs the primary with 421. It forwards the request if the
client sends `X-Forward: true`, or if the route serves a program that cannot follow a 421. With
`--behind_nat`, forwarding is the default. That includes internal clients, because the primary
changes and `curl -L` follows no 421.

The primary authenticates the caller's own token, so forwarding grants no additional access. The
caller's address travels in a `Forwarded` header (RFC 7239), with a MAC that only the nodes can
compute. The primary uses that address in its audit log and for rate limiting.

The MAC uses the cluster's token key. It is needed because the HTTP fast path does not expose client
certificates. Both nodes audit the request under one request ID.
"""

import hmac
import re
from collections.abc import Mapping

import aiohttp
from aiohttp import web

from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response
from secure_store.node.results import RETRY_HEADERS
from secure_store.vendor.nodekit.http.errors import JSON, ApiError
from secure_store.vendor.nodekit.http.routes import COMMON_HEADERS, Route
from secure_store.vendor.nodekit.peers.forwarding import (
    FORWARD_HEADER,
    FORWARDED_TO_HEADER,
    read_node_response,
)

_FORWARDED = re.compile(r'for="([!#-~]{0,64})";mac=([0-9a-f]{64})')
_REQUEST_HEADERS = frozenset(
    [
        "accept",
        "authorization",
        "content-md5",
        "idempotency-key",
        "if-match",
        "if-none-match",
        "last-event-id",
        "user-agent",  # It determines which mount the Vault API reports.
        "x-read-from",
    ]
)
_RESPONSE_HEADERS = (
    "Content-MD5",
    "ETag",
    "Idempotent-Replay",
    "Retry-After",
    "WWW-Authenticate",
    "X-Replication",
)


def restore_caller(context: RequestContext) -> None:
    """Replace the request's address with the real caller's, if the peer has forwarded it."""
    header = context.headers.get("Forwarded")
    if header is not None and (match := _FORWARDED.fullmatch(header)):
        expected_mac = context.node.authenticator.forwarding_mac(match[1])
        if expected_mac is not None and hmac.compare_digest(expected_mac, match[2]):
            context.remote = match[1]


def is_always_forwarded(route: Route) -> bool:
    """Return whether a replica forwards the route's requests regardless of their headers."""
    return route.dialect is not None and route.dialect.is_always_forwarded


def should_forward(route: Route, context: RequestContext, error: ApiError) -> bool:
    """Return whether to forward a request instead of responding with `error`.

    A forwarded request is never forwarded again, because both nodes may be replicas for a moment.
    """
    headers = context.headers
    is_behind_nat = bool(context.node.routing.nat.internal_addr)
    default = "true" if is_behind_nat and not route.is_node_specific else "false"
    return (
        error.status == 421
        and (is_always_forwarded(route) or headers.get(FORWARD_HEADER, default).lower() == "true")
        and not _FORWARDED.fullmatch(headers.get("Forwarded", ""))
    )


async def forward(context: RequestContext, method: str) -> Response:
    """Forward a request to the primary and return its response, or raise a 503."""
    context.action = f"forward/{context.action}"
    headers = _build_headers(context)
    async with context.node.forwarder.request(
        method, context.target, headers, context.body
    ) as response:
        return await _read_response(response)


async def forward_stream(context: RequestContext, request: web.BaseRequest) -> web.StreamResponse:
    """Relay an event stream from the primary until either side ends it, or raise a 503."""
    context.action = f"forward/{context.action}"
    headers = _build_headers(context)
    stream = web.StreamResponse(headers=request[COMMON_HEADERS])
    stream.content_type = "text/event-stream"
    try:
        async with context.node.forwarder.request(
            request.method, context.target, headers, b""
        ) as response:
            if response.status != 200:
                rejection = await _read_response(response)
                return web.Response(
                    body=rejection.body,
                    status=rejection.status,
                    headers=(*rejection.headers, ("Content-Type", rejection.content_type)),
                )
            access.audit_request(context, 200)
            await stream.prepare(request)
            async for chunk in response.content.iter_any():
                access.reauthorize(context)  # The nodes' tokens files may differ.
                await stream.write(chunk)
    except ApiError:
        if not stream.prepared:
            raise
    return stream  # The client reconnects and resumes from its last event.


def _build_headers(context: RequestContext) -> Mapping[str, str]:
    headers = {
        name: value
        for name, value in context.headers.items()
        if name.lower() in _REQUEST_HEADERS or name.lower().startswith("x-vault-")
    }
    if content_type := context.headers.get("Content-Type"):
        # A node of 0.8.0 would decode the body with the declared charset, which this one ignores.
        headers["Content-Type"] = content_type.partition(";")[0]
    mac = context.node.authenticator.forwarding_mac(context.remote)
    if mac is None:
        raise ApiError(503, "Primary is not reached", headers=RETRY_HEADERS, definite=True)
    headers["Forwarded"] = f'for="{context.remote}";mac={mac}'
    headers["X-Request-Id"] = context.request_id
    return headers


async def _read_response(response: aiohttp.ClientResponse) -> Response:
    if response.status in (307, 421):  # The Vault API uses 307 for "not the primary".
        raise ApiError(503, "The primary has changed", headers=RETRY_HEADERS, definite=True)
    received = response.headers
    headers = tuple((name, received[name]) for name in _RESPONSE_HEADERS if name in received)
    headers += ((FORWARDED_TO_HEADER, str(response.url.origin())),)
    body = await read_node_response("secure_store", response)
    return Response(body, response.status, headers, received.get("Content-Type", JSON))
