"""The store's steps in nodekit's request pipeline.

Each request goes through these steps:

1. Check that the audit log is writable (503).
2. Authenticate the client (401), and check that the node's data can be served (503).
3. Run the handler, which validates (400), authorizes (403) and checks the node's role (421).
4. Instead of responding with 421, forward the request if `pipeline/forwarding.py` calls for that.
5. Append the audit entry. For writes and denials, wait until it is durable.

A read is answered in the event loop iteration that received it. Unusual requests reach the same
handlers through aiohttp, which is slower.
"""

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Coroutine, Sequence
from functools import partial
from typing import Any, cast

from aiohttp import web

from secure_store.api.pipeline import access, availability, forwarding
from secure_store.api.pipeline.error_mapping import to_api_error
from secure_store.api.pipeline.request import Handler, RequestContext, Response, Stream
from secure_store.api.reference.openapi import define_route
from secure_store.api.routes import ROUTES
from secure_store.config import Config
from secure_store.node.node import StoreNode
from secure_store.vendor.nodekit.http import routes
from secure_store.vendor.nodekit.http.application import (
    Api,
    make_response,
    run_handler,
)
from secure_store.vendor.nodekit.http.errors import ApiError, internal_error
from secure_store.vendor.nodekit.http.request import Request
from secure_store.vendor.nodekit.http.routes import Route
from secure_store.vendor.nodekit.observability.request_log import (
    log_limit,
    log_refusal,
    request_fields,
)

log = logging.getLogger(__name__)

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
ROUTE_KEY = web.RequestKey("route", Route)
_UNKNOWN_ROUTE = define_route("*", "", lambda _: Response(b""), is_public=True, action="unknown")


class SecureApi(Api):
    """The store's HTTP application. `extra_routes` are served beside the standard routes."""

    def __init__(self, node: StoreNode, config: Config, extra_routes: Sequence[Route]) -> None:
        super().__init__(
            "secure-store",
            (*ROUTES, *extra_routes),
            node.metrics,
            max_body_bytes=config.max_body_bytes,
            headers=SECURITY_HEADERS,
            nat=config.nat,
        )
        self._node = node

    def _check_access(self, route: Route, context: RequestContext) -> None:
        """Check the audit log, the token and the node's data, or raise `ApiError`."""
        if route.is_probe:
            return
        forwarding.restore_caller(context)
        if self._node.audit.unavailable_reason() is not None:
            raise access.audit_unavailable_error()
        availability.admit(route, context)

    # Requests with a complete body, from the fast path or from aiohttp

    def dispatch(self, route: Route, request: Request) -> None:
        """Run the route's handler, which must audit the request even after an early disconnect."""
        run_handler(partial(self._handle, route), request, must_start=True)

    def _handle(self, route: Route, request: Request) -> Coroutine[Any, Any, None] | None:
        """Respond immediately if possible. Otherwise return a coroutine that responds."""
        started_ns = time.perf_counter_ns()
        context = RequestContext(
            self._node,
            route.action,
            request.target,
            request.headers,
            request.remote,
            request.request_id,
            route.dialect,
            request.path_params,
            request.body,
        )
        result: Response | ApiError | Awaitable[Response | ApiError]
        try:
            self._check_access(route, context)
            if context.principal.uses_left >= 0:  # -1 means that the token has no use limit.
                result = _handle_limited_token(route, context)
            else:
                result = _call_handler(route, context)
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
        self._node.metrics.request_ms.observe((time.perf_counter_ns() - started_ns) / 1e6)

    def _to_api_error(self, context: RequestContext, exception: Exception) -> ApiError:
        """Convert a handler's exception. An unexpected one is logged and becomes a 500."""
        error = to_api_error(exception, self._node)
        if error is None:
            description = f"{context.action} (request {context.request_id})"
            fields = request_fields("internal_error", context.request_id, context.headers)
            log.error("unexpected error in %s", description, exc_info=exception, extra=fields)
            error = internal_error()
        self._node.metrics.throttled += error.status == 429
        if error.status == 400 and _EXCEEDED_LIMIT.search(error.to_json()):
            log_limit(
                f"refused a request with status 400: a field of {context.action} is too large"
            )
        return error

    # The further steps of streams and unusual requests, which aiohttp parses

    def admit(self, route: Route | None, request: web.BaseRequest) -> None:
        """Check the token before the body is read. `dispatch` checks it again afterward."""
        route = route or _UNKNOWN_ROUTE
        context = request[CONTEXT_KEY] = RequestContext(
            self._node,
            route.action,
            request.raw_path,
            request.headers,
            request.remote or "",
            request[routes.REQUEST_ID],
            route.dialect,
        )
        request[ROUTE_KEY] = route
        try:
            access.reject_duplicate_authorization(request.headers.getall("Authorization", []))
            self._check_access(route, context)
        except ApiError as e:
            # A request that will be forwarded needs its body.
            if not forwarding.should_forward(route, context, e):
                raise self._to_api_error(context, e) from None

    def on_abandoned(self, request: web.BaseRequest) -> None:
        """Audit a disconnect, unless the request has reached `dispatch`, which audits it."""
        if routes.BUFFERED_REQUEST not in request:
            access.audit_disconnect(request[CONTEXT_KEY])

    async def finish(
        self, request: web.BaseRequest, response: web.StreamResponse
    ) -> web.StreamResponse:
        """Audit a request that has not reached a handler, or a stream that has failed to start."""
        if "Upgrade" in request.headers and not response.prepared:
            # After this header, the server can no longer recognize Vault's LIST method.
            response.force_close()
        if routes.BUFFERED_REQUEST in request or request[ROUTE_KEY].is_probe:
            return response
        context = request[CONTEXT_KEY]
        if (durable := access.audit_request(context, response.status)) is not None:
            try:
                await access.wait_for_audit(context, durable, response.status)
            except ApiError as e:
                log_refusal(e.status, e.to_json())
                return self.format_error(request, e)
        return response

    def format_error(self, request: web.BaseRequest, error: ApiError) -> web.Response:
        """Format an error, in the style of the route's compatibility dialect if it has one."""
        context = request[CONTEXT_KEY]
        if context.dialect is None:
            return super().format_error(request, error)
        result = context.dialect.format_error(context, error)
        return make_response(result.body, result.status, result.headers, result.content_type)

    async def open_stream(self, route: Route, request: web.BaseRequest) -> web.StreamResponse:
        """Run a stream's handler, or relay the stream from the primary."""
        context = request[CONTEXT_KEY]
        request[routes.COMMON_HEADERS] += context.peer_headers()
        try:
            if context.principal.uses_left >= 0:
                await access.consume_token_use(context)
            return await cast("Stream", route.handler)(context, request)
        except Exception as e:
            error = to_api_error(e, self._node)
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
    result = _call_handler(route, context)
    return result if isinstance(result, Response) else await result


def _call_handler(route: Route, context: RequestContext) -> Response | Awaitable[Response]:
    """Run the handler. If a read has to wait, check its access again before the response.

    A write needs no such check, because `operations.submit_write` has it checked during planning.
    """
    result = cast("Handler", route.handler)(context)
    if isinstance(result, Response) or route.is_write or route.is_probe:
        return result
    return _finish_read(context, result)


async def _finish_read(context: RequestContext, pending: Awaitable[Response]) -> Response:
    try:
        response = await pending
    except Exception:
        access.reauthorize(context)  # An error such as a 404 reveals data too.
        raise
    access.reauthorize(context)
    return response
