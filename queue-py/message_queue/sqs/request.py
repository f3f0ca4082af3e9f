"""The request object that SQS handlers use to respond, regardless of the protocol."""

import logging
import re
from collections.abc import Callable, Coroutine
from typing import Any, Final
from urllib.parse import quote, unquote

import msgspec

from message_queue.core.operations import Response
from message_queue.sqs.errors import SqsError, missing_parameter, to_sqs_error
from message_queue.sqs.messages import ACCOUNT
from message_queue.vendor.nodekit.http.auth import Permission, Token
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.observability.request_log import request_fields

log = logging.getLogger(__name__)

JSON_CONTENT_TYPE: Final = "application/x-amz-json-1.0"
DEFAULT_REGION: Final = "us-east-1"
_SCOPE: Final = re.compile(r"Credential=[^/,]*/\d*/([a-z0-9-]{1,40})/", re.ASCII)
_PATH_PREFIX: Final = re.compile(r"/[\w.~%/-]{0,255}", re.ASCII)
type PendingAction = Coroutine[Any, Any, None]


def path_prefix(request: Request) -> str:
    """Return the prefix that a proxy has removed from the path, or an empty string."""
    prefix = request.headers.get("X-Forwarded-Prefix")
    return prefix.rstrip("/") if prefix and _PATH_PREFIX.fullmatch(prefix) else ""


class SqsRequest:
    """A request in the JSON protocol. `QueryRequest` overrides the response format.

    A handler either calls `respond` or raises `SqsError`. A handler that receives its result in a
    callback from the queue's leader uses `complete` instead.
    """

    __slots__ = ("http_request", "scheme", "token")

    def __init__(self, http_request: Request, scheme: str) -> None:
        self.http_request = http_request
        self.scheme = scheme
        self.token: Token | None = None
        """The caller's credentials, or None if the node accepts every request."""

    def respond(self, result: object) -> None:
        """Send a successful response. `result` must match the action's output in the SQS model."""
        headers = (("x-amzn-RequestId", self.http_request.request_id),)
        self.http_request.respond(msgspec.json.encode(result), 200, headers, JSON_CONTENT_TYPE)

    def reject(self, error: SqsError) -> None:
        """Send an error response."""
        headers = (
            ("x-amzn-RequestId", self.http_request.request_id),
            ("x-amzn-query-error", f"{error.code};{error.fault}"),
        )
        body = {"__type": f"com.amazonaws.sqs#{error.shape}", "message": error.message}
        self.http_request.respond(
            msgspec.json.encode(body), error.status, headers, JSON_CONTENT_TYPE
        )

    def can_represent(self, result: object) -> bool:
        """Return whether a response can contain `result` without changing any of its text."""
        return True

    def complete(self, make_result: Callable[[Response], object], response: Response) -> None:
        """Respond with `make_result(response)`, or with the error in a leader's response.

        This must not raise, because the leader calls it while it completes a whole batch.
        """
        try:
            if response.status >= 400:
                raise to_sqs_error(response)
            self.respond(make_result(response))
        except SqsError as error:
            self.reject(error)
        except Exception:
            request_id = self.http_request.request_id
            fields = request_fields("internal_error", request_id, self.http_request.headers)
            log.exception("unexpected error (request %s)", request_id, extra=fields)
            self.reject(SqsError("InternalFailure", "Internal error", 500))

    def queue_name(self, url: str) -> str:
        """Return the queue name from `url`, or from the request's path if `url` is empty.

        Raises:
            SqsError: There is no name, or the caller may not use the queue.
        """
        if url:
            name = url.rstrip("/").rpartition("/")[2]
            name = unquote(name) if "%" in name else name
        else:
            name = self.http_request.path_params.get("queue", "")
        if not name:
            raise missing_parameter("QueueUrl")
        return name if self.token is None else self.require(name)

    @property
    def is_admin(self) -> bool:
        """Whether the caller may change the settings of existing queues and topics."""
        return self.token is None or self.token.allows("admin")

    def may_store(self, permission: Permission, *, is_change: bool) -> bool:
        """Return whether the caller has a permission. Raise `SqsError` if a change lacks it.

        Without the permission, even unchanged values must not be stored, because that could undo
        a concurrent change.
        """
        if self.token is None or self.token.allows(permission):
            return True
        if is_change:
            message = f"Access denied: this change requires the {permission} permission."
            raise SqsError("AccessDenied", message, 403)
        return False

    def covers(self, name: str) -> bool:
        """Return whether the caller may use the queue or topic `name`."""
        return self.token is None or self.token.covers(name)

    def require(self, name: str) -> str:
        """Return `name`, or raise `SqsError` if the caller may not use that queue or topic."""
        if not self.covers(name):
            raise SqsError("AccessDenied", f"Access denied: this key has no access to {name}.", 403)
        return name

    def queue_url(self, queue: str) -> str:
        """Return a queue's URL, based on the address to which the client sent this request."""
        forwarded_scheme = self.http_request.headers.get("X-Forwarded-Proto")
        scheme = forwarded_scheme if forwarded_scheme in ("http", "https") else self.scheme
        host = self.http_request.headers.get("Host", "")
        prefix = path_prefix(self.http_request)
        return f"{scheme}://{host}{prefix}/{ACCOUNT}/{quote(queue, safe='')}"

    @property
    def region(self) -> str:
        """The region in the client's signature. It is used only to build ARNs."""
        match = _SCOPE.search(self.http_request.headers.get("Authorization", ""))
        return match[1] if match else DEFAULT_REGION


type Handler = Callable[[Any, Any], PendingAction | None]
"""A function that takes a `SqsRequest`, or the subclass for its service, and the parameters."""


class Action(msgspec.Struct, frozen=True):
    """An SQS action: the schema of its parameters, its handler and the permission it needs."""

    params_type: type[msgspec.Struct]
    handler: Handler
    permission: Permission


CHECKED_ON_CHANGE: Final[Permission] = "send or receive"
"""The permission of an action whose handler calls `SqsRequest.may_store` for the actual one.

Frameworks repeat their declarations at every start, so any producer or consumer may send a request
that changes nothing.
"""
