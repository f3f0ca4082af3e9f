"""GET /openapi.json, made from the table that the routes are registered from: it cannot drift."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

import msgspec

from secure_store import __version__
from secure_store.api.request import Dialect, Handler, Stream
from secure_store.api.responses import Problem, Refusal
from secure_store.vendor.nodekit.http import routes as table

ROLE_SCHEMA = {"type": "string", "pattern": "^[a-z][a-z0-9._-]{0,63}$"}  # policy.check_role_name
_SENTENCES = {
    200: "OK",
    304: "The client has this version (If-None-Match)",
    400: "Bad input: invalid JSON, a field, a query parameter, a token in the URL",
    401: "No valid token",
    403: "Not allowed",
    404: "Not found",
    409: "It is not as it was expected",
    412: "It is another version than If-Match or If-None-Match wants",
    413: "Too large",
    421: "Not the primary: `primary` says who is",
    422: "The Idempotency-Key was used for another request",
    429: "Too many invalid tokens from this address",
    503: "Not now; `definite` false: the outcome is unknown",
    507: "There is no room for more",
}
_HEADERS = {
    304: {"ETag": True},
    400: {"WWW-Authenticate": False},
    401: {"WWW-Authenticate": True},
    403: {"WWW-Authenticate": False},
    429: {"Retry-After": True},
    503: {"Retry-After": False},
}  # whether each is there in every such answer
_EVERY = (400, 401, 403, 421, 429, 503)  # 421: a token with a use limit, at the replica


@dataclass(frozen=True, slots=True)
class Route:
    """One row of the HTTP table."""

    method: str
    path: str
    handler: Handler | Stream
    summary: str
    body: type[msgspec.Struct] | None = None
    query: type[msgspec.Struct] | None = None
    answer: type[msgspec.Struct] | None = None  # the body of a 200, if that is JSON
    refusals: tuple[int, ...] = ()  # besides those that every route of its kind may give
    media_types: tuple[str, ...] = ("application/json",)
    headers: tuple[str, ...] = ()  # of a 200, not in every one
    is_public: bool = False  # answers without a token
    is_probe: bool = False  # says nothing worth an audit line
    is_write: bool = False  # its audit line is durable before its answer
    action: str = ""  # what the audit log calls it (default: the handler's name)
    streams: bool = False  # its handler takes aiohttp's request too, and gives its response
    dialect: Dialect | None = None  # it is another product's

    def __post_init__(self) -> None:
        object.__setattr__(self, "action", self.action or self.handler.__name__)


def document(routes: Sequence[Route], title: str) -> bytes:
    """The OpenAPI 3.1 document as JSON."""
    made = table.openapi_document(
        [_described(route) for route in routes], title, __version__, Refusal, Problem
    )
    made["security"] = [{"bearer": []}]
    for route in routes:
        operation = made["paths"][route.path][route.method.lower()]
        if route.is_public:
            operation["security"] = []
        if route.body is not None:  # none is `{}`
            fields = msgspec.structs.fields(route.body)
            operation["requestBody"]["required"] = any(field.required for field in fields)
    return msgspec.json.encode(made)


def _described(route: Route) -> table.Route:
    answers = {status: _SENTENCES[status] for status in statuses(route)}
    headers = {**_HEADERS, 200: dict.fromkeys(route.headers, False)}
    return table.Route(
        route.method,
        route.path,
        cast("Any", route.handler),
        route.summary,
        body=route.body,
        query=route.query,
        response_types=(route.answer,) if route.answer else (),
        responses=answers,
        response_headers={s: {"X-Request-Id": True, **headers.get(s, {})} for s in answers},
        media_type=route.media_types[0],
        other_media_types=route.media_types[1:],
        path_param_schema=ROLE_SCHEMA,
    )


def statuses(route: Route) -> list[int]:
    """Every status that the route may answer with, but for 500."""
    common = (400,) if route.is_public else _EVERY
    with_body = (413,) if route.body is not None else ()
    return sorted({200, *common, *with_body, *route.refusals})
