"""SQS message move tasks, which move dead letters to their source or to another queue.

A task runs on the node that received the request, optionally at a limited rate. Its state is stored
in the dead-letter queue's settings, so any node can list or cancel it. If its node stops, the task
is reported as failed and can be started again. Messages that were already moved stay moved.
"""

from __future__ import annotations

import asyncio
import logging
from base64 import urlsafe_b64decode, urlsafe_b64encode
from secrets import token_hex
from time import time
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from message_queue.api.service import Service
from message_queue.core.operations import Consume, NewMessage, Produce, Redrive, Response, Settle
from message_queue.sqs import attributes
from message_queue.sqs.errors import SqsError, invalid, invalid_value, refused
from message_queue.sqs.messages import arn, deliveries
from message_queue.sqs.queue_cache import Known
from message_queue.sqs.receiving import handle_of, read_handle
from message_queue.sqs.request import Asked
from message_queue.sqs.schemas import (
    CancelMessageMoveTask,
    ListMessageMoveTasks,
    StartMessageMoveTask,
)
from message_queue.vendor.nodekit.formats.json_codec import encode

log = logging.getLogger(__name__)

MAX_TASKS: Final = 10
MAX_RATE: Final = 500
AT_ONCE: Final = 500
STEP_S: Final = 1.0
TOLD_EVERY_S: Final = 5.0
LOST_AFTER_S: Final = 30.0
"""A running task whose state has not been saved for this long is considered failed."""
PATIENCE: Final = 30
"""A task fails after this many consecutive steps without progress."""


class Task(Struct, omit_defaults=True):
    """The stored state of a move task. Times are wall-clock milliseconds."""

    id: str
    started_ms: int
    to_move: int
    destination: str = ""
    rate: int = 0
    status: str = "RUNNING"
    moved: int = 0
    reason: str = ""
    told_ms: int = msgspec.field(default=0, name="told_ms")


class Shown(Struct):
    """An entry in the response to `ListMessageMoveTasks`."""

    Status: str
    SourceArn: str
    ApproximateNumberOfMessagesMoved: int
    ApproximateNumberOfMessagesToMove: int
    StartedTimestamp: int
    TaskHandle: str | UnsetType = UNSET
    DestinationArn: str | UnsetType = UNSET
    MaxNumberOfMessagesPerSecond: int | UnsetType = UNSET
    FailureReason: str | UnsetType = UNSET


class TaskHandle(Struct):
    """The decoded contents of a task handle."""

    task: str
    queue: str


_tasks: Final = msgspec.json.Decoder(list[Task]).decode
_handle: Final = msgspec.json.Decoder(TaskHandle).decode


