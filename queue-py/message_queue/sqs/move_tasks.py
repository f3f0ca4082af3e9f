"""SQS message move tasks, which move dead letters to their source or to another queue.

A task runs on the node that received the request, optionally at a limited rate. Its state is stored
in the dead-letter queue's settings, so any node can list or cancel it. If its node stops, the task
is reported as failed and can be started again. Messages that were already moved stay moved.
"""

import asyncio
import logging
from base64 import urlsafe_b64decode, urlsafe_b64encode
from secrets import token_hex
from time import time
from typing import Any, Final

import msgspec
from msgspec import Struct

from message_queue.core.delivery.message import DEAD_SUFFIX
from message_queue.core.operations import Consume, NewMessage, QueuePatterns, Redrive, Settle
from message_queue.core.pass_through import (
    PassThrough,
)
from message_queue.node.partition.dead_letters import produce_leading
from message_queue.node.service import NodeService
from message_queue.sqs import attributes
from message_queue.sqs.action_group import ActionGroup
from message_queue.sqs.errors import (
    SqsError,
    check_range,
    invalid_parameter,
    invalid_value,
    no_such_queue,
    require_ok,
    to_sqs_error,
)
from message_queue.sqs.messages import arn, decode_deliveries
from message_queue.sqs.queue_cache import QueueCache
from message_queue.sqs.receiving import encode_handle, parse_handle
from message_queue.sqs.request import SqsRequest
from message_queue.sqs.schemas import (
    CancelMessageMoveTask,
    ListMessageMoveTasks,
    StartMessageMoveTask,
)
from message_queue.vendor.nodekit.formats.json_codec import encode
from message_queue.vendor.nodekit.system.tasks import start_restarting

log = logging.getLogger(__name__)

MAX_TASKS: Final = 10
MAX_RATE: Final = 500
BATCH_SIZE: Final = 500
STEP_INTERVAL_S: Final = 1.0
"""The pause after a step of a limited or stalled task, and the least time between two saves."""
STALE_AFTER_S: Final = 30.0
"""A running task whose state has not been saved for this long is considered failed."""
MAX_STALLED_STEPS: Final = 30
"""A task fails after this many consecutive steps without progress."""


class MoveTask(Struct, omit_defaults=True):
    """The stored state of a move task. Times are wall-clock milliseconds."""

    id: str
    started_ms: int
    to_move: int
    destination: str = ""
    """The target queue, or "" to move each message back to its source queue."""
    rate: int = 0
    """The maximum number of messages per second, or 0 for no limit."""
    status: str = "RUNNING"
    moved: int = 0
    reason: str = ""
    updated_ms: int = msgspec.field(default=0, name="told_ms")


class TaskHandle(Struct):
    """The decoded contents of a task handle."""

    task: str
    queue: str


_decode_tasks: Final = msgspec.json.Decoder(list[MoveTask]).decode
_decode_handle: Final = msgspec.json.Decoder(TaskHandle).decode


