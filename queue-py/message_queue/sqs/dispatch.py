"""The entry point of SQS requests, which decodes, authorizes and dispatches them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from message_queue.api.service import Service
from message_queue.sqs import query_protocol, schemas, signatures
from message_queue.sqs.errors import SqsError, invalid, missing
from message_queue.sqs.messages import ACCOUNT
from message_queue.sqs.move_tasks import Moving
from message_queue.sqs.queue_cache import Known
from message_queue.sqs.queues import Queues
from message_queue.sqs.receiving import Receiving
from message_queue.sqs.request import Action, Asked, Later
from message_queue.sqs.sending import Sending
from message_queue.vendor.nodekit.http.auth import Tokens
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route

_TARGET: Final = "AmazonSQS."
_ACTION: Final = re.compile(rb"(?:^|&)Action=([A-Za-z]+)(?:&|$)", re.ASCII)


def routes(service: Service, scheme: str, tokens: Tokens | None) -> tuple[Route, ...]:
    """Return the routes of the SQS API.

    `scheme` is used in the queue URLs that clients receive. Without `tokens`, any access key is
    accepted.
    """
    handler = Sqs(service, scheme, tokens).handle
    # The handler checks permissions itself, because SQS clients sign their requests instead of
    # sending a token.
    return (
        Route("POST", "/", handler, "Call an Amazon SQS action", None),
        Route(
            "POST",
            f"/{ACCOUNT}/{{queue}}",
            handler,
            "Call an Amazon SQS action at a queue's URL",
            None,
        ),
    )


class Sqs:
    """The handler of all SQS requests."""

    def __init__(self, service: Service, scheme: str, tokens: Tokens | None) -> None:
        self._scheme = scheme
        self._tokens = tokens
        self._actions = _actions(service)
        self._decoders = {
            _TARGET + name: (action, msgspec.json.Decoder(action.takes, strict=False))
            for name, action in self._actions.items()
        }

    def handle(self, call: Request) -> Later | None:
        """Run the requested action. Return a coroutine if the action has to wait."""
        target = call.headers.get("X-Amz-Target")
        asked = Asked(call, self._scheme)
        if target is None:
            return self._handle_form(asked)
        try:
            found = self._decoders.get(target)
            if found is None:
                raise SqsError("UnknownOperationException", f"Unknown operation {target}.")
            action, decoder = found
            if self._tokens is not None:
                signatures.check(self._tokens, call, action.right)
            waits = action.handler(asked, _read(decoder, call.body))
        except SqsError as e:
            asked.refuse(e)
            return None
        return None if waits is None else _finish(asked, waits)

    def _handle_form(self, asked: Asked) -> Later | None:
        """Handle a request in the older query protocol.

        Reject it with 405 if it has no `Action`.
        """
        call = asked.call
        named = _ACTION.search(call.body)
        if named is None:
            raise ApiError(405, "Method not allowed", headers={"Allow": "GET,HEAD"})
        name = named[1].decode()
        asked = query_protocol.AskedByForm(asked, name)
        try:
            form = query_protocol.read_form(call.body)
            action = self._actions.get(name)
            if action is None:
                raise SqsError("InvalidAction", f"The action {name} is not valid.")
            if self._tokens is not None:
                signatures.check(self._tokens, call, action.right)
            try:
                wanted = msgspec.convert(
                    query_protocol.parameters(form), action.takes, strict=False
                )
            except msgspec.ValidationError as e:
                raise bad_field(e) from None
            waits = action.handler(asked, wanted)
        except SqsError as e:
            asked.refuse(e)
            return None
        return None if waits is None else _finish(asked, waits)


async def _finish(asked: Asked, waits: Later) -> None:
    try:
        await waits
    except SqsError as e:
        asked.refuse(e)


def _read(decoder: msgspec.json.Decoder[msgspec.Struct], body: bytes) -> msgspec.Struct:
    try:
        return decoder.decode(body or b"{}")
    except msgspec.ValidationError as e:
        raise bad_field(e) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as e:
        raise SqsError("SerializationException", str(e)) from None


def bad_field(e: msgspec.ValidationError) -> SqsError:
    """Convert a validation error in a request's parameters into an `SqsError`."""
    said = str(e)
    if "missing required field" in said:
        return missing(said.split("`")[1])
    return invalid(said)


def _actions(service: Service) -> Mapping[str, Action]:
    known = Known(service)
    sending, receiving = Sending(service, known), Receiving(service, known)
    queues, moving = Queues(service, known), Moving(service, known)
    return {
        "SendMessage": Action(r.SendMessage, sending.one, "write"),
        "SendMessageBatch": Action(r.SendMessageBatch, sending.batch, "write"),
        "ReceiveMessage": Action(r.ReceiveMessage, receiving.receive, "write"),
        "DeleteMessage": Action(r.DeleteMessage, receiving.delete, "write"),
        "DeleteMessageBatch": Action(r.DeleteMessageBatch, receiving.delete_batch, "write"),
        "ChangeMessageVisibility": Action(r.ChangeMessageVisibility, receiving.change, "write"),
        "ChangeMessageVisibilityBatch": Action(
            r.ChangeMessageVisibilityBatch, receiving.change_batch, "write"
        ),
        "GetQueueUrl": Action(r.GetQueueUrl, queues.url, "read"),
        "ListQueues": Action(r.ListQueuesRequest, queues.list, "read"),
        "ListDeadLetterSourceQueues": Action(r.ListDeadLetterSourceQueues, queues.sources, "read"),
        "GetQueueAttributes": Action(r.GetQueueAttributes, queues.get_attributes, "read"),
        "ListQueueTags": Action(r.OfQueue, queues.tags, "read"),
        "ListMessageMoveTasks": Action(r.ListMessageMoveTasks, moving.tasks, "read"),
        "CreateQueue": Action(r.CreateQueue, queues.create, "write"),
        "SetQueueAttributes": Action(r.SetQueueAttributes, queues.set_attributes, "admin"),
        "TagQueue": Action(r.TagQueue, queues.tag, "admin"),
        "UntagQueue": Action(r.UntagQueue, queues.untag, "admin"),
        "PurgeQueue": Action(r.OfQueue, queues.purge, "admin"),
        "DeleteQueue": Action(r.OfQueue, queues.delete, "admin"),
        "StartMessageMoveTask": Action(r.StartMessageMoveTask, moving.start, "admin"),
        "CancelMessageMoveTask": Action(r.CancelMessageMoveTask, moving.cancel, "admin"),
        "AddPermission": Action(r.OfQueue, _no_permissions, "admin"),
        "RemovePermission": Action(r.OfQueue, _no_permissions, "admin"),
    }


def _no_permissions(_: Asked, __: schemas.OfQueue) -> None:
    message = "Queue policies are not supported. Set permissions for all queues with --tokens_file."
    raise SqsError("UnsupportedOperation", message)
