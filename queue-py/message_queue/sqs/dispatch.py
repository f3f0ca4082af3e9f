"""The entry point of SQS and SNS requests, which decodes, authorizes and dispatches them."""

import re
from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from message_queue.node.service import NodeService
from message_queue.sqs import query_protocol, schemas, signatures
from message_queue.sqs.errors import SqsError, invalid_parameter, missing_parameter
from message_queue.sqs.move_tasks import MoveTaskActions
from message_queue.sqs.queue_cache import QueueCache
from message_queue.sqs.queues import QueueActions
from message_queue.sqs.receiving import ReceiveActions
from message_queue.sqs.request import CHECKED_ON_CHANGE, Action, PendingAction, SqsRequest
from message_queue.sqs.sending import SendActions
from message_queue.sqs.sns import actions as sns_actions
from message_queue.sqs.sns.protocol import API_VERSION, SnsRequest
from message_queue.vendor.nodekit.http.auth import Tokens
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request

_TARGET_PREFIX: Final = "AmazonSQS."
_SNS_VERSION: Final = f"Version={API_VERSION}".encode()
_ACTION: Final = re.compile(rb"(?:^|&)Action=([A-Za-z]+)(?:&|$)", re.ASCII)


class Dispatcher:
    """The handler of all SQS and SNS requests.

    Args:
        service: The node's operations.
        scheme: The scheme of the queue URLs that clients receive.
        tokens: The accepted keys and tokens, or None to accept any access key.
    """

    def __init__(self, service: NodeService, scheme: str, tokens: Tokens | None) -> None:
        self.scheme = scheme
        self._tokens = tokens
        cache = QueueCache(service)
        self._actions = _build_action_table(service, cache)
        self._sns_actions = sns_actions.build_action_table(service, cache)
        self._decoders = {
            _TARGET_PREFIX + name: (action, msgspec.json.Decoder(action.params_type, strict=False))
            for name, action in self._actions.items()
        }

    def handle(self, http_request: Request) -> PendingAction | None:
        """Run the requested action. Return a coroutine if the action has to wait."""
        target = http_request.headers.get("X-Amz-Target")
        request = SqsRequest(http_request, self.scheme)
        if target is None or http_request.method != "POST":
            return self._handle_form(request)
        try:
            entry = self._decoders.get(target)
            if entry is None:
                raise SqsError("UnknownOperationException", f"Unknown operation {target}.")
            action, decoder = entry
            if self._tokens is not None:
                request.token = signatures.authorize(self._tokens, http_request, action.permission)
            pending = self._run(action, request, _decode_params(decoder, http_request))
        except SqsError as error:
            request.reject(error)
            return None
        return None if pending is None else _await_action(request, pending)

    def _handle_form(self, request: SqsRequest) -> PendingAction | None:
        """Handle a request in the query protocol, which is SNS's only and SQS's older protocol."""
        http_request = request.http_request
        text = _form_text(http_request)
        match = _ACTION.search(text)
        if http_request.method == "HEAD":
            raise ApiError(405, "Method not allowed", headers={"Allow": "GET,POST"})
        if match is None and http_request.method == "POST" and not http_request.path_params:
            # This is probably not an SQS client, but a native request that lacks its path.
            raise ApiError(405, "Method not allowed", headers={"Allow": "GET,HEAD"})
        name = match[1].decode() if match else ""
        # A few actions, such as AddPermission, exist in both services.
        is_sns = name in self._sns_actions and (name not in self._actions or _SNS_VERSION in text)
        request = (SnsRequest if is_sns else query_protocol.QueryRequest)(request, name)
        try:
            if not name:
                raise SqsError("MissingAction", "The request must contain the parameter Action.")
            form = query_protocol.read_form(text)
            action = (self._sns_actions if is_sns else self._actions).get(name)
            if action is None:
                raise SqsError("InvalidAction", f"The action {name} is not valid.")
            if action.permission != "read":
                _reject_browser_get(http_request, name)
            if self._tokens is not None:
                request.token = signatures.authorize(self._tokens, http_request, action.permission)
            try:
                params = msgspec.convert(request.parameters(form), action.params_type, strict=False)
            except msgspec.ValidationError as error:
                raise validation_error(error) from None
            pending = self._run(action, request, params)
        except SqsError as error:
            request.reject(error)
            return None
        return None if pending is None else _await_action(request, pending)

    def _run(self, action: Action, request: SqsRequest, params: object) -> PendingAction | None:
        if isinstance(params, schemas.ReceiveMessage):
            request.http_request.check_access = partial(
                self._check_receiver, action, request, params.QueueUrl
            )
        return action.handler(request, params)

    def _check_receiver(self, action: Action, request: SqsRequest, queue_url: str) -> None:
        """Reject a waiting `ReceiveMessage` and raise `ApiError` if its key has lost access."""
        if self._tokens is None:
            return
        try:
            request.token = signatures.authorize(
                self._tokens, request.http_request, action.permission
            )
            request.queue_name(queue_url)
        except SqsError as error:
            request.reject(error)  # SDKs cannot parse the native format.
            raise ApiError(error.status, error.message) from None


