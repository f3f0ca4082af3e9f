"""The definition of a documented route, and the OpenAPI document of the route table."""

from collections.abc import Sequence
from typing import Any, cast

import msgspec

from secure_store import __version__
from secure_store.api.pipeline.request import Handler, Stream
from secure_store.api.reference import descriptions
from secure_store.api.reference.responses import Problem, Refusal
from secure_store.vendor.nodekit.http.openapi import openapi_document
from secure_store.vendor.nodekit.http.routes import Route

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


def _header(name: str, example: str, description: str) -> dict[str, object]:
    schema = {"type": "string", "examples": [example]}
    return {"name": name, "in": "header", "schema": schema, "description": description}


# The request headers that a route evaluates if it can respond with this status.
_REQUEST_HEADERS = {
    412: [
        _header("If-Match", '"3"', "The key must have one of these versions, or any for `*`."),
        _header("If-None-Match", "*", "The key must not have these versions, or any for `*`."),
    ],
    422: [_header("Idempotency-Key", "order-17", "Makes the request safe to retry for a day.")],
}
_UNSTORED_KEY = _header("Idempotency-Key", "login-1", "Not stored: a retry is executed again.")
_COMMON_STATUSES = (400, 401, 403, 421, 429, 503)  # A replica sends 421 to tokens with a use limit.


def define_route(
    method: str,
    path: str,
    handler: Handler | Stream,
    summary: str = "",
    *,
    body: type[msgspec.Struct] | None = None,
    response: type[msgspec.Struct] | None = None,
    error_statuses: tuple[int, ...] = (),
    media_types: tuple[str, ...] = ("application/json",),
    headers: tuple[str, ...] = (),
    is_public: bool = False,
    is_repeatable: bool = False,
    action: str = "",
    **attributes: Any,
) -> Route:
    """Return a route for `SecureApi`, with the statuses and headers that all routes share.

    Args:
        method: The HTTP method.
        path: See `Route.path`.
        handler: The handler, to which `SecureApi` passes a `RequestContext`.
        summary: A one-line description, or "" if the OpenAPI document omits the route.
        body: The type of the request body.
        response: The type of the JSON body of a 200.
        error_statuses: The route's own statuses. 412 declares the conditional request headers, and
            422 declares `Idempotency-Key`.
        media_types: The media types of a 200.
        headers: The headers that a 200 may have.
        is_public: Whether no token is required. Otherwise, the handler checks the permissions.
        is_repeatable: Whether a retry is harmless, so that `Idempotency-Key` is not needed.
        action: The audit action. It defaults to the handler's name.
        **attributes: Further attributes of `Route`.
    """
    action = action or handler.__name__
    common = (400,) if is_public else _COMMON_STATUSES
    statuses = sorted({200, *common, *((413,) if body else ()), *error_statuses})
    by_status = {**_HEADERS, 200: dict.fromkeys(headers, False)}
    request_headers = [header for status in statuses for header in _REQUEST_HEADERS.get(status, ())]
    return Route(
        method,
        path,
        cast("Any", handler),
        summary,
        permission=None if is_public else "read",
        action=action,
        description=summary and descriptions.OPERATIONS[action],
        body=body,
        headers=[_UNSTORED_KEY] if is_repeatable else request_headers,
        body_example=descriptions.BODY_EXAMPLES.get(action),
        path_params=descriptions.PATH_PARAMETERS,
        path_param_schema=ROLE_SCHEMA,
        response_types=(response,) if response else (),
        responses={status: _STATUS_DESCRIPTIONS[status] for status in statuses},
        response_headers={s: {"X-Request-Id": True, **by_status.get(s, {})} for s in statuses},
        media_type=media_types[0],
        other_media_types=media_types[1:],
        **attributes,
    )


def build_document(routes: Sequence[Route], title: str) -> bytes:
    """Return the OpenAPI 3.1 document as JSON."""
    spec = openapi_document(routes, title, __version__, Refusal, Problem)
    spec["info"]["description"] = descriptions.OVERVIEW
    spec["security"] = [{"bearer": []}]
    for route in routes:
        operation = spec["paths"][route.path][route.method.lower()]
        if route.permission is None:
            operation["security"] = []
        if route.body is not None:  # A missing body counts as `{}`.
            fields = msgspec.structs.fields(route.body)
            operation["requestBody"]["required"] = bool(route.body_variants) or any(
                field.required for field in fields
            )
    return msgspec.json.encode(spec)
