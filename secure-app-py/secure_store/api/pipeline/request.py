"""The request and response types that handlers use."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

import msgspec
from aiohttp import web

from secure_store.core.access.policy import Verb
from secure_store.core.access.tokens import Principal
from secure_store.node.node import StoreNode
from secure_store.vendor.nodekit.http.errors import JSON, ApiError, Headers
from secure_store.vendor.nodekit.http.request import parse_query

ANONYMOUS = Principal("", ())
DEGRADED: Headers = (("X-Replication", "degraded"),)
encode_json = msgspec.json.Encoder().encode


class Response(msgspec.Struct, gc=False):
    """A handler's response. Errors are raised as `ApiError` instead."""

    body: bytes
    status: int = 200
    headers: Headers = ()
    content_type: str = JSON


def json_response(value: object, headers: Headers = ()) -> Response:
    """Build a 200 response with `value` encoded as compact JSON."""
    return Response(encode_json(value), 200, headers)


class RequestContext(msgspec.Struct, eq=False):
    """The state of one request: its contents, its authenticated sender and its audit data."""

    node: StoreNode
    action: str  # The audit action.
    target: str  # The raw path and query.
    headers: Mapping[str, str]
    remote: str
    request_id: str
    dialect: Dialect | None = None
    path_params: Mapping[str, str] = {}
    body: bytes = b""
    principal: Principal = ANONYMOUS
    # The (verb, key) pairs that the request was granted, to be checked again after a wait.
    permissions: list[tuple[Verb, str]] = []
    # The (key, version, JSON text) that the request has read, to be checked again after a wait.
    value_read: tuple[str, int, bytes] | None = None
    key: str = ""  # The subject of the request, for the audit log.
    detail: str = ""  # Further facts for the audit log, such as the roles of a new token.
    is_audited: bool = False  # The audit entry exists, or is part of the write's record.

    def query(self) -> dict[str, str]:
        """Return the query parameters, or raise a 400."""
        return parse_query(self.target)

    def read_value(self, key: str, version: int | None) -> tuple[int, bytes] | None:
        """Call `KeyReader.read` for the value on which the response or a write will be based."""
        stored = self.node.reader.read(key, version)
        self.value_read = None if stored is None else (key, *stored)
        return stored

    def is_external(self) -> bool:
        """Return whether the client cannot use the nodes' advertised addresses."""
        nat = self.node.routing.nat
        return bool(nat.internal_addr) and nat.is_external(self.headers.get("Host", ""))

    def peer_headers(self) -> Headers:
        """Return the header that names the other node. Only clients with a valid token get it."""
        is_eligible = self.dialect is None and self.principal is not ANONYMOUS
        return self.node.routing.peer_headers() if is_eligible and not self.is_external() else ()

    def read_headers(self) -> Headers:
        """Return the headers for a read response, which indicate degraded replication."""
        return DEGRADED if self.node.routing.is_degraded() else ()


@dataclass(frozen=True, slots=True)
class Dialect:
    """The authentication and error conventions of another product's API."""

    token: Callable[[Mapping[str, str]], str]  # Extracts the token, or returns "".
    format_error: Callable[[RequestContext, ApiError], Response]
    # Whether the product knows only one address and follows no 421, as is true of Terraform.
    is_always_forwarded: bool = False


# A handler returns a response directly or is a coroutine function.
type Handler = Callable[[RequestContext], Response | Awaitable[Response]]
type Stream = Callable[[RequestContext, web.BaseRequest], Awaitable[web.StreamResponse]]
