"""The entry point of SQS requests, which decodes, authorizes and dispatches them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from message_queue.api.service import Service
from message_queue.sqs import query_protocol, schemas, signatures
from message_queue.sqs.errors import SqsError, invalid_parameter, missing_parameter
from message_queue.sqs.messages import ACCOUNT
from message_queue.sqs.move_tasks import MoveTaskActions
from message_queue.sqs.queue_cache import QueueCache
from message_queue.sqs.queues import QueueActions
from message_queue.sqs.receiving import ReceiveActions
from message_queue.sqs.request import Action, PendingAction, SqsRequest
from message_queue.sqs.sending import SendActions
from message_queue.vendor.nodekit.http.auth import Tokens
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request
from message_queue.vendor.nodekit.http.routes import Route

_TARGET_PREFIX: Final = "AmazonSQS."
_ACTION: Final = re.compile(rb"(?:^|&)Action=([A-Za-z]+)(?:&|$)", re.ASCII)


def routes(service: Service, scheme: str, tokens: Tokens | None) -> tuple[Route, ...]:
    """Return the routes of the SQS API.

    `scheme` is used in the queue URLs that clients receive. Without `tokens`, any access key is
    accepted.
    """
    handler = SqsDispatcher(service, scheme, tokens).handle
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


class SqsDispatcher:
    """The handler of all SQS requests."""

    def __init__(self, service: Service, scheme: str, tokens: Tokens | None) -> None:
        self._scheme = scheme
        self._tokens = tokens
        self._actions = _build_action_table(service)
        self._decoders = {
            _TARGET_PREFIX + name: (action, msgspec.json.Decoder(action.params_type, strict=False))
            for name, action in self._actions.items()
        }

    def handle(self, http_request: Request) -> PendingAction | None:
        """Run the requested action. Return a coroutine if the action has to wait."""
        target = http_request.headers.get("X-Amz-Target")
        request = SqsRequest(http_request, self._scheme)
        if target is None:
            return self._handle_form(request)
        try:
            entry = self._decoders.get(target)
            if entry is None:
                raise SqsError("UnknownOperationException", f"Unknown operation {target}.")
            action, decoder = entry
            if self._tokens is not None:
                signatures.authorize(self._tokens, http_request, action.permission)
            pending = action.handler(request, _decode_params(decoder, http_request.body))
        except SqsError as error:
            request.reject(error)
            return None
        return None if pending is None else _await_action(request, pending)

    def _handle_form(self, request: SqsRequest) -> PendingAction | None:
        """Handle a request in the older query protocol.

        Reject it with 405 if it has no `Action`.
        """
        http_request = request.http_request
        match = _ACTION.search(http_request.body)
        if match is None:
            raise ApiError(405, "Method not allowed", headers={"Allow": "GET,HEAD"})
        name = match[1].decode()
        request = query_protocol.QueryRequest(request, name)
        try:
            form = query_protocol.read_form(http_request.body)
            action = self._actions.get(name)
            if action is None:
                raise SqsError("InvalidAction", f"The action {name} is not valid.")
            if self._tokens is not None:
                signatures.authorize(self._tokens, http_request, action.permission)
            try:
                params = msgspec.convert(
                    query_protocol.to_json_parameters(form), action.params_type, strict=False
                )
            except msgspec.ValidationError as error:
                raise validation_error(error) from None
            pending = action.handler(request, params)
        except SqsError as error:
            request.reject(error)
            return None
        return None if pending is None else _await_action(request, pending)


async def _await_action(request: SqsRequest, pending: PendingAction) -> None:
    """Wait for an action to complete, and send an error response if it raises `SqsError`."""
    try:
        await pending
    except SqsError as error:
        request.reject(error)


def _decode_params(decoder: msgspec.json.Decoder[msgspec.Struct], body: bytes) -> msgspec.Struct:
    try:
        return decoder.decode(body or b"{}")
    except msgspec.ValidationError as error:
        raise validation_error(error) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise SqsError("SerializationException", str(error)) from None


def validation_error(e: msgspec.ValidationError) -> SqsError:
    """Convert a validation error in a request's parameters into an `SqsError`."""
    message = str(e)
    if "missing required field" in message:
        return missing_parameter(message.split("`")[1])
    return invalid_parameter(message)


def _build_action_table(service: Service) -> Mapping[str, Action]:
    cache = QueueCache(service)
    sending, receiving = SendActions(service, cache), ReceiveActions(service, cache)
    queues, move_tasks = QueueActions(service, cache), MoveTaskActions(service, cache)
    return {
        "SendMessage": Action(schemas.SendMessage, sending.send, "write"),
        "SendMessageBatch": Action(schemas.SendMessageBatch, sending.send_batch, "write"),
        "ReceiveMessage": Action(schemas.ReceiveMessage, receiving.receive, "write"),
        "DeleteMessage": Action(schemas.DeleteMessage, receiving.delete, "write"),
        "DeleteMessageBatch": Action(schemas.DeleteMessageBatch, receiving.delete_batch, "write"),
        "ChangeMessageVisibility": Action(
            schemas.ChangeMessageVisibility, receiving.change_visibility, "write"
        ),
        "ChangeMessageVisibilityBatch": Action(
            schemas.ChangeMessageVisibilityBatch, receiving.change_visibility_batch, "write"
        ),
        "GetQueueUrl": Action(schemas.GetQueueUrl, queues.get_url, "read"),
        "ListQueues": Action(schemas.ListQueuesRequest, queues.list_queues, "read"),
        "ListDeadLetterSourceQueues": Action(
            schemas.ListDeadLetterSourceQueues, queues.list_sources, "read"
        ),
        "GetQueueAttributes": Action(schemas.GetQueueAttributes, queues.get_attributes, "read"),
        "ListQueueTags": Action(schemas.QueueParams, queues.list_tags, "read"),
        "ListMessageMoveTasks": Action(schemas.ListMessageMoveTasks, move_tasks.list_tasks, "read"),
        "CreateQueue": Action(schemas.CreateQueue, queues.create, "write"),
        "SetQueueAttributes": Action(schemas.SetQueueAttributes, queues.set_attributes, "admin"),
        "TagQueue": Action(schemas.TagQueue, queues.tag, "admin"),
        "UntagQueue": Action(schemas.UntagQueue, queues.untag, "admin"),
        "PurgeQueue": Action(schemas.QueueParams, queues.purge, "admin"),
        "DeleteQueue": Action(schemas.QueueParams, queues.delete, "admin"),
        "StartMessageMoveTask": Action(schemas.StartMessageMoveTask, move_tasks.start, "admin"),
        "CancelMessageMoveTask": Action(schemas.CancelMessageMoveTask, move_tasks.cancel, "admin"),
        "AddPermission": Action(schemas.QueueParams, _reject_permission_action, "admin"),
        "RemovePermission": Action(schemas.QueueParams, _reject_permission_action, "admin"),
    }


def _reject_permission_action(_: SqsRequest, __: schemas.QueueParams) -> None:
    message = "Queue policies are not supported. Set permissions for all queues with --tokens_file."
    raise SqsError("UnsupportedOperation", message)