class Moving:
    """Handlers for the move task actions."""

    def __init__(self, service: Service, known: Known) -> None:
        self._service = service
        self._known = known
        self._running: set[asyncio.Task[None]] = set()

    async def start(self, asked: Asked, wanted: StartMessageMoveTask) -> None:
        """Handle `StartMessageMoveTask`."""
        queue = attributes.queue_of(wanted.SourceArn)
        figures = await self._figures(queue, "SourceArn")
        target = attributes.queue_of(wanted.DestinationArn) if wanted.DestinationArn else ""
        if target:
            await self._figures(target, "DestinationArn")
            if target == queue or target.endswith(".fifo") != queue.endswith(".fifo"):
                reason = "It must be another queue of the same type as the source."
                raise invalid_value(target, "DestinationArn", reason)
        rate = wanted.MaxNumberOfMessagesPerSecond
        if rate is not None and not 1 <= rate <= MAX_RATE:
            reason = f"Must be between 1 and {MAX_RATE}."
            raise invalid_value(rate, "MaxNumberOfMessagesPerSecond", reason)
        if queue not in (await self._known.dead_letter_queues()).values():
            raise invalid("Source queue must be configured as a Dead Letter Queue.")
        tasks = _kept(figures)
        if any(task.status == "RUNNING" for task in tasks):
            raise SqsError(
                "UnsupportedOperation",
                "There is already a task running. Only one active task is allowed for a source "
                "queue arn at a given time.",
            )
        now_ms = int(time() * 1000)
        task = Task(token_hex(16), now_ms, int(figures["ready"]), target, rate or 0, told_ms=now_ms)
        await self._keep(queue, [task, *tasks])
        running = asyncio.create_task(self._run(queue, task), name=f"move task of {queue}")
        self._running.add(running)
        running.add_done_callback(self._running.discard)
        asked.give({"TaskHandle": _handle_of(queue, task)})

    async def tasks(self, asked: Asked, wanted: ListMessageMoveTasks) -> None:
        """Handle `ListMessageMoveTasks`."""
        queue = attributes.queue_of(wanted.SourceArn)
        if not 1 <= wanted.MaxResults <= MAX_TASKS:
            reason = f"Must be between 1 and {MAX_TASKS}."
            raise invalid_value(wanted.MaxResults, "MaxResults", reason)
        tasks = _kept(await self._figures(queue, "SourceArn"))[: wanted.MaxResults]
        asked.give({"Results": [_shown(queue, task, asked.region) for task in tasks]})

    async def cancel(self, asked: Asked, wanted: CancelMessageMoveTask) -> None:
        """Handle `CancelMessageMoveTask`."""
        try:
            handle = _handle(urlsafe_b64decode(wanted.TaskHandle))
        except (ValueError, msgspec.MsgspecError):
            raise invalid_value(
                wanted.TaskHandle, "TaskHandle", "The task handle is malformed."
            ) from None
        for task in _kept(await self._figures(handle.queue, "TaskHandle")):
            if task.id == handle.task and task.status == "RUNNING":
                await self._change(handle.queue, {attributes.CANCELLED: task.id})
                asked.give({"ApproximateNumberOfMessagesMoved": task.moved})
                return
        raise SqsError("ResourceNotFoundException", "The task is not running.", 404)

    # --- Running a task ---------------------------------------------------------------------------

    async def _run(self, queue: str, task: Task) -> None:
        """Move messages until the task completes, stalls or is canceled.

        The task moves only as many messages as the queue held at its start. Messages that fail
        again return to the dead-letter queue, and would otherwise circulate forever.
        """
        told_s = time()
        patience = PATIENCE
        try:
            while task.status == "RUNNING":
                most = min(task.rate or AT_ONCE, task.to_move - task.moved)
                moved, why = await self._move(queue, task, most) if most else (0, "")
                task.moved += moved
                patience = PATIENCE if moved else patience - 1
                figures = await self._known.figures(queue)
                if (figures["settings"].get("sqs") or {}).get(attributes.CANCELLED) == task.id:
                    task.status = "CANCELLED"
                elif task.moved >= task.to_move:
                    task.status = "COMPLETED"
                elif not moved and not why and figures["ready"]:
                    # The remaining messages have no source, because a client sent them here
                    # directly.
                    task.status, task.reason = "FAILED", "CouldNotDetermineMessageSource"
                elif not moved and not why:
                    task.status = "COMPLETED"
                elif not patience:
                    task.status, task.reason = "FAILED", why
                elif time() - told_s > TOLD_EVERY_S:
                    told_s = time()
                    await self._tell(queue, task)
                if task.status == "RUNNING" and (task.rate or not moved):
                    await asyncio.sleep(STEP_S)
        except SqsError as e:
            task.status, task.reason = "FAILED", e.message
        try:
            await self._tell(queue, task)
        except SqsError as e:
            log.warning("queue %s: cannot save the final state of its move task: %s", queue, e)

    async def _move(self, queue: str, task: Task, most: int) -> tuple[int, str]:
        """Move up to `limit` messages. Return the count, and the reason if the move was held up."""
        if task.destination:
            return await self._carry(queue, task.destination, most)
        answer = await self._service.execute(Redrive(queue, None, most))
        if answer.status == 409:
            return 0, "Another redrive is in progress"
        if answer.status != 200:
            return 0, refused(answer).message
        said = msgspec.json.decode(answer.body, type=dict[str, Any])
        return said["messages"], "The redrive is still in progress" if said[
            "status"
        ] == "redriving" else ""

    async def _carry(self, queue: str, target: str, most: int) -> tuple[int, str]:
        """Move messages to a specific queue.

        Each message is stored at the target with a deduplication ID before it is acked at the
        source. An interrupted move therefore neither loses nor duplicates a message.
        """
        taken = await self._service.consume(Consume(queue, most, batch=True))
        if taken.response.status != 200:
            return 0, "" if taken.response.status == 204 else refused(taken.response).message
        found = deliveries(taken.response.body).messages
        letters = tuple(
            NewMessage(
                bytes(each.body),
                encode(each.headers) if each.headers else None,
                dedupe_id=f"move/{each.id}",
                group_id=each.group_id or None,
                moved=True,
            )
            for each in found
        )
        stored: Response = await self._service.execute(Produce(target, letters, batch=True))
        if stored.status not in (200, 201):
            taken.undo()
            return 0, refused(stored).message
        names = [read_handle(handle_of(each), each.queue) for each in found]
        ended = Settle(
            names[0].partition,
            tuple([name.lsn for name in names]),
            tuple([name.receipt for name in names]),
        )
        answer = await self._service.execute(ended)
        return len(found), "" if answer.status == 200 else refused(answer).message

    # --- Stored state -----------------------------------------------------------------------------

    async def _tell(self, queue: str, task: Task) -> None:
        task.told_ms = int(time() * 1000)
        tasks = _kept(await self._known.figures(queue))
        await self._keep(queue, [task if each.id == task.id else each for each in tasks])

    async def _keep(self, queue: str, tasks: list[Task]) -> None:
        await self._change(queue, {attributes.TASKS: encode(tasks[:MAX_TASKS]).decode()})

    async def _change(self, queue: str, kept: dict[str, str]) -> None:
        answer = await self._service.configure(queue, encode({"sqs": kept}))
        if answer.status != 200:
            raise refused(answer)

    async def _figures(self, queue: str, parameter: str) -> dict[str, Any]:
        try:
            return await self._known.figures(queue)
        except SqsError as e:
            if e.shape != "QueueDoesNotExist":
                raise
            message = (
                f"The resource that you specified for the {parameter} parameter doesn't exist."
            )
            raise SqsError("ResourceNotFoundException", message, 404) from None


def _kept(figures: dict[str, Any]) -> list[Task]:
    """Return a queue's tasks, newest first, with stale tasks marked as failed."""
    text = (figures["settings"].get("sqs") or {}).get(attributes.TASKS, "[]")
    tasks = _tasks(text)
    for task in tasks:
        if task.status == "RUNNING" and time() * 1000 - task.told_ms > LOST_AFTER_S * 1000:
            task.status, task.reason = "FAILED", "The node that moved the messages has stopped"
    return tasks


def _handle_of(queue: str, task: Task) -> str:
    return urlsafe_b64encode(encode(TaskHandle(task.id, queue))).decode()


def _shown(queue: str, task: Task, region: str) -> Shown:
    return Shown(
        task.status,
        arn(queue, region),
        task.moved,
        task.to_move,
        task.started_ms,
        _handle_of(queue, task) if task.status == "RUNNING" else UNSET,
        arn(task.destination, region) if task.destination else UNSET,
        task.rate or UNSET,
        task.reason or UNSET,
    )
