"""The `Route` type, and the OpenAPI document that is generated from the route table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

import msgspec

from secure_store import __version__
from secure_store.api.pipeline.request import Dialect, Handler, Stream
from secure_store.api.reference import descriptions
from secure_store.api.reference.responses import Problem, Refusal
from secure_store.vendor.nodekit.http import routes as nodekit_routes
from secure_store.vendor.nodekit.http.openapi import openapi_document

# See policy.check_role_name.
ROLE_SCHEMA = {"type": "string", "pattern": "^[a-z][a-z0-9._-]{0,63}$"}
_STATUS_DESCRIPTIONS = {
    200: "OK",
    304: "The client already has this version (If-None-Match)",
    400: "Invalid JSON, field or query parameter, or a token in the URL",
    401: "The token is missing or invalid",
    403: "The token lacks the required permission",
    404: "Not found",
    409: "The request conflicts with the current state",
    412: "The version does not satisfy If-Match or If-None-Match",
    413: "The request is too large",
    421: "This node is not the primary; `primary` contains the primary's URL",
    422: "The Idempotency-Key was used for another request, or was superseded in its session",
    429: "Too many invalid tokens or login attempts from this address",
    503: "Temporarily unavailable; if `definite` is false, the outcome is unknown",
    507: "A storage limit has been reached",
}
# The response headers of each status, and whether they are always present.
_HEADERS = {
    304: {"ETag": True},
    400: {"WWW-Authenticate": False},
    401: {"WWW-Authenticate": True},
    403: {"WWW-Authenticate": False},
    429: {"Retry-After": True},
    503: {"Retry-After": False},
}
_COMMON_STATUSES = (400, 401, 403, 421, 429, 503)  # A replica sends 421 to tokens with a use limit.


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTP route with its handler, its documentation and its audit settings."""

    method: str
    path: str
    handler: Handler | Stream
    summary: str
    body: type[msgspec.Struct] | None = None
    query: type[msgspec.Struct] | None = None
    response: type[msgspec.Struct] | None = None  # The JSON body of a 200.
    error_statuses: tuple[int, ...] = ()  # In addition to the statuses common to all routes.
    media_types: tuple[str, ...] = ("application/json",)
    headers: tuple[str, ...] = ()  # Headers that a 200 may have.
    is_public: bool = False  # No token is required.
    is_probe: bool = False  # Requests are not audited.
    is_write: bool = False  # The audit entry is durable before the response.
    # The route describes or administers the node that receives the request. It works without
    # current data, and is not forwarded by default, which would silently act on the wrong node. It
    # causes a 421 only if the token has a use limit.
    is_node_specific: bool = False
    needs_data: bool = True  # If false, the route also works without current data.
    action: str = ""  # The audit action. It defaults to the handler's name.
    streams: bool = False  # The handler also takes the aiohttp request and returns its response.
    dialect: Dialect | None = None  # Set for routes that emulate another product's API.
    max_body_bytes: int = 0  # A body of this size is accepted even if --max_body_bytes is lower.

    def __post_init__(self) -> None:
        object.__setattr__(self, "action", self.action or self.handler.__name__)


def build_document(routes: Sequence[Route], title: str) -> bytes:
    """Return the OpenAPI 3.1 document as JSON."""
    spec = openapi_document(
        [_to_nodekit_route(route) for route in routes], title, __version__, Refusal, Problem
    )
    spec["info"]["description"] = descriptions.OVERVIEW
    spec["security"] = [{"bearer": []}]
    for route in routes:
        operation = spec["paths"][route.path][route.method.lower()]
        if route.is_public:
            operation["security"] = []
        if route.body is not None:  # A missing body counts as `{}`.
            fields = msgspec.structs.fields(route.body)
            operation["requestBody"]["required"] = any(field.required for field in fields)
    return msgspec.json.encode(spec)


def _to_nodekit_route(route: Route) -> nodekit_routes.Route:
    responses = {status: _STATUS_DESCRIPTIONS[status] for status in statuses(route)}
    headers = {**_HEADERS, 200: dict.fromkeys(route.headers, False)}
    return nodekit_routes.Route(
        route.method,
        route.path,
        cast("Any", route.handler),
        route.summary,
        description=descriptions.OPERATIONS[route.action],
        body_example=descriptions.BODY_EXAMPLES.get(route.action),
        path_params=descriptions.PATH_PARAMETERS,
        body=route.body,
        query=route.query,
        response_types=(route.response,) if route.response else (),
        responses=responses,
        response_headers={s: {"X-Request-Id": True, **headers.get(s, {})} for s in responses},
        media_type=route.media_types[0],
        other_media_types=route.media_types[1:],
        path_param_schema=ROLE_SCHEMA,
    )


def statuses(route: Route) -> list[int]:
    """Return every status that the route may respond with, except 500."""
    common = (400,) if route.is_public else _COMMON_STATUSES
    with_body = (413,) if route.body is not None else ()
    return sorted({200, *common, *with_body, *route.error_statuses})
