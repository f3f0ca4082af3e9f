"""The HTTP conventions of SQS that differ from those of the native API.

SQS clients address a queue in several ways, may send an action with GET, and expect every error in
their own format, including the errors of the HTTP layer.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from functools import wraps
from typing import Any, Final, cast

from aiohttp import web

from message_queue.sqs.dispatch import Dispatcher
from message_queue.sqs.errors import SqsError, batch_too_long, message_too_long
from message_queue.sqs.messages import ACCOUNT, MAX_MESSAGE_BYTES
from message_queue.sqs.query_protocol import QueryRequest
from message_queue.sqs.request import PendingAction, SqsRequest
from message_queue.sqs.sns.protocol import SnsRequest
from message_queue.vendor.nodekit.http.application import Api, RequestCounters, make_response
from message_queue.vendor.nodekit.http.errors import ApiError, Headers
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import (
    REQUEST_ID,
    MaybeAsyncHandler,
    Route,
    RouteTable,
)

ESCAPE_FACTOR: Final = 7
"""How much larger a request can be than its message.

Some SDKs write one byte, such as `<`, as a JSON escape of six bytes. The rest is for parameters.
"""
_QUEUE_PATH: Final = re.compile(r"/(?:queue/(?:[a-z0-9-]+/\d+/)?|\d+/)([^/]+)/?", re.ASCII)
"""The paths of a queue in SQS (`/ACCOUNT/NAME`), in ElasticMQ (`/queue/NAME`) and in LocalStack."""


class SqsApi(Api):
    """A node's API with the routes of SQS and SNS added.

    The arguments after `dispatcher` are those of `Api`.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        name: str,
        routes: Sequence[Route],
        counters: RequestCounters,
        **options: Any,
    ) -> None:
        super().__init__(name, (), counters, **options)
        limit = max(
            self.max_body_bytes, ESCAPE_FACTOR * min(self.max_body_bytes, MAX_MESSAGE_BYTES)
        )
        # These routes have no permission, because the dispatcher verifies signatures itself.
        sqs_routes = [
            Route(
                method,
                path,
                dispatcher.handle,
                "Call an Amazon SQS or SNS action",
                None,
                body_is_raw=True,  # It can be a form, and the signature covers its bytes.
                is_safe=False,
                max_body_bytes=limit,
                dialect="SQS",
            )
            for method, path in (
                ("POST", "/"),
                ("POST", f"/{ACCOUNT}/{{queue}}"),
                ("GET", f"/{ACCOUNT}/{{queue}}"),
            )
        ]
        native_routes = [
            _with_actions(route, dispatcher) if route.path == "/" else route for route in routes
        ]
        self.route_table = _RouteTable([*native_routes, *sqs_routes])

    def admit(self, route: Route | None, request: web.BaseRequest) -> None:
        """Reject another site's `GET /?Action=…`, although that site may link to `GET /`."""
        if self.origins is not None and "Action" in request.query:
            self.origins.check(request.method, request.headers, None)

    def format_error(self, request: web.BaseRequest, error: ApiError) -> web.Response:
        """Report an oversized SQS request as SQS does, because SDKs cannot parse a native error."""
        if not (error.status == 413 and _is_action(request)):
            return super().format_error(request, error)
        is_batch = request.headers.get("X-Amz-Target") == "AmazonSQS.SendMessageBatch"
        too_long = batch_too_long if is_batch else message_too_long
        return _error_response(request, too_long(min(self.max_body_bytes, MAX_MESSAGE_BYTES)))


class StartingApi(Api):
    """The API of a node that cannot serve yet."""

    def format_error(self, request: web.BaseRequest, error: ApiError) -> web.Response:
        """Report the 503 as SQS and SNS do, because SDKs retry only errors that they can parse."""
        if not (error.status == 503 and _is_action(request)):
            return super().format_error(request, error)
        return _error_response(
            request, SqsError("ServiceUnavailable", "The node is starting.", 503)
        )


def _is_action(request: web.BaseRequest) -> bool:
    path = request.rel_url.raw_path
    return request.method == "POST" and (path == "/" or _QUEUE_PATH.fullmatch(path) is not None)


def _error_response(request: web.BaseRequest, error: SqsError) -> web.Response:
    """Build an error in the client's protocol, for a request whose body has not been read."""
    responses: list[web.Response] = []

    def write_response(status: int, headers: Headers, content_type: str, body: bytes) -> None:
        responses.append(make_response(body, status, headers, content_type))

    path = request.rel_url.raw_path
    sqs_request = SqsRequest(
        Request("POST", path, {}, b"", request[REQUEST_ID], request.headers, "", write_response),
        request.scheme,
    )
    if "X-Amz-Target" not in request.headers:
        # The action is in the body, but the signature names the service.
        is_sns = "/sns/aws4_request" in request.headers.get("Authorization", "")
        sqs_request = (SnsRequest if is_sns else QueryRequest)(sqs_request, "")
    sqs_request.reject(error)
    return responses[0]


class _RouteTable(RouteTable):
    """A route table that accepts every form of a queue's path."""

    def find(self, method: str, path: str) -> tuple[Route, dict[str, str]]:
        """Return the matching route and its path parameters."""
        if match := _QUEUE_PATH.fullmatch(path):
            path = f"/{ACCOUNT}/{match[1]}"
        return super().find(method, path)


def _with_actions(dashboard: Route, dispatcher: Dispatcher) -> Route:
    """Return the route `GET /`, changed to run the action in a query such as `?Action=…`."""
    serve_dashboard = cast("MaybeAsyncHandler", dashboard.handler)

    @wraps(serve_dashboard)
    def handle(request: Request) -> PendingAction | None:
        if "Action" in request.query():
            return dispatcher.handle(request)
        return serve_dashboard(request)

    return replace(dashboard, handler=handle)
