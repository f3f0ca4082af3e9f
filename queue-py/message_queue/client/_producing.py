"""The order of one client's produces and publishes.

If two items for one queue were in flight, the node could reject the first and accept the second. A
retry would then store the first one last. The calls for each queue or topic therefore form a
*line*, which has one item in flight. The calls that arrive meanwhile become the next item. Sequence
numbers would allow a deeper pipeline, but every leader would have to replicate them for every
producer.

A rejected batch has had no effect. The line then halves its batches, until the rejection belongs to
one call. A call that can never succeed fails, and a call for a full queue waits with all later ones
behind it.

The clients of a full queue compete for its free slots, and each wins in proportion to how often it
retries. The pause is therefore short even after many rejections, and shortest for a call that is
close to its deadline. If the rejections show that the queue has accepted no messages for several
seconds, there is nothing to compete for, and the pauses are longer.
"""

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable
from copy import copy
from functools import partial
from itertools import islice
from typing import Any, Final

from msgspec import Struct, field

from message_queue.client._batches import MAX_MESSAGES, Call, combine, split_reply
from message_queue.client._deadlines import Deadline
from message_queue.client.connection import NO_ROOM_STATUSES, StreamConnection
from message_queue.client.errors import OutcomeUnknown, QueueError, Unavailable
from message_queue.client.items import Reply, StaleItem
from message_queue.vendor.nodekit.client.failover import SINGLE_ROUND_TIMEOUT_S
from message_queue.vendor.nodekit.exceptions import MAY_STILL_RUN

FIRST_PAUSE_S: Final = 0.002
"""The pause for a full queue starts here, doubles after a rejection, and halves after a success.

A long first pause would limit a queue with fast consumers to `max_length` messages in each pause.
"""
MAX_PAUSE_S: Final = 0.25
MAX_STANDSTILL_PAUSE_S: Final = 1.0
"""The longest pause while the queue has accepted no message since the first rejection."""
BRIEF_WAIT_S: Final = 5.0
"""A call uses the short pauses for this long, so that it resumes quickly after a brief backlog."""
LAST_TRIES: Final = 40
"""Near a deadline, pauses shrink to leave time for this many attempts, down to `LAST_PAUSE_S`."""
LAST_PAUSE_S: Final = 0.02
LAST_TRY_S: Final = 0.1
"""A call that an earlier one has held up until its deadline is still sent within this time."""
MIN_RESPONSE_TIMEOUT_S: Final = 0.5
"""The minimum timeout of an attempt while the owner is responsive. It may pass the deadline.

A call for a full queue is retried until its deadline. Abandoning the attempt that is then in
flight would turn a definite rejection into an unknown outcome. A client whose own timeout is
shorter uses that as the minimum.
"""


class _Line(Struct, eq=False):
    """The unfinished calls for one queue or topic, oldest first."""

    partition: int
    key: tuple[str, str]
    timeout_s: float | None
    """The timeout of all calls, or None after the application has changed it."""
    calls: deque[Call] = field(default_factory=deque)
    max_calls: int = MAX_MESSAGES
    pause_s: float = FIRST_PAUSE_S
    obstacle: Reply | QueueError | None = None
    """The failure of the last attempt, if any later call would have failed in the same way."""
    first_arrived: int | None = None
    """The first `arrived` count in a 429. It changes when the queue accepts any message."""
    is_owner_responsive: bool = False
    """Whether the last attempt received a response other than 503, which means an outage."""