class MoveTaskActions(ActionGroup):
    """Handlers for the move task actions."""

    def __init__(self, service: NodeService, cache: QueueCache) -> None:
        super().__init__(service, cache)
        self._running: set[asyncio.Task[None]] = set()

    async def start(self, request: SqsRequest, params: StartMessageMoveTask) -> None:
        """Handle `StartMessageMoveTask`."""
        queue = attributes.queue_from_arn(params.SourceArn)
        stats = await self._require_queue(request, queue, "SourceArn")
        target = attributes.queue_from_arn(params.DestinationArn) if params.DestinationArn else ""
        if target:
            await self._require_queue(request, target, "DestinationArn")
            if target == queue or target.endswith(".fifo") != queue.endswith(".fifo"):
                reason = "It must be another queue of the same type as the source."
                raise invalid_value(target, "DestinationArn", reason)
        rate = params.MaxNumberOfMessagesPerSecond
        check_range(rate, "MaxNumberOfMessagesPerSecond", 1, MAX_RATE)
        targets = await self._cache.dead_letter_queues()
        # The source of a default dead-letter queue is not listed once it has been forgotten.
        if queue not in targets.values() and not queue.endswith(DEAD_SUFFIX):
            raise invalid_parameter("Source queue must be configured as a Dead Letter Queue.")
        if not target and not all(
            request.covers(name) for name in targets if targets[name] == queue
        ):
            message = f"Access denied: this key has no access to some source queues of {queue}."
            raise SqsError("AccessDenied", message, 403)
        tasks = _load_tasks(stats)
        if any(task.status == "RUNNING" for task in tasks):
            raise SqsError(
                "UnsupportedOperation",
                "There is already a task running. Only one active task is allowed for a source "
                "queue arn at a given time.",
            )
        # A queue that was created by its first message must not be forgotten during the move.
        if target:
            require_ok(await self._service.configure(target, b"{}"))
        now_ms = int(time() * 1000)
        task = MoveTask(
            token_hex(16), now_ms, int(stats["ready"]), target, rate or 0, updated_ms=now_ms
        )
        await self._save_tasks(queue, [task, *tasks])
        patterns = None if request.token is None else request.token.names
        runner = start_restarting(f"move task of {queue}", lambda: self._run(queue, task, patterns))
        self._running.add(runner)
        runner.add_done_callback(self._running.discard)
        request.respond({"TaskHandle": _encode_handle(queue, task)})

    async def list_tasks(self, request: SqsRequest, params: ListMessageMoveTasks) -> None:
        """Handle `ListMessageMoveTasks`."""
        queue = attributes.queue_from_arn(params.SourceArn)
        check_range(params.MaxResults, "MaxResults", 1, MAX_TASKS)
        tasks = _load_tasks(await self._require_queue(request, queue, "SourceArn"))[
            : params.MaxResults
        ]
        request.respond({"Results": [_task_result(queue, task, request.region) for task in tasks]})

    async def cancel(self, request: SqsRequest, params: CancelMessageMoveTask) -> None:
        """Handle `CancelMessageMoveTask`."""
        try:
            handle = _decode_handle(urlsafe_b64decode(params.TaskHandle))
        except ValueError, msgspec.MsgspecError:
            raise invalid_value(
                params.TaskHandle, "TaskHandle", "The task handle is malformed."
            ) from None
        for task in _load_tasks(await self._require_queue(request, handle.queue, "TaskHandle")):
            if task.id == handle.task and task.status == "RUNNING":
                await self._update_settings(handle.queue, {attributes.CANCELED_TASK_KEY: task.id})
                request.respond({"ApproximateNumberOfMessagesMoved": task.moved})
                return
        raise SqsError("ResourceNotFoundException", "The task is not running.", 404)

    # --- Running a task ---------------------------------------------------------------------------

    async def _run(self, queue: str, task: MoveTask, patterns: QueuePatterns) -> None:
        """Move messages until the task completes, stalls or is canceled.

        The task moves only as many messages as the queue held at its start. Messages that fail
        again return to the dead-letter queue, and would otherwise circulate forever.
        """
        saved_s = 0.0
        stalled_steps_left = MAX_STALLED_STEPS
        try:
            while task.status == "RUNNING":
                settings = (await self._cache.stats(queue))["settings"]
                if (settings.get("sqs") or {}).get(attributes.CANCELED_TASK_KEY) == task.id:
                    task.status = "CANCELLED"
                    break
                limit = min(task.rate or BATCH_SIZE, task.to_move - task.moved)
                moved, stall_reason = (
                    await self._move(queue, task, limit, patterns) if limit else (0, "")
                )
                task.moved += moved
                stalled_steps_left = MAX_STALLED_STEPS if moved else stalled_steps_left - 1
                if task.moved >= task.to_move:
                    task.status = "COMPLETED"
                elif not moved and not stall_reason and (await self._cache.stats(queue))["ready"]:
                    # The remaining messages have no source, because a client sent them here
                    # directly.
                    task.status, task.reason = "FAILED", "CouldNotDetermineMessageSource"
                elif not moved and not stall_reason:
                    task.status = "COMPLETED"
                elif not stalled_steps_left:
                    task.status, task.reason = "FAILED", stall_reason
                elif time() - saved_s >= STEP_INTERVAL_S:
                    # Any node may list or cancel the task, and reports the saved count.
                    saved_s = time()
                    await self._save_progress(queue, task)
                if task.status == "RUNNING" and (task.rate or not moved):
                    await asyncio.sleep(STEP_INTERVAL_S)
        except SqsError as error:
            # For a deleted queue, SQS gives the error's code as the reason.
            reason = error.code if error.shape == "QueueDoesNotExist" else error.message
            task.status, task.reason = "FAILED", reason
        try:
            await self._save_progress(queue, task)
        except SqsError as error:
            log.warning("queue %s: cannot save the final state of its move task: %s", queue, error)

    async def _move(
        self, queue: str, task: MoveTask, limit: int, patterns: QueuePatterns
    ) -> tuple[int, str]:
        """Move up to `limit` messages.

        Return the number moved, and the reason why the move stalled, which is "" if it did not.
        Raise `SqsError` if the queue that the messages belong in has been deleted.
        """
        if task.destination:
            return await self._move_to(queue, task.destination, limit)
        response = await self._service.execute(
            Redrive(queue, None, limit, must_exist=True, queues=patterns)
        )
        if response.status == 409:
            return 0, "Another redrive is in progress"
        if response.status != 200:
            return 0, to_sqs_error(response).message
        result = msgspec.json.decode(response.body, type=dict[str, Any])
        if result.get("missing") and not result["messages"]:
            raise no_such_queue()
        reason = "The redrive is still in progress" if result["status"] == "redriving" else ""
        return result["messages"], reason

    async def _move_to(self, queue: str, target: str, limit: int) -> tuple[int, str]:
        """Move messages to a specific queue, and return the same pair as `_move`.

        Each message is stored at the target with a deduplication ID before it is acked at the
        source. An interrupted move therefore neither loses nor duplicates a message.
        """
        delivered = await self._service.consume(
            Consume(queue, limit, batch=True, whole_groups=True)
        )
        if delivered.response.status == 204:
            return 0, ""
        if delivered.response.status != 200:
            return 0, to_sqs_error(delivered.response).message
        messages = decode_deliveries(delivered.response.body).messages
        letters = tuple(
            NewMessage(
                bytes(message.body),
                dedupe_id=f"move/{message.id}",
                group_id=message.group_id or None,
                moved=True,
                **PassThrough(
                    headers=encode(message.headers) if message.headers else None, provenance=None
                ).as_keywords(),
            )
            for message in messages
        )
        count, produce_response = await produce_leading(
            self._service.execute, target, letters, must_exist=True
        )
        if produce_response.status not in (200, 201):
            delivered.undo()
            if produce_response.status == 404:
                raise no_such_queue()
            return 0, to_sqs_error(produce_response).message
        handles = [
            parse_handle(encode_handle(message), message.queue) for message in messages[:count]
        ]
        ack = Settle(
            handles[0].partition,
            tuple([handle.lsn for handle in handles]),
            tuple([handle.receipt for handle in handles]),
        )
        response = await self._service.execute(ack)
        if count < len(messages):
            delivered.undo()  # This releases only the messages that are still leased.
        return count, "" if response.status == 200 else to_sqs_error(response).message

    # --- Stored state -----------------------------------------------------------------------------

    async def _save_progress(self, queue: str, task: MoveTask) -> None:
        task.updated_ms = int(time() * 1000)
        tasks = _load_tasks(await self._cache.stats(queue))
        await self._save_tasks(
            queue, [task if stored_task.id == task.id else stored_task for stored_task in tasks]
        )

    async def _save_tasks(self, queue: str, tasks: list[MoveTask]) -> None:
        await self._update_settings(
            queue, {attributes.MOVE_TASKS_KEY: encode(tasks[:MAX_TASKS]).decode()}
        )

    async def _update_settings(self, queue: str, changes: dict[str, str]) -> None:
        require_ok(await self._service.configure(queue, encode({"sqs": changes})))

    async def _require_queue(
        self, request: SqsRequest, queue: str, parameter: str
    ) -> dict[str, Any]:
        stats = await self._cache.find(request.require(queue))
        if stats is None:
            message = (
                f"The resource that you specified for the {parameter} parameter doesn't exist."
            )
            raise SqsError("ResourceNotFoundException", message, 404)
        return stats


