"""The request pipeline around every handler.

Each request goes through these steps:

1. Check that the audit log is writable (503).
2. Authenticate the client (401), and check that the node's data can be served (503).
3. Run the handler, which validates (400), authorizes (403) and checks the node's role (421).
4. Instead of responding with 421, forward the request if `forwarding.py` calls for that.
5. Append the audit entry. For writes and denials, wait until it is durable.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Coroutine, Sequence
from typing import Any, cast

from aiohttp import web

from secure_store.api.pipeline import access, availability, forwarding
from secure_store.api.pipeline.error_mapping import to_api_error
from secure_store.api.pipeline.request import Handler, RequestContext, Response, Stream
from secure_store.api.reference.openapi import Route
from secure_store.api.routes import ROUTES
from secure_store.api.service import Service
from secure_store.config import Config
from secure_store.vendor.nodekit.config.addresses import parse_address
from secure_store.vendor.nodekit.http import routes
from secure_store.vendor.nodekit.http.application import (
    Api,
    make_response,
    request_target,
    run_handler,
)
from secure_store.vendor.nodekit.http.errors import ApiError, clean_request_id, internal_error
from secure_store.vendor.nodekit.http.origins import Origins
from secure_store.vendor.nodekit.http.request import Request
from secure_store.vendor.nodekit.observability.request_log import (
    log_limit,
    log_refusal,
    request_fields,
)

log = logging.getLogger("secure_store.api.app")

SECURITY_HEADERS = (
    ("Strict-Transport-Security", "max-age=31536000"),
    ("Cache-Control", "no-store"),
)
# These errors reveal stored data, so they carry the same `X-Replication` header as a read.
_REVEALING_STATUSES = (404, 409, 412)
# How the handlers describe a value that is too large, in a response with status 400. `log_refusal`
# covers the details that start with "Expected".
_EXCEEDED_LIMIT = re.compile(rb'^(?!.*:"Expected ).*(?:<= \d|at most|not exceed)')
CONTEXT_KEY = web.RequestKey("context", RequestContext)
_UNKNOWN_ROUTE = Route("*", "", lambda _: Response(b""), "", is_public=True, action="unknown")


class SecureApi(Api):
    """The store's HTTP application. `peer_routes` are served in addition to the standard routes."""

    def __init__(self, service: Service, config: Config, peer_routes: Sequence[Route]) -> None:
        all_routes = (*ROUTES, *peer_routes)
        super().__init__(
            "secure-store",
            [self._to_nodekit_route(route) for route in all_routes],
            service.metrics,
            origins=Origins(
                "https",
                config.addr,
                parse_address(config.url.removeprefix("https://")),
                has_secret_tokens=not config.demo_tokens,
            ),
            max_body_bytes=config.max_body_bytes,
            headers=SECURITY_HEADERS,
            nat=config.nat,
        )
        self._service = service
        self._routes = {(route.method, route.path): route for route in all_routes}

    def _to_nodekit_route(self, route: Route) -> routes.Route:
        def handle(request: Request) -> Coroutine[Any, Any, None] | None:
            return self._handle(route, request)

        async def stream(request: web.BaseRequest) -> web.StreamResponse:
            return await self._stream(route, request)

        handler: Any = stream if route.streams else handle
        return routes.Route(
            route.method,
            route.path,
            handler,
            route.summary,
            None,
            streams=route.streams,
            max_body_bytes=route.max_body_bytes,
        )

    def _admit(self, route: Route, context: RequestContext) -> None:
        """Check the audit log, the token and the node's data, or raise `ApiError`."""
        if route.is_probe:
            return
        forwarding.restore_caller(context)
        if self._service.audit.unavailable_reason() is not None:
            raise access.audit_unavailable_error()
        availability.admit(route, context)

    # The fast path, for ordinary requests

    def dispatch(self, route: routes.Route, request: Request) -> None:
        """Run the route's handler, which must audit the request even after an early disconnect."""
        run_handler(cast("routes.MaybeAsyncHandler", route.handler), request, must_start=True)

    def _handle(self, route: Route, request: Request) -> Coroutine[Any, Any, None] | None:
        """Respond immediately if possible. Otherwise return a coroutine that responds."""
        started_ns = time.perf_counter_ns()
        context = RequestContext(
            self._service,
            route.action,
            request.target,
            request.headers,
            request.remote,
            request.request_id,
            route.dialect,
        )
        context.path_params, context.body = request.path_params, request.body
        result: Response | ApiError | Awaitable[Response | ApiError]
        try:
            self._admit(route, context)
            if context.principal.uses_left >= 0:  # -1 means that the token has no use limit.
                result = _handle_limited_token(route, context)
            else:
                result = cast("Handler", route.handler)(context)
        except Exception as e:  # noqa: BLE001 - every exception becomes a response
            result = self._to_api_error(context, e)
            if forwarding.should_forward(route, context, result):
                result = self._forward(request, context)
        if not isinstance(result, Response | ApiError):
            return self._finish_async(route, request, context, result, started_ns)
        durable = None
        if not route.is_probe:
            durable = access.audit_request(context, result.status, is_write=route.is_write)
        if durable is not None:
            return self._send_after_audit(request, context, result, durable, started_ns)
        self._send(request, context, result, started_ns)
        return None

    async def _finish_async(
        self,
        route: Route,
        request: Request,
        context: RequestContext,
        pending: Awaitable[Response | ApiError],
        started_ns: int,
    ) -> None:
        try:
            try:
                result = await pending
            except Exception as e:  # noqa: BLE001 - every exception becomes a response
                result = self._to_api_error(context, e)
                if forwarding.should_forward(route, context, result):
                    result = await self._forward(request, context)
        except asyncio.CancelledError:
            # The client has disconnected. A write that it started continues.
            access.audit_disconnect(context)
            raise
        durable = access.audit_request(context, result.status, is_write=route.is_write)
        await self._send_after_audit(request, context, result, durable, started_ns)

    async def _forward(self, request: Request, context: RequestContext) -> Response | ApiError:
        try:
            return await forwarding.forward(context, request.method)
        except Exception as e:  # noqa: BLE001 - every exception becomes a response
            return self._to_api_error(context, e)

    async def _send_after_audit(
        self,
        request: Request,
        context: RequestContext,
        result: Response | ApiError,
        durable: asyncio.Future[None] | None,
        started_ns: int,
    ) -> None:
        """Send the response once the audit entry is durable."""
        if durable is not None:
            try:
                await access.wait_for_audit(context, durable, result.status)
            except ApiError as e:
                if _may_have_unknown_outcome(result):
                    e.details["definite"] = False
                result = e
        self._send(request, context, result, started_ns)

    def _send(
        self,
        request: Request,
        context: RequestContext,
        result: Response | ApiError,
        started_ns: int,
    ) -> None:
        if isinstance(result, ApiError) and result.status in _REVEALING_STATUSES:
            result.headers += context.read_headers()
        if isinstance(result, ApiError) and context.dialect is not None:
            result = context.dialect.format_error(context, result)
        if isinstance(result, Response):
            headers = result.headers + context.peer_headers()
            request.respond(result.body, result.status, headers, result.content_type)
        else:
            result.headers += context.peer_headers()
            request.reject(result)
        self._service.metrics.request_ms.observe((time.perf_counter_ns() - started_ns) / 1e6)

    def _to_api_error(self, context: RequestContext, exception: Exception) -> ApiError:
        """Convert a handler's exception. An unexpected one is logged and becomes a 500."""
        error = to_api_error(exception, self._service)
        if error is None:
            description = f"{context.action} (request {context.request_id})"
            fields = request_fields("internal_error", context.request_id, context.headers)
            log.error("unexpected error in %s", description, exc_info=exception, extra=fields)
            error = internal_error()
        if error.status == 400 and _EXCEEDED_LIMIT.search(error.to_json()):
            log_limit(
                f"refused a request with status 400: a field of {context.action} is too large"
            )
        return error

    # The aiohttp path, for streams and unusual requests

    async def handle_aiohttp_request(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request that aiohttp has parsed.

        The token is checked before the body is read, and again afterward. Requests that never reach
        a handler, and streams that fail to start, get their audit entry here.
        """
        request_id = clean_request_id(request.headers.get("X-Request-Id"))
        route = self._find_route(request)
        context = request[CONTEXT_KEY] = RequestContext(
            self._service,
            route.action,
            request.raw_path,
            request.headers,
            request.remote or "",
            request_id,
            route.dialect,
        )
        try:
            error = self._check_before_body(route, request, context)
            if error is None:
                response = await super().handle_aiohttp_request(request)
            else:
                response = self._error_response(request, context, error)
        except (asyncio.CancelledError, ConnectionError):
            if routes.BUFFERED_REQUEST not in request:
                access.audit_disconnect(context)
            raise
        if "Upgrade" in request.headers and not response.prepared:
            # After this header, the server can no longer recognize Vault's LIST method.
            response.force_close()
        # A buffered request was passed on to `_handle`, which writes its audit entry.
        if routes.BUFFERED_REQUEST in request or context.is_audited or route.is_probe:
            return response
        context.request_id = response.headers["X-Request-Id"]
        durable = access.audit_request(context, response.status)
        if durable is not None:
            try:
                await access.wait_for_audit(context, durable, response.status)
            except ApiError as e:
                return self._error_response(request, context, e)
        return response

    def _check_before_body(
        self, route: Route, request: web.BaseRequest, context: RequestContext
    ) -> ApiError | None:
        """Return the error with which to reject a request before its body is read, or None."""
        try:
            access.reject_duplicate_authorization(request.headers.getall("Authorization", []))
            self._admit(route, context)
        except ApiError as e:
            # A request that will be forwarded needs its body.
            if not forwarding.should_forward(route, context, e):
                return self._to_api_error(context, e)
        return None

    def _find_route(self, request: web.BaseRequest) -> Route:
        try:
            path = request_target(request).partition("?")[0]
            match, _ = self.route_table.find(request.method, path)
        except ApiError:
            return _UNKNOWN_ROUTE
        return self._routes[match.method, match.path]

    def _error_response(
        self, request: web.BaseRequest, context: RequestContext, error: ApiError
    ) -> web.StreamResponse:
        log_refusal(error.status, error.to_json())
        self.counters.requests += 1
        self.counters.errors += 1
        return self.add_common_headers(self.format_error(request, error), context.request_id)

    def format_error(self, request: web.BaseRequest, error: ApiError) -> web.Response:
        """Format an error, in the style of the route's compatibility dialect if it has one."""
        context = request[CONTEXT_KEY]
        if context.dialect is None:
            return super().format_error(request, error)
        result = context.dialect.format_error(context, error)
        return make_response(result.body, result.status, result.headers, result.content_type)

    async def _stream(self, route: Route, request: web.BaseRequest) -> web.StreamResponse:
        context = request[CONTEXT_KEY]
        context.request_id = request[routes.REQUEST_ID]
        request[routes.COMMON_HEADERS] += context.peer_headers()
        try:
            if context.principal.uses_left >= 0:
                await access.consume_token_use(context)
            return await cast("Stream", route.handler)(context, request)
        except Exception as e:
            error = to_api_error(e, self._service)
            if error is None:
                raise
            if not forwarding.should_forward(route, context, error):
                raise error from None
        return await forwarding.forward_stream(context, request)


def _may_have_unknown_outcome(result: Response | ApiError) -> bool:
    if isinstance(result, ApiError):
        return result.details.get("definite") is False
    return result.status == 503  # The primary's response to a forwarded request is not parsed.


async def _handle_limited_token(route: Route, context: RequestContext) -> Response:
    """Consume one use of the token, then run the handler."""
    await access.consume_token_use(context)
    result = cast("Handler", route.handler)(context)
    return result if isinstance(result, Response) else await result