def _form_text(request: Request) -> bytes:
    """Return the form-encoded parameters, which may be in the query, in the body or in both."""
    query = request.target.partition("?")[2].encode("utf-8", "surrogateescape")
    return b"&".join(filter(None, (query, request.body if request.method == "POST" else b"")))


def _reject_browser_get(request: Request, action: str) -> None:
    """Raise `SqsError` if a browser has sent an action that changes state with GET.

    Any web page can make a browser send a GET request, for example with an image tag. Such a
    request has no `Origin` header, so the node's origin check does not apply. The page cannot
    change the `User-Agent` header, however.
    """
    if request.method == "GET" and request.headers.get("User-Agent", "").startswith("Mozilla/"):
        raise SqsError("AccessDenied", f"Browsers must send {action} with POST.", 403)


async def _await_action(request: SqsRequest, pending: PendingAction) -> None:
    """Wait for an action to complete, and send an error response if it raises `SqsError`."""
    try:
        await pending
    except SqsError as error:
        request.reject(error)


def _decode_params(
    decoder: msgspec.json.Decoder[msgspec.Struct], request: Request
) -> msgspec.Struct:
    try:
        return decoder.decode(request.body or b"{}")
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


def _build_action_table(service: NodeService, cache: QueueCache) -> Mapping[str, Action]:
    sending, receiving = SendActions(service, cache), ReceiveActions(service, cache)
    queues, move_tasks = QueueActions(service, cache), MoveTaskActions(service, cache)
    return {
        "SendMessage": Action(schemas.SendMessage, sending.send, "send"),
        "SendMessageBatch": Action(schemas.SendMessageBatch, sending.send_batch, "send"),
        "ReceiveMessage": Action(schemas.ReceiveMessage, receiving.receive, "receive"),
        "DeleteMessage": Action(schemas.DeleteMessage, receiving.delete, "receive"),
        "DeleteMessageBatch": Action(schemas.DeleteMessageBatch, receiving.delete_batch, "receive"),
        "ChangeMessageVisibility": Action(
            schemas.ChangeMessageVisibility, receiving.change_visibility, "receive"
        ),
        "ChangeMessageVisibilityBatch": Action(
            schemas.ChangeMessageVisibilityBatch, receiving.change_visibility_batch, "receive"
        ),
        "GetQueueUrl": Action(schemas.GetQueueUrl, queues.get_url, "read"),
        "ListQueues": Action(schemas.ListQueuesRequest, queues.list_queues, "read"),
        "ListDeadLetterSourceQueues": Action(
            schemas.ListDeadLetterSourceQueues, queues.list_sources, "read"
        ),
        "GetQueueAttributes": Action(schemas.GetQueueAttributes, queues.get_attributes, "read"),
        "ListQueueTags": Action(schemas.QueueParams, queues.list_tags, "read"),
        "ListMessageMoveTasks": Action(schemas.ListMessageMoveTasks, move_tasks.list_tasks, "read"),
        "CreateQueue": Action(schemas.CreateQueue, queues.create, CHECKED_ON_CHANGE),
        "SetQueueAttributes": Action(
            schemas.SetQueueAttributes, queues.set_attributes, CHECKED_ON_CHANGE
        ),
        "TagQueue": Action(schemas.TagQueue, queues.tag, CHECKED_ON_CHANGE),
        "UntagQueue": Action(schemas.UntagQueue, queues.untag, CHECKED_ON_CHANGE),
        "PurgeQueue": Action(schemas.QueueParams, queues.purge, "admin"),
        "DeleteQueue": Action(schemas.QueueParams, partial(queues.purge, delete=True), "admin"),
        "StartMessageMoveTask": Action(schemas.StartMessageMoveTask, move_tasks.start, "admin"),
        "CancelMessageMoveTask": Action(schemas.CancelMessageMoveTask, move_tasks.cancel, "admin"),
        "AddPermission": Action(schemas.QueueParams, _reject_permission_action, "admin"),
        "RemovePermission": Action(schemas.QueueParams, _reject_permission_action, "admin"),
    }


def _reject_permission_action(_: SqsRequest, __: schemas.QueueParams) -> None:
    message = "Queue policies are not supported. Grant access to queues with --tokens_file."
    raise SqsError("UnsupportedOperation", message)