def _load_tasks(stats: dict[str, Any]) -> list[MoveTask]:
    """Return a queue's tasks, newest first, with stale tasks marked as failed."""
    text = (stats["settings"].get("sqs") or {}).get(attributes.MOVE_TASKS_KEY, "[]")
    tasks = _decode_tasks(text)
    for task in tasks:
        if task.status == "RUNNING" and time() * 1000 - task.updated_ms > STALE_AFTER_S * 1000:
            task.status, task.reason = "FAILED", "The node that moved the messages has stopped"
    return tasks


def _encode_handle(queue: str, task: MoveTask) -> str:
    return urlsafe_b64encode(encode(TaskHandle(task.id, queue))).decode()


def _task_result(queue: str, task: MoveTask, region: str) -> dict[str, object]:
    """Return an entry of the response to `ListMessageMoveTasks`."""
    optional = {
        "TaskHandle": task.status == "RUNNING" and _encode_handle(queue, task),
        "DestinationArn": task.destination and arn(task.destination, region),
        "MaxNumberOfMessagesPerSecond": task.rate,
        "FailureReason": task.reason,
    }
    return {
        "Status": task.status,
        "SourceArn": arn(queue, region),
        "ApproximateNumberOfMessagesMoved": task.moved,
        "ApproximateNumberOfMessagesToMove": task.to_move,
        "StartedTimestamp": task.started_ms,
        **{name: value for name, value in optional.items() if value},
    }