class Producer:
    """The lines of one connection."""

    def __init__(self, connection: StreamConnection) -> None:
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._lines: dict[tuple[str, str], _Line] = {}
        self._workers: dict[asyncio.Task[None], None] = {}

    async def send(
        self, partition: int, name: str, item: dict[str, Any], repeatable: bool, timeout_s: float
    ) -> Reply:
        """Send an item after the earlier ones for its target. See `StreamConnection.request`."""
        deadline_s = self._loop.time() + (timeout_s or SINGLE_ROUND_TIMEOUT_S)
        deadline = Deadline(self._connection.ticker, deadline_s)
        call = Call(item, repeatable, timeout_s, deadline, self._loop.create_future())
        key = item["op"], name
        try:
            if (line := self._lines.get(key)) is not None:
                line.calls.append(call)
                if timeout_s != line.timeout_s:  # The deadlines in the line are no longer in order.
                    line.timeout_s = None
                    self._enforce_deadline(call)
                return await call.future
            line = self._lines[key] = _Line(partition, key, timeout_s)
            line.calls.append(call)
            if len(self._lines) == 1:  # A lone call needs no task.
                try:
                    await self._attempt(line, [call], item)
                except Exception, asyncio.CancelledError, KeyboardInterrupt, SystemExit:
                    call.future.cancel()
                    self._continue(line)
                    raise
            self._continue(line)
            return await call.future
        except asyncio.CancelledError as cancellation:
            cancellation.add_note(MAY_STILL_RUN)
            raise

    async def wait_closed(self) -> None:
        """Wait until the remaining calls have failed, after the connection was closed."""
        if self._workers:
            await asyncio.wait(self._workers)

    def _enforce_deadline(self, call: Call, checked_s: float = -math.inf) -> None:
        """End a call at its deadline, even if it is not the first in its line."""
        if (due_s := call.deadline.at_s + LAST_TRY_S) <= checked_s:
            _time_out(call)
            return
        timer = self._loop.call_at(due_s, self._enforce_deadline, call, due_s)
        call.future.add_done_callback(lambda _: timer.cancel())

    def _continue(self, line: _Line) -> None:
        if not self._drop_finished(line):
            del self._lines[line.key]
            return
        worker = self._loop.create_task(self._work(line), name="queue-client")
        self._workers[worker] = None
        worker.add_done_callback(lambda _: self._on_worker_done(worker, line))

    async def _work(self, line: _Line) -> None:
        while self._drop_finished(line):
            batch, item = self._next_batch(line)
            await self._attempt(
                line, batch, item, partial(self._top_up, line, batch, item, len(line.calls))
            )
            await asyncio.sleep(0)  # The callers that were just served can join the next batch.
        del self._lines[line.key]

    def _next_batch(self, line: _Line) -> tuple[list[Call], dict[str, Any]]:
        """Return the calls for the next item, and that item. The first call must be unfinished."""
        if len(line.calls) == 1:
            return [line.calls[0]], line.calls[0].item.copy()
        calls = islice((call for call in line.calls if not call.future.done()), line.max_calls)
        batch, item = combine(calls, self._connection.max_item_bytes)
        return batch, item.copy()

    def _top_up(
        self, line: _Line, batch: list[Call], item: dict[str, Any], call_count: int
    ) -> dict[str, Any] | None:
        """Add the calls that have arrived while a batch was waiting for its frame, if any."""
        if len(line.calls) == call_count or batch[0].future.done():
            return None
        batch[:], fields = self._next_batch(line)
        item.clear()
        item.update(fields)
        return item

    def _on_worker_done(self, worker: asyncio.Task[None], line: _Line) -> None:
        del self._workers[worker]
        if self._lines.get(line.key) is line:  # The worker was canceled, or has a bug.
            del self._lines[line.key]
            error = OutcomeUnknown("the client has stopped sending")
            error.__cause__ = None if worker.cancelled() else worker.exception()
            for call in line.calls:
                _finish(call, error)

    def _drop_finished(self, line: _Line) -> bool:
        """Remove the first calls that have ended or timed out. Return whether any call is left."""
        calls = line.calls
        while calls:
            call = calls[0]
            if not call.future.done():
                is_over = self._connection.closed or call.deadline.at_s <= self._loop.time()
                if not is_over:
                    return True
                if line.obstacle is None and self._loop.time() < call.deadline.at_s + LAST_TRY_S:
                    return True
                _finish(call, line.obstacle or Unavailable("timed out behind earlier messages"))
            calls.popleft()
        return False

    async def _attempt(
        self,
        line: _Line,
        batch: list[Call],
        item: dict[str, Any],
        top_up: Callable[[], dict[str, Any] | None] | None = None,
    ) -> None:
        """Send a batch, and retry until it has a result or its first call's deadline passes."""
        first = batch[0]
        min_timeout_s = MIN_RESPONSE_TIMEOUT_S if line.is_owner_responsive else 0.0
        line.is_owner_responsive = False
        try:
            reply = await self._connection.request(
                line.partition,
                item,
                repeatable=first.repeatable,
                timeout_s=first.timeout_s,
                deadline=first.deadline if first.timeout_s else None,
                min_timeout_s=min(min_timeout_s, first.timeout_s),
                waits_for_room=False,
                is_stale=lambda: any(call.future.done() for call in batch),
                top_up=top_up,
            )
        except StaleItem as stale:  # A call was canceled, so the next batch leaves it out.
            for call in batch:
                call.in_doubt |= stale.in_doubt
            return
        except QueueError as error:
            is_unknown = isinstance(error, OutcomeUnknown)
            line.obstacle = (
                Unavailable(f"an earlier message got {error.args[0]}") if is_unknown else error
            )
            is_timeout = first.timeout_s and self._loop.time() >= first.deadline.at_s
            for call in batch:
                call.in_doubt |= is_unknown
                if call is first or not is_timeout or (is_unknown and not call.repeatable):
                    _finish(call, error)
            return
        line.is_owner_responsive = reply.status != 503
        if reply.status < 400:
            line.obstacle, line.pause_s = None, max(line.pause_s / 2, FIRST_PAUSE_S)
            line.max_calls = min(2 * line.max_calls, MAX_MESSAGES)
            replies = split_reply(reply, batch) if len(batch) > 1 else (reply,)
            for call, own_reply in zip(batch, replies, strict=True):
                _finish(call, own_reply)
        else:
            await self._on_rejected(line, batch, reply)

    async def _on_rejected(self, line: _Line, batch: list[Call], reply: Reply) -> None:
        first, has_no_room = batch[0], reply.status in NO_ROOM_STATUSES
        for call in batch:
            call.in_doubt |= reply.again or not reply.definite
        if reply.status == 503 and first.timeout_s:  # The time of the first call is up.
            line.obstacle = reply
            _finish(first, reply)
        elif reply.status >= 500 and not has_no_room:
            for call in batch:
                _finish(call, reply)
        elif len(batch) > 1:
            line.max_calls = len(batch) // 2
        elif first.message_count > reply.body.get("max_length", math.inf):
            reply.body["detail"] = (
                f"a batch of {first.message_count} messages can never fit, because the queue's "
                f"max_length is {reply.body['max_length']}. Send smaller batches"
            )
            _finish(first, reply)
        elif not (has_no_room and first.timeout_s):
            _finish(first, reply)
        else:
            # A queue that has no room for several messages may have room for one.
            line.max_calls, line.obstacle = 1, reply if first.message_count == 1 else None
            await self._pause(line, first, reply)

    async def _pause(self, line: _Line, call: Call, rejection: Reply) -> None:
        """Wait before a call is tried again, and end the call if its time is up by then."""
        now_s = self._loop.time()
        remaining_s = call.deadline.at_s - now_s
        arrived = rejection.body.get("arrived")  # Only a full queue reports it, not a full node.
        if line.first_arrived is None:
            line.first_arrived = arrived
        has_waited = call.timeout_s - remaining_s >= BRIEF_WAIT_S
        if has_waited and arrived is not None and arrived == line.first_arrived:
            max_pause_s, tries = MAX_STANDSTILL_PAUSE_S, 2
        else:
            max_pause_s, tries = MAX_PAUSE_S, LAST_TRIES
        pause_s = min(line.pause_s, max_pause_s, max(remaining_s / tries, LAST_PAUSE_S))
        retry_s = now_s + pause_s * random.uniform(0.5, 1.0)  # noqa: S311 - jitter
        line.pause_s = min(2 * line.pause_s, max_pause_s)
        await self._connection.pause(min(retry_s - now_s, remaining_s))
        if retry_s >= call.deadline.at_s or self._connection.closed:
            _finish(call, rejection)


def _time_out(call: Call) -> None:
    _finish(call, OutcomeUnknown(f"no response to {call.item['op']} within {call.timeout_s:g} s"))


def _finish(call: Call, outcome: Reply | QueueError) -> None:
    """End a call.

    A rejection proves nothing if an earlier attempt has had no definite response. That attempt may
    have succeeded, or may arrive when the cause is gone. Only the size of a request cannot change.
    """
    if call.future.done():
        return
    if isinstance(outcome, QueueError):
        error = OutcomeUnknown(*outcome.args) if call.in_doubt else copy(outcome)
        error.__cause__ = outcome.__cause__
        call.future.set_exception(error)
    elif call.in_doubt and outcome.status >= 400 and outcome.status != 413:
        cause = f"{outcome.status} {outcome.body.get('error')}"
        _finish(call, OutcomeUnknown(f"no definite response to {call.item['op']}: {cause}"))
    else:
        outcome.again |= call.in_doubt
        call.future.set_result(outcome)
