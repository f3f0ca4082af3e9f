"""One request of an SQS client, whichever of the two protocols it speaks, and the way to answer."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Coroutine
from typing import Any, Final
from urllib.parse import quote, unquote

import msgspec

from message_queue.core.operations import Response
from message_queue.sqs.errors import SqsError, missing, refused
from message_queue.sqs.messages import ACCOUNT
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Permission

log = logging.getLogger(__name__)

JSON: Final = "application/x-amz-json-1.0"
DEFAULT_REGION: Final = "us-east-1"
_SCOPE: Final = re.compile(r"Credential=[^/,]*/\d*/([a-z0-9-]{1,40})/", re.ASCII)
_encode: Final = msgspec.json.Encoder().encode
Later = Coroutine[Any, Any, None]


class Asked:
    """A handler answers it with `give`, or raises SqsError; one that is called back by the queue
    goes on with `tell`."""

    __slots__ = ("call", "scheme")

    def __init__(self, call: Request, scheme: str) -> None:
        self.call = call
        self.scheme = scheme

    def give(self, result: object) -> None:
        """Done: `result` is what SQS's model says of the action."""
        headers = (("x-amzn-RequestId", self.call.request_id),)
        self.call.respond(_encode(result), 200, headers, JSON)

    def refuse(self, error: SqsError) -> None:
        headers = (
            ("x-amzn-RequestId", self.call.request_id),
            ("x-amzn-query-error", f"{error.code};{error.fault}"),
        )
        body = {"__type": f"com.amazonaws.sqs#{error.shape}", "message": error.message}
        self.call.respond(_encode(body), error.status, headers, JSON)

    def tell(self, result: Callable[[Response], object], answer: Response) -> None:
        """Answer with what `result` makes of the queue's answer. Never raises: the queue is in the
        middle of telling its answers."""
        try:
            if answer.status >= 400:
                raise refused(answer)
            self.give(result(answer))
        except SqsError as e:
            self.refuse(e)
        except Exception:
            log.exception("unexpected error (request %s)", self.call.request_id)
            self.refuse(SqsError("InternalFailure", "Internal error", 500))

    def queue(self, url: str) -> str:
        """The queue's name: the last part of its URL, or the name itself."""
        name = url.rpartition("/")[2] if url else self.call.path_params.get("queue", "")
        if not name:
            raise missing("QueueUrl")
        return unquote(name) if "%" in name else name

    def url(self, queue: str) -> str:
        """Where this client finds a queue: at the address that it has asked."""
        forwarded = self.call.headers.get("X-Forwarded-Proto")
        scheme = forwarded if forwarded in ("http", "https") else self.scheme
        host = self.call.headers.get("Host", "")
        return f"{scheme}://{host}/{ACCOUNT}/{quote(queue, safe='')}"

    @property
    def region(self) -> str:
        """The client's. It only stands in names: there is one cluster."""
        found = _SCOPE.search(self.call.headers.get("Authorization", ""))
        return found[1] if found else DEFAULT_REGION


Handler = Callable[[Asked, Any], Later | None]


class Action(msgspec.Struct, frozen=True):
    """`takes`: the struct in `requests` that it is asked with."""

    takes: type[msgspec.Struct]
    handler: Handler
    right: Permission
