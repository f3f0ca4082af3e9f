"""A partition's leader, which connects its delivery machine to clients, disk and timers.

A *partition* is a group of queues that are replicated together. Its *delivery machine*
(`PartitionMachine`) holds the state of those queues and does no I/O. A *token* is the number by
which the machine refers to an operation that is in progress.

There are two kinds of lease. A message's lease hides it from other consumers. The *leader lease* is
the period in which no other node can become the partition's leader.

An operation that was proposed but misses `COMMIT_TIMEOUT_S` fails with `"definite": false`. A purge
has that deadline for each slice.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from message_queue.core.delivery.dedupe import is_all_duplicates
from message_queue.core.delivery.in_flight import Leased, ReceiptSpans, receipts_of
from message_queue.core.delivery.inbox import NoSpace, TopicInbox
from message_queue.core.delivery.machine import PartitionMachine
from message_queue.core.delivery.message import (
    MIN_PREFETCH_LEASE_MS,
    TOPIC_LOG_PREFIX,
    MessageEntry,
)
from message_queue.core.delivery.results import (
    NoSuchTopic,
    Result,
)
from message_queue.core.delivery.revocations import Revocations
from message_queue.core.delivery.topics import Matches
from message_queue.core.ids import message_id
from message_queue.core.messages import DiskState
from message_queue.core.operations import (
    Cancel,
    ChangeRing,
    Configure,
    ConfigureTopic,
    Consume,
    DeleteTopic,
    Delivered,
    Export,
    Extend,
    ListQueues,
    ListTopics,
    Nack,
    Operation,
    Peek,
    Produce,
    Publish,
    Purge,
    PurgeMessage,
    Redrive,
    Response,
    ResponseCallback,
    Revoke,
    Settle,
    SettleRuns,
    ShowQueue,
    ShowTopic,
    Subscribe,
    Transfer,
    Unsubscribe,
)
from message_queue.metrics import Metrics
from message_queue.node.explain import describe_commit, describe_messages
from message_queue.node.partition.body_reader import BodyReader, ReadAhead
from message_queue.node.partition.dead_letters import DeadLetterMover
from message_queue.node.partition.drop_reporter import DropReporter
from message_queue.node.partition.export import export_page
from message_queue.node.partition.inspection import Inspector
from message_queue.node.partition.purging import Purger
from message_queue.node.partition.queue_keeper import QueueKeeper
from message_queue.node.rendering import (
    Slice,
    delivery_receipt,
    render_message,
    render_messages,
    slice_of,
)
from message_queue.node.responses import (
    error_response,
    render,
    render_optional,
    unknown_outcome,
)
from message_queue.node.topics.fanout import Fanout
from message_queue.node.topics.publishing import Publisher
from message_queue.storage.disk_space import WriteBlockReason
from message_queue.storage.store import Store
from message_queue.vendor.nodekit.observability.logs import PacedLog
from message_queue.vendor.nodekit.observability.request_log import log_limit
from message_queue.vendor.nodekit.system.tasks import set_result_if_pending

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode

log = logging.getLogger(__name__)
_activity_log = PacedLog(log)  # All partitions share one limit.

COMMIT_TIMEOUT_S = 1.6
"""How long to wait for a commit before assuming that the quorum is lost."""
MAX_LONG_POLLS = 10_000
"""Maximum number of concurrent long polls per partition."""
PURGE_WAIT_MS = 1_500
"""Minimum wait of a consumer while purged or expired messages are being removed.

