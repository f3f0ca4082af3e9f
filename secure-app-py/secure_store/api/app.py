"""The request pipeline around every handler.

Each request goes through these steps:

1. Check that the audit log is writable (503).
2. Authenticate the client (401).
3. Run the handler, which validates (400), authorizes (403) and checks the node's role (421).
4. Append the audit entry. For writes and denials, wait until it is durable.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Coroutine, Sequence
from typing import Any, cast

from aiohttp import web

from secure_store.api import access
from secure_store.api.error_mapping import api_error
from secure_store.api.openapi import Route
from secure_store.api.request import Answer, Asked, Handler, Stream
from secure_store.api.routes import ROUTES
from secure_store.api.service import Service
from secure_store.config import Config
from secure_store.vendor.nodekit.config.addresses import parse_address
from secure_store.vendor.nodekit.http import routes as table
from secure_store.vendor.nodekit.http.application import Api
from secure_store.vendor.nodekit.http.application import make_response as for_aiohttp
from secure_store.vendor.nodekit.http.auth import Origins
from secure_store.vendor.nodekit.http.errors import ApiError, clean_request_id, internal_error
from secure_store.vendor.nodekit.http.request import Request

log = logging.getLogger(__name__)

SAFE_HEADERS = (("Strict-Transport-Security", "max-age=31536000"), ("Cache-Control", "no-store"))
ASKED = web.RequestKey("asked", Asked)
_NOWHERE = Route("*", "", lambda _: Answer(b""), "", is_public=True, action="unknown")


class SecureApi(Api):
    """The store's HTTP application. `peer_routes` are served in addition to the standard routes."""

    def __init__(self, service: Service, config: Config, peer_routes: Sequence[Route]) -> None:
        rows = (*ROUTES, *peer_routes)
        own = (config.addr, parse_address(config.url.removeprefix("https://")))
        super().__init__(
            "secure-store",
            [self._row(row) for row in rows],
            service.metrics,
            origins=Origins("https", *own),
            max_body_bytes=config.max_body_bytes,
            headers=SAFE_HEADERS,
        )
        self._service = service
        self._rows = {(row.method, row.path): row for row in rows}

    def _row(self, route: Route) -> table.Route:

        def answer(call: Request) -> Coroutine[Any, Any, None] | None:
            return self._begin(route, call)

        async def stream(request: web.BaseRequest) -> web.StreamResponse:
            return await self._stream(cast("Stream", route.handler), request)

        handler: Any = stream if route.streams else answer
        return table.Route(
            route.method, route.path, handler, route.summary, None, streams=route.streams
        )

    def _let_in(self, route: Route, asked: Asked) -> None:
        """Check the audit log and the token, or raise a 503, 400, 401 or 429."""
        if not route.is_probe and self._service.audit.unavailable_reason() is not None:
            raise access.no_audit()
        if not route.is_public:
            access.identify(asked)

    # The fast path, for ordinary requests

    def _begin(self, route: Route, call: Request) -> Coroutine[Any, Any, None] | None:
        """Respond immediately if possible. Otherwise return a coroutine that responds."""
        began_ns = time.perf_counter_ns()
        asked = Asked(
            self._service,
            route.action,
            call.target,
            call.headers,
            call.remote,
            call.request_id,
            route.dialect,
        )
        asked.names, asked.body = call.path_params, call.body
        found: Answer | ApiError | Awaitable[Answer]
        try:
            self._let_in(route, asked)
            if asked.principal.uses_left >= 0:
                found = _limited(route, asked)
            else:
                found = cast("Handler", route.handler)(asked)
        except Exception as e:  # noqa: BLE001 - every exception becomes a response
            found = self._refusal(asked, e)
        if not isinstance(found, Answer | ApiError):
            return self._later(route, call, asked, found, began_ns)
        durable = None
        if not route.is_probe:
            durable = access.note(asked, found.status, is_write=route.is_write)
        if durable is not None:
            return self._tell(call, asked, found, durable, began_ns)
        self._send(call, asked, found, began_ns)
        return None

    async def _later(
        self, route: Route, call: Request, asked: Asked, answer: Awaitable[Answer], began_ns: int
    ) -> None:
        found: Answer | ApiError
        try:
            found = await answer
        except asyncio.CancelledError:
            # The client has disconnected. A write that it started continues.
            access.note_hang_up(asked)
            raise
        except Exception as e:  # noqa: BLE001 - every exception becomes a response
            found = self._refusal(asked, e)
        durable = access.note(asked, found.status, is_write=route.is_write)
        await self._tell(call, asked, found, durable, began_ns)

    async def _tell(
        self,
        call: Request,
        asked: Asked,
        found: Answer | ApiError,
        durable: asyncio.Future[None] | None,
        began_ns: int,
    ) -> None:
        """Send the response once the audit entry is durable."""
        if durable is not None:
            try:
                await access.until_durable(asked, durable, found.status)
            except ApiError as e:
                found = e
        self._send(call, asked, found, began_ns)

    def _send(self, call: Request, asked: Asked, found: Answer | ApiError, began_ns: int) -> None:
        if isinstance(found, ApiError) and asked.dialect is not None:
            found = asked.dialect.refusal(asked, found)
        if isinstance(found, Answer):
            call.respond(found.body, found.status, found.headers, found.content_type)
        else:
            call.reject(found)
        self._service.metrics.request_ms.observe((time.perf_counter_ns() - began_ns) / 1e6)

    def _refusal(self, asked: Asked, e: Exception) -> ApiError:
        """Convert a handler's exception. An unexpected one is logged and becomes a 500."""
        error = api_error(e, self._service)
        if error is None:
            what = f"{asked.action} (request {asked.request_id})"
            log.error("unexpected error in %s", what, exc_info=e)
            error = internal_error()
        return error

    # The aiohttp path, for streams and unusual requests

    async def handle_aiohttp_request(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request that aiohttp has parsed.

        The token is checked before the body is read, and again afterward. Requests that never reach
        a handler, and streams that fail to start, get their audit entry here.
        """
        request_id = clean_request_id(request.headers.get("X-Request-Id"))
        route = self._find(request)
        asked = request[ASKED] = Asked(
            self._service,
            route.action,
            request.raw_path,
            request.headers,
            request.remote or "",
            request_id,
            route.dialect,
        )
        try:
            try:
                access.check_one_token(request.headers.getall("Authorization", []))
                self._let_in(route, asked)
            except ApiError as e:
                response: web.StreamResponse = self._refused(request, asked, e)
            else:
                response = await super().handle_aiohttp_request(request)
        except (asyncio.CancelledError, ConnectionError):
            if table.BUFFERED_REQUEST not in request:
                access.note_hang_up(asked)
            raise
        if route.dialect is not None and not response.prepared:
            response.force_close()  # The next request may use LIST, which aiohttp cannot parse.
        if table.BUFFERED_REQUEST in request or asked.is_noted or route.is_probe:
            return response
        asked.request_id = response.headers["X-Request-Id"]
        durable = access.note(asked, response.status)
        if durable is not None:
            try:
                await access.until_durable(asked, durable, response.status)
            except ApiError as e:
                return self._refused(request, asked, e)
        return response

    def _find(self, request: web.BaseRequest) -> Route:
        try:
            found, _ = self.route_table.find(request.method, request.raw_path.partition("?")[0])
        except ApiError:
            return _NOWHERE
        return self._rows[found.method, found.path]

    def _refused(self, request: web.BaseRequest, asked: Asked, e: ApiError) -> web.StreamResponse:
        self.counters.requests += 1
        self.counters.errors += 1
        return self.add_common_headers(self.format_error(request, e), asked.request_id)

    def format_error(self, request: web.BaseRequest, error: ApiError) -> web.Response:
        """Format an error, in the style of the route's compatibility dialect if it has one."""
        asked = request[ASKED]
        if asked.dialect is None:
            return super().format_error(request, error)
        found = asked.dialect.refusal(asked, error)
        return for_aiohttp(found.body, found.status, found.headers, found.content_type)

    async def _stream(self, handler: Stream, request: web.BaseRequest) -> web.StreamResponse:
        asked = request[ASKED]
        asked.request_id = request[table.REQUEST_ID]
        try:
            if asked.principal.uses_left >= 0:
                await access.spend(asked)
            return await handler(asked, request)
        except Exception as e:  # noqa: BLE001 - known errors are mapped, others re-raised
            raise api_error(e, self._service) or e from None


async def _limited(route: Route, asked: Asked) -> Answer:
    """Consume one use of the token, then run the handler."""
    await access.spend(asked)
    found = cast("Handler", route.handler)(asked)
    return found if isinstance(found, Answer) else await found
