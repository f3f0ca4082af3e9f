"""One request as the handlers see it, and what they give back."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

import msgspec
from aiohttp import web

from secure_store.api.service import Service
from secure_store.core.tokens import Principal
from secure_store.vendor.nodekit.http.errors import JSON, ApiError, Headers
from secure_store.vendor.nodekit.http.request import parse_query

NOBODY = Principal("", ())
DEGRADED: Headers = (("X-Replication", "degraded"),)
_encode = msgspec.json.Encoder().encode


class Answer(msgspec.Struct, gc=False):
    """What a handler gives, unless it raises."""

    body: bytes
    status: int = 200
    headers: Headers = ()
    content_type: str = JSON


def as_json(value: object, headers: Headers = ()) -> Answer:
    """Compact JSON of anything that msgspec can encode."""
    return Answer(_encode(value), 200, headers)


class Asked:
    """A request that somebody may make: who he is, and what its audit line will say."""

    __slots__ = (
        "action",
        "body",
        "dialect",
        "headers",
        "is_noted",
        "key",
        "names",
        "principal",
        "remote",
        "request_id",
        "service",
        "target",
    )

    def __init__(
        self,
        service: Service,
        action: str,
        target: str,
        headers: Mapping[str, str],
        remote: str,
        request_id: str,
        dialect: Dialect | None = None,
    ) -> None:
        self.service = service
        self.action = action  # what the audit log calls it
        self.target = target  # path and query, as they came
        self.headers = headers
        self.remote = remote
        self.request_id = request_id
        self.dialect = dialect
        self.names: Mapping[str, str] = {}  # what stands in the path for `{role}`
        self.body = b""
        self.principal = NOBODY
        self.key = ""  # what it is about, for the audit log
        self.is_noted = False  # the audit line is written, or will be with the record

    def query(self) -> dict[str, str]:
        """The query's fields. Raises ApiError 400."""
        return parse_query(self.target)

    def reading(self) -> Headers:
        """The headers of an answer that may be behind."""
        return DEGRADED if self.service.is_degraded() else ()


@dataclass(frozen=True, slots=True)
class Dialect:
    """How the clients of another product say who they are, and are told what went wrong."""

    token: Callable[[Mapping[str, str]], str]  # from the headers; empty: none was sent
    refusal: Callable[[Asked, ApiError], Answer]


# A handler may answer at once, or be a coroutine function.
Handler = Callable[[Asked], Answer | Awaitable[Answer]]
Stream = Callable[[Asked, web.BaseRequest], Awaitable[web.StreamResponse]]