Deliverable messages may be queued behind them.
"""
_NEVER_MS = 1 << 62
_NO_CONTENT = Response(204)
_UNREADABLE = error_response(503, "Message unreadable here", 1, definite=True)
_DISK_FULL = error_response(507, WriteBlockReason.FULL.value, 5, definite=True)
_DISK_FAILING = error_response(503, WriteBlockReason.FAILING.value, 1, definite=True)
_REVOKED = error_response(409, "Consumer was replaced")


async def reply_when_done(
    work: Callable[[], Awaitable[Response | None]], done: ResponseCallback
) -> None:
    """Run `work` and pass its result to `done`.

    This serves operations that wait for something other than a commit. An exception becomes a 500
    response instead of halting the node.
    """
    try:
        response = await work()
    except asyncio.CancelledError:
        done(unknown_outcome("Node is stopping"))
        raise
    except Exception:
        log.exception("an operation failed")
        response = error_response(500, "Internal error", definite=False)
    done(response)


class PendingConsume(msgspec.Struct, eq=False):
    """A consume request that the leader is processing."""

    token: int
    op: Consume
    done: ResponseCallback | None
    """The response callback, or None after the response was sent or the client disconnected."""
    timer: asyncio.TimerHandle | None = None
    """The long-poll timeout. Set only while the request is waiting for a message."""
    leased: ReceiptSpans = ()
    """The leased messages with their original receipts.

    The receipts keep a cancellation from releasing a later delivery of the same message.
    """


class PartitionLeader:
    """The server of one partition for the duration of one leadership.

    All methods run on the event loop.
    """

    def __init__(
        self, machine: PartitionMachine, store: Store, node: QueueNode, metrics: Metrics
    ) -> None:
        self.machine = machine
        machine.queues.leases.on_expiry = self._log_expiry
        self.partition = machine.partition
        self.batches: deque[int] = deque()
        """The last sequence number of each batch that is proposed but not yet committed."""
        self.flushing = False
        """Whether a proposal of the next batch is scheduled."""
        self.ended = False
        self.store = store
        self.node = node
        self.metrics = metrics
        self.mover = DeadLetterMover(self, node)
        self.fanout = Fanout(self, node)
        self._publisher = Publisher(self.partition, self.fanout.topics, node, self._store_publish)
        self._keeper = QueueKeeper(self, node, self.fanout.topics)
        self.inbox = TopicInbox(machine)
        self._purger = Purger(node, self.inbox, self._commit)
        self._drop_reporter = DropReporter(metrics)
        self._revocations = Revocations()
        self.reader = BodyReader(machine, store, node.report_damage)
        self._read_ahead = ReadAhead(self.reader, node.memory, node.spawn)
        self.inspector = Inspector(self.reader, node.cluster_ms, node.spawn)
        self._loop = asyncio.get_running_loop()
        self._token = 0
        self._due_ms: int | None = None
        """The earliest deadline reported to the node's timer loop, or None if there is none.

        The value is `_NEVER_MS` while only commits are pending. Commit timeouts need no deadline of
        their own, because ticks come several times per second.
        """
        self._awaiting_commit: dict[int, tuple[ResponseCallback, float, Operation | None]] = {}
        """The callback and start time of each operation that waits for a commit, oldest first.

        The third item is the operation if its result is to be logged.
        """
        self._polls: dict[int, PendingConsume] = {}
        """Long polls that are waiting for a message, by token."""
        self._reading: dict[int, PendingConsume] = {}
        """Consumes that are waiting for the disk, by token."""

    def resume(self, settings: Mapping[str, bytes]) -> None:
        """Restore the topics, and resume the moves and transfers that are unfinished."""
        for description in self.fanout.topics.restore(settings) + self.inbox.restore(settings):
            log.error("partition %d: cannot decode %s", self.partition, description)
        self.mover.resume(settings)
        self._keeper.resume()
        self.process_output()

    # --- Operations -------------------------------------------------------------------------------

    def begin(self, op: Operation, done: ResponseCallback) -> Cancel | None:
        """Start an operation, and call `done` exactly once with its response.

        `done` may be called before this method returns. An operation that writes is completed when
        it commits, or fails after `COMMIT_TIMEOUT_S`. For a consume, return a function that cancels
        it.
        """
        node, machine = self.node, self.machine
        response: Response | None
        token = self._token = self._token + 1
        if type(op) is Produce:
            response = self._produce(token, op)
        elif type(op) is Settle or type(op) is SettleRuns:
            result = machine.settle(token, op)
            response = None if result is None else render(result)
        elif type(op) is Consume:
            return self._consume(PendingConsume(token, op, done))
        elif isinstance(op, Nack):
            response = render(machine.nack(op, node.cluster_ms()))
        elif isinstance(op, Extend):
            response = render(machine.extend(op, node.cluster_ms()))
        elif isinstance(op, Publish):
            if (rejection := self.fanout.topics.check_publish(op)) is None:
                self._publisher.begin(op, done)
                return None
            log_limit("refused a publish: its batch is too large for the topic's subscriptions")
            response = render(rejection)
        elif isinstance(op, (Peek, Redrive, Export, ListQueues, ListTopics, ChangeRing)):
            node.spawn(reply_when_done(partial(self._run_async_operation, op), done))
            return None
        elif isinstance(op, ShowQueue):
            if op.with_details and self.inbox.topics_of(op.queue):
                node.spawn(reply_when_done(partial(self._show_subscribed_queue, op), done))
            else:
                done(self._show_queue(op))
            return None
        elif isinstance(op, Purge):
            purge = partial(self._purger.run, op, partial(self._begin_other, op=op))
            node.spawn(reply_when_done(purge, done))
            return None
        else:
            if isinstance(op, (Subscribe, Configure)):
                queue, op = self._keeper.plan(op)
                if queue is not None:
                    node.spawn(reply_when_done(partial(self._keep_and_run, queue, op), done))
                    return None
            response = self._begin_other(token, op)
        if response is None:
            self._wait_for_commit(token, done, op if _activity_log.admit() else None)
        else:
            self.process_output()
            done(response)
        return None

    def _produce(self, token: int, op: Produce) -> Response | None:
        """Start storing messages. Return a response only if they are rejected."""
        machine, now_ms = self.machine, self.node.cluster_ms()
        if rejection := machine.check_delays(op.queue, op.messages, now_ms):
            return render(rejection)
        no_space = self._check_can_store(op.queue)
        if no_space is not None and not is_all_duplicates(op, machine.dedupe_window, now_ms):
            return no_space
        return render_optional(machine.produce(token, op, now_ms, self.node.wall_ms()))

    def _begin_other(
        self,
        token: int,
        op: Transfer
        | Revoke
        | Configure
        | Purge
        | PurgeMessage
        | ConfigureTopic
        | DeleteTopic
        | Subscribe
        | Unsubscribe
        | ShowTopic,
    ) -> Response | None:
        """Start a less frequent operation. Return None if its response waits for a commit."""
        node, topics = self.node, self.fanout.topics
        result: Result | None = None
        match op:
            case Transfer():
                return self._accept_transfer(token, op)
            case Revoke():
                return self._revoke(op)
            case Configure():
                result = self.machine.configure(token, op)
            case Purge():
                if op.delete:
                    self.inbox.on_delete(op.queue)
                self.machine.purge(token, op, node.cluster_ms())
            case PurgeMessage():
                return self.mover.purge_message(token, op)
            case ConfigureTopic():
                topics.configure(token, op)
            case DeleteTopic():
                topics.delete(token, op)
            case Subscribe():
                result = topics.subscribe(token, op)
            case Unsubscribe():
                topics.unsubscribe(token, op)
            case ShowTopic():
                result = topics.show(op)
        return render_optional(result)

    def _accept_transfer(self, token: int, op: Transfer) -> Response | None:
        now_ms, wall_ms = self.node.cluster_ms(), self.node.wall_ms()
        no_space = self._check_can_store(op.queue)
        result = self.inbox.accept(token, op, now_ms, wall_ms, has_space=no_space is None)
        return no_space if isinstance(result, NoSpace) else render_optional(result)

    async def _keep_and_run(self, queue: str, op: Subscribe | Configure) -> Response | None:
        """Make a queue permanent, and then run the marked operation that refers to it."""
        response = await self._keeper.keep(queue)
        if response.status != 200:
            return response
        return await self._commit(partial(self._begin_other, op=op))

    async def _commit(self, start: Callable[[int], Response | None]) -> Response | None:
        """Call `start` with a new token, and wait for the commit unless it returns a response."""
        if self.ended:
            return None
        future: asyncio.Future[Response | None] = self._loop.create_future()
        self._token += 1
        token = self._token
        if (response := start(token)) is not None:
            return response
        self._wait_for_commit(token, partial(set_result_if_pending, future))
        return await future

    def _store_publish(self, op: Publish, matches: Matches, done: ResponseCallback) -> None:
        log_name, now_ms = TOPIC_LOG_PREFIX + op.topic, self.node.cluster_ms()
        published = (publication.message for publication in op.messages)
        if rejection := self.machine.check_delays(log_name, published, now_ms):
            done(render(rejection))
            return
        entries = self.fanout.topics.log_entries(op, matches, now_ms)
        if entries is None:
            done(render(NoSuchTopic(op.topic)))
            return
        confirm = partial(self.fanout.confirm, op.topic, len(op.messages), entries, done)
        if entries:
            messages = tuple([entry.message for entry in entries])
            self.begin(Produce(log_name, messages, batch=True), confirm)
        else:
            confirm(Response(201))

    async def _run_async_operation(
        self, op: Peek | Redrive | Export | ListQueues | ListTopics | ChangeRing
    ) -> Response | None:
        if self.ended or isinstance(op, (ListQueues, ListTopics, ChangeRing)):
            return None
        if isinstance(op, Export):
            return await export_page(self, op)
        if isinstance(op, Peek):
            return await self.inspector.peek(op) or _UNREADABLE
        return await self.mover.redrive(op)

    def _wait_for_commit(
        self, token: int, done: ResponseCallback, logged_op: Operation | None = None
    ) -> None:
        self._awaiting_commit[token] = (done, self._loop.time(), logged_op)
        self.node.flush_soon(self)
        if self._due_ms is None:
            self._due_ms = _NEVER_MS
            self.node.schedule_ticks(self, is_urgent=False)

    async def store_note(self, key: str, value: bytes) -> bool:
        """Store a note for the next leader. Return False if it may not have been stored."""
        response = await self._commit(lambda token: self.machine.store_note(token, key, value))
        return response is not None and response.status == 200

    # --- Consumers --------------------------------------------------------------------------------

    def _consume(self, poll: PendingConsume) -> Cancel:
        if poll.op.limit > 1 and not self.machine.queues.table.is_next_body_cached(poll.op.queue):
            self._reading[poll.token] = poll
            self.node.spawn(self._lease_after_read_ahead(poll))
        else:
            self._lease_or_wait(poll)
        return partial(self._cancel, poll)

    async def _lease_after_read_ahead(self, poll: PendingConsume) -> None:
        """Wait until the next bodies have been loaded from disk, then lease messages."""
        await self._read_ahead.wait(poll.op.queue)
        self._reading.pop(poll.token, None)
        if self.ended or not self.node.may_serve(self.partition):
            self._reply(poll, None)
        elif poll.done is not None:
            self._lease_or_wait(poll)

    def _lease_or_wait(self, poll: PendingConsume) -> None:
        """Lease the messages that are ready, or register the request as a long poll."""
        dispatcher, op = self.machine.queues.dispatcher, poll.op
        if op.ticket is not None and op.ticket in self._revocations:
            self._reply(poll, _REVOKED)
            return
        leased = dispatcher.take(op, self.node.cluster_ms())
        wait_ms = max(op.wait_ms, PURGE_WAIT_MS) if dispatcher.is_clearing(op.queue) else op.wait_ms
        if leased:
            self._deliver(poll, leased)
        elif wait_ms and len(self._polls) < MAX_LONG_POLLS:
            self._polls[poll.token] = poll
            dispatcher.wait(poll.token, op)
            poll.timer = self._loop.call_later(wait_ms / 1000, self._reply, poll, _NO_CONTENT)
        else:
            if wait_ms:
                log_limit(f"ended a long poll early: its partition has {MAX_LONG_POLLS} of them")
            self._reply(poll, _NO_CONTENT)
        self.process_output()

    def _deliver(self, poll: PendingConsume, leased: list[Leased]) -> None:
        self._stop_waiting(poll)
        poll.leased = receipts_of(leased)
        slices = self.reader.slices_from_memory(leased)
        if slices is not None:
            self._reply(poll, self._render_delivery(poll.op, slices))
        else:
            self._reading[poll.token] = poll
            read = partial(self._read_and_render, poll.op, leased)
            self.node.spawn(reply_when_done(read, partial(self._reply, poll)))

    async def _read_and_render(self, op: Consume, leased: list[Leased]) -> Response:
        slices = await self.reader.slices(leased)
        return _UNREADABLE if slices is None else self._render_delivery(op, slices)

    def _reply(self, poll: PendingConsume, response: Response | None) -> None:
        """Complete a consume. None means that this node is no longer the leader and did nothing."""
        done, poll.done = poll.done, None
        self._reading.pop(poll.token, None)
        if response is None or response.status != 200:
            self._cancel(poll)
        if done is not None:
            done(response)

    def _cancel(self, poll: PendingConsume) -> None:
        """End a consume without responding, and release any messages that were leased to it."""
        self._stop_waiting(poll)
        leased, poll.leased, poll.done = poll.leased, (), None
        if leased:
            self._release(leased)

    def _stop_waiting(self, poll: PendingConsume) -> None:
        if poll.timer is not None:
            poll.timer.cancel()
            poll.timer = None
            del self._polls[poll.token]
            self.machine.queues.dispatcher.cancel(poll.token)

    def _revoke(self, op: Revoke) -> Response:
        is_lost = self._revocations.add(op)
        for poll in list(self._polls.values()):
            if poll.op.ticket is not None and poll.op.ticket in self._revocations:
                self._reply(poll, _REVOKED)
        released = self.machine.queues.leases.revoke(op.queue, is_lost, self.node.cluster_ms())
        return Response(200, b'{"released":%d}' % released)

    def end_polls(self) -> None:
        """Return waiting consumes and publishes to the router, because this node cannot serve."""
        self._publisher.return_waiting()
        for poll in list(self._polls.values()):
            self._reply(poll, None)

    def end_reads(self) -> None:
        """Return the consumes that wait for the disk to the router, because the read may hang."""
        for poll in list(self._reading.values()):
            self._reply(poll, None)

    def consume_now(self, op: Consume) -> Delivered | None:
        """Lease messages without waiting, or return None and leave the queue unchanged.

        While the queue's bodies are being read from disk, this returns None without trying, because
        the lease would only have to be undone.
        """
        if op.ticket is not None and op.ticket in self._revocations:
            return None
        queues = self.machine.queues
        entry = queues.dispatcher.take_cached(op, self.node.cluster_ms()) if op.limit == 1 else None
        if entry is not None and entry.body is not None:
            undo = partial(self._release, receipts_of((entry,)))
            response = self._render_delivery(op, [slice_of(entry, entry.body)])
            self.process_output()
            return Delivered(response, undo)
        if not (self.reader.bodies_in_memory and queues.table.is_next_body_cached(op.queue)):
            return None
        leased = queues.dispatcher.take(op, self.node.cluster_ms())
        if not leased:
            self.process_output()
            return None
        spans = receipts_of(leased)
        slices = self.reader.slices_from_memory(leased)
        if slices is None:
            self._release(spans)
            return None
        self.process_output()
        return Delivered(self._render_delivery(op, slices), partial(self._release, spans))

    def _log_expiry(self, first: MessageEntry, count: int) -> None:
        if _activity_log.admit():
            first_id = message_id(self.partition, self.machine.tags.tagged(first.lsn))
            _activity_log.write(
                f"queue {first.queue}: lease expired for {describe_messages(first_id, count)}, "
                f"attempt {first.attempt}"
            )

    def _render_delivery(self, op: Consume, slices: list[Slice]) -> Response:
        count, receipt = 0, ""
        for message_slice in slices:
            message_slice.first = self.machine.tags.tagged(message_slice.first)
            count += len(message_slice.bodies)
            if message_slice.attempt > 1:
                self.metrics.redelivered += len(message_slice.bodies)
        self.metrics.delivered += count
        if _activity_log.admit():
            messages = describe_messages(message_id(self.partition, slices[0].first), count)
            _activity_log.write(
                f"queue {op.queue}: delivered {messages}, attempt {slices[0].attempt}"
            )
        if count > 1:
            self._read_ahead.schedule(op.queue)
            # A single message has its own receipt, and needs no shared one.
            receipt = delivery_receipt(self.partition, slices)
        body = (
            render_messages(self.partition, slices)
            if op.batch
            else render_message(self.partition, slices[0], with_receipt=True)
        )
        # Insert the lease duration into the JSON object, so that the client knows when to extend.
        if op.prefetch and op.visibility_ms is None:
            lease_ms = self.machine.queues.table.settings(op.queue).visibility_ms
            body = b'{"visibility_ms":%d,%b' % (max(lease_ms, MIN_PREFETCH_LEASE_MS), body[1:])
        return Response(200, body, 0, count, receipt)

    def _release(self, spans: ReceiptSpans) -> None:
        """Undo leases whose delivery never reached a client."""
        self.machine.queues.leases.release_all(spans, self.node.cluster_ms())
        self.process_output()

    def _check_can_store(self, queue: str) -> Response | None:
        """Return an error response if a queue cannot accept new messages, or None if it can."""
        blocking_disk = self.node.blocking_disk(self.partition)
        if blocking_disk is not None:
            return _DISK_FAILING if blocking_disk is DiskState.FAILING else _DISK_FULL
        if self.node.memory.rejects(self.machine, queue):
            detail = f"The node's --memory_bytes is {self.node.memory.limit}"
            return error_response(429, "Node's memory is full of messages", 5, detail=detail)
        if self.node.is_busy_storing(self.machine.storing_bytes):
            return error_response(429, "Node is busy storing", 1)
        return None

    # --- Output of the delivery machine -----------------------------------------------------------

    def process_output(self) -> None:
        """Act on the delivery machine's output since the last call.

        Send responses, deliver to long polls, start dead-letter moves, and schedule the next batch
        and the next timer.
        """
        machine = self.machine
        self.metrics.changes += 1
        if machine.queues.dispatcher.grants or machine.queues.table.removals:
            machine.collect()
        if machine.finished:
            finished, machine.finished = machine.finished, []
            now_s = self._loop.time()
            observe = self.metrics.stored_ms.observe
            for token, result in finished:
                waiter = self._awaiting_commit.pop(token, None)
                if waiter is not None:
                    done, started_s, logged_op = waiter
                    if logged_op is not None and (text := describe_commit(logged_op, result)):
                        _activity_log.write(text)
                    observe((now_s - started_s) * 1000)
                    response = None if result is None else render(result)
                    if response is not None and response.status == 201:
                        self.metrics.produced += response.messages
                    done(response)
        if machine.grants:
            grants, machine.grants = machine.grants, []
            # A commit can arrive late, for example after this process was suspended. If the leader
            # lease has expired, a successor may already have delivered the message and received its
            # ack, so it must not be delivered here.
            serving = self.node.may_serve(self.partition)
            for grant in grants:
                poll = self._polls.get(grant.token)
                if poll is not None and serving:
                    self._deliver(poll, grant.entries)
                    continue
                if poll is not None:
                    self._reply(poll, None)
                self._release(receipts_of(grant.entries))
        if machine.drops:
            drops, machine.drops = machine.drops, []
            for drop in drops:
                self._drop_reporter.report(drop)
        if machine.dead_letters:
            exhausted, machine.dead_letters = machine.dead_letters, []
            self.mover.move_exhausted(exhausted)
        while machine.changed_topics:
            self.fanout.on_topic_changed(machine.changed_topics.pop())
        if machine.batched and not self.flushing:
            self.node.flush_soon(self)
        due_ms = machine.next_due_ms()
        if due_ms is not None and (self._due_ms is None or due_ms < self._due_ms):
            self._due_ms = due_ms
            self.node.schedule_ticks(self)

    def committed(self, upto: int, now_ms: int) -> None:
        """Complete the operations up to sequence number `upto`, which are now on a majority.

        New messages are delivered only while this node holds the leader lease.
        """
        machine = self.machine
        machine.keep_bodies = self.node.memory.keep_bodies
        if not self.node.may_serve(self.partition):
            # The partition has been or is being handed over, so the successor delivers.
            machine.queues.dispatcher.paused = True
            self.node.schedule_ticks(self)
        while self.batches and self.batches[0] <= upto:
            self.batches.popleft()
        machine.on_committed(upto, now_ms)
        # Restart the timeout of each purge that is making progress.
        for token in machine.partial_purges:
            if token in self._awaiting_commit:
                done, _, logged_op = self._awaiting_commit.pop(token)
                self._awaiting_commit[token] = (done, self._loop.time(), logged_op)
        self.process_output()

    def tick(self, loop_s: float, now_ms: int) -> float | None:
        """Expire leases, delays, TTLs and commit timeouts.

        Returns:
            The number of seconds until the next deadline, or None if no timer is pending.
        """
        while (overdue_callback := self._pop_overdue(loop_s)) is not None:
            self.metrics.stored_ms.observe(COMMIT_TIMEOUT_S * 1000)
            overdue_callback(unknown_outcome("No quorum"))
        dispatcher = self.machine.queues.dispatcher
        # Without the leader lease, another node may already be delivering, so timers must not cause
        # deliveries here.
        has_work = dispatcher.paused or self.machine.is_due(now_ms)
        if has_work and self.node.may_serve(self.partition):
            if dispatcher.paused:
                dispatcher.resume(now_ms)
            self.machine.tick(now_ms)
            self.process_output()
        if dispatcher.paused:
            return 0.0  # Check again at the next tick whether the leader lease is back.
        next_ms = self.machine.next_due_ms()
        machine_due_s = (next_ms - now_ms) / 1000 if next_ms is not None else None
        self._due_ms = _NEVER_MS if next_ms is None and self._awaiting_commit else next_ms
        if not self._awaiting_commit:
            return machine_due_s
        _, oldest_started_s, _ = next(iter(self._awaiting_commit.values()))
        timeout_due_s = oldest_started_s + COMMIT_TIMEOUT_S - loop_s
        return timeout_due_s if machine_due_s is None else min(timeout_due_s, machine_due_s)

    def _pop_overdue(self, loop_s: float) -> ResponseCallback | None:
        """Remove the oldest operation if its commit has timed out, and return its callback."""
        for token, (done, started_s, _) in self._awaiting_commit.items():
            if started_s + COMMIT_TIMEOUT_S > loop_s:
                return None
            del self._awaiting_commit[token]
            return done
        return None

    def end(self, clean: bool) -> None:
        """End the leadership, and complete all pending operations and long polls.

        Operations that were already proposed have an unknown outcome, unless `clean` is set.
        """
        self.ended = True
        self.machine.on_leadership_lost(clean)
        self.process_output()
        self.end_polls()
        self.end_reads()
        self.fanout.end()
        self._drop_reporter.flush()

    # --- Statistics -------------------------------------------------------------------------------

    async def _show_subscribed_queue(self, op: ShowQueue) -> Response | None:
        pending = await self._purger.count_pending(op.queue)
        return None if self.ended else self._show_queue(op, pending)

    def _show_queue(self, op: ShowQueue, pending: int | None = 0) -> Response:
        queue = op.queue
        if not self.machine.queues.table.exists(queue):
            settings = self.machine.queues.table.settings(queue)
            return error_response(404, "No such queue", queue=queue, settings=settings)
        if op.with_configured:  # The SQS API, which autoscalers poll, needs no diagnosis.
            configured = self.machine.queues.table.by_name[queue].configured
            stats = self.inspector.counts(queue) | {"configured": configured}
        else:
            stats = self.inspector.stats(queue, with_blocker=op.with_details)
            stats |= self.mover.redrive_stats(queue)
        if op.with_details:
            stats["pending"] = pending
        return Response(200, msgspec.json.encode(stats))
