"""Routing of operations from any node to the leader of their partition.

A *partition* is a group of queues with one leader. A *position* is the number of a node.

`Router._start` runs an operation locally or forwards it to the leader. If there is no leader, or
the leader is briefly unable to serve, the operation has had no effect and enters the partition's
retry queue. Retries run oldest first, and fail with 503 at their deadline. The router is
callback-based, and its coroutines wrap the callback in a future.

A client receives a response within two seconds, plus the `wait_ms` that it requested. Only a purge,
or a publish that waits for costly filters, may take longer.

A producer that pipelines its requests still has its messages stored in order (guarantee 5 in
`docs/guarantees.md`). An operation is *ordered* if `Router.begin` started it with forwarding
allowed. While an ordered operation waits for a retry, later ordered operations queue behind it.

Order also holds across forwarding. Once the receiving node has rejected an ordered operation, it
rejects the following ones until an operation arrives with the `RESUME_ORDER` marker. The sender
sets that marker only after it has received responses to all earlier operations.

A node that cannot reach the leader asks a peer that can to *relay* the operation. Apart from that,
the receiving node either runs the operation or responds that it is not the leader, so an operation
takes at most two hops. Peer connections can lose messages, so a forwarded operation has an unknown
outcome if the connection breaks or the response times out. An operation that was never sent has
definitely had no effect.

Only an unknown outcome can break the order. Awaited operations are not ordered, so a long poll
blocks nothing. A node that is cut off from the majority rejects waiting operations immediately.
"""

import asyncio
import heapq
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from message_queue.core.operations import (
    IN_ORDER,
    RESUME_ORDER,
    Cancel,
    ChangeRing,
    Consume,
    Delivered,
    DirectOperation,
    Operation,
    Produce,
    Publish,
    Purge,
    Response,
    ResponseCallback,
    Revoke,
    target_partition,
)
from message_queue.core.placement.ring import PARTITIONS, partition_of
from message_queue.node.responses import definite_failure, error_response, unknown_outcome
from message_queue.node.routing.forwarding import NO_RESPONSE, ForwardSender
from message_queue.vendor.nodekit.observability.request_log import log_limit
from message_queue.vendor.nodekit.system.tasks import set_result_if_pending

if TYPE_CHECKING:
    from message_queue.node.node import QueueNode

log = logging.getLogger(__name__)

LEADER_WAIT_S = 1.7
"""How long an operation waits for a leader before it fails with 503."""
RESPONSE_TIMEOUT_S = 1.85
"""Total time allowed for a response, in addition to the client's `wait_ms`."""
CLASSROOM_EXTRA_TIMEOUT_S = 8.0
"""Added to the timeout in classroom mode, where a forward and a commit alone take 1.6 seconds."""
LONG_TIMEOUT_S = 60.0
"""How long to wait for a purge or a publish while its leader is unchanged.

The leader reports stalls itself.
"""
RETRY_S = 0.05
ORDERED_RETRY_S = 0.01
"""The retry interval for ordered operations.

It is shorter because they block later operations, and the leader can regain its lease without any
notification.
"""
MAX_WAITING = 20_000
"""Maximum number of operations in all retry queues of a node. Further ones are rejected."""
MAX_WAITING_BYTES = 64 << 20
"""Maximum total size of the message bodies in those queues."""
MAX_LOGGED_QUEUES = 1024

_TIMED_OUT = unknown_outcome("No answer in time")
REVOKE_TIMEOUT_S = 30.0
"""How long a node keeps trying to release deliveries that it may have missed."""


class PendingOperation(Struct, eq=False):
    """An operation that is being routed. All times are event loop times."""

    router: Router
    number: int
    op: Operation
    partition: int
    done: Callable[[Response], None] | None
    """The response callback, or None after the response was sent or the client disconnected."""
    forward: bool
    ordered: bool
    started_s: float
    wait_s: float = 0.0
    """The duration of a long poll, or zero for any other operation."""
    last_attempt_s: float = 0.0
    """When the latest retry started. Zero until the first retry."""
    leader_deadline_s: float = 0.0
    """When to stop waiting for a leader. Zero until the first retry."""
    leader: int | None = None
    """The leader at the time of the last attempt."""
    leader_seen_s: float = -math.inf
    """For an overdue operation, the last time at which no other leader was known."""
    forwarded_to: int | None = None
    """For an ordered operation in flight, the node to which it was forwarded."""
    undo: Cancel | None = None
    timer: asyncio.TimerHandle | None = None

    def reply(self, response: Response | None) -> None:
        """Handle the result of an attempt. None means that it had no effect and must be retried."""
        if self.forwarded_to is not None:
            self.router.on_forward_finished(self, self.forwarded_to, rejected=response is None)
        done = self.done
        if done is None:
            return
        if response is None:
            self.router.retry(self)
            return
        self.done = None
        if self.timer is not None:
            self.timer.cancel()
        done(response)

    def cancel(self) -> None:
        """Cancel the operation and undo its leases. The client will not see the response."""
        undo, self.undo, self.done = self.undo, None, None
        if self.timer is not None:
            self.timer.cancel()
        if undo is not None:
            undo()

    def __lt__(self, other: PendingOperation) -> bool:
        return (self.leader_deadline_s, self.number) < (other.leader_deadline_s, other.number)


class Router:
    """The component that takes each operation to its leader, with retries and timeouts.

    The APIs call `begin`, `execute` and `consume` through `NodeService`.
    """

    def __init__(self, node: QueueNode, *, slow_motion: bool = False) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._extra_timeout_s = CLASSROOM_EXTRA_TIMEOUT_S if slow_motion else 0.0
        self.forwards = ForwardSender(
            node.send,
            self._revoke_soon,
            f"{node.position}/{node.incarnation}",
            lambda position: node.links.can_postpone(position),
        )
        self.retries: dict[tuple[int, bool], list[PendingOperation]] = {}
        """For each (partition, ordered), a heap of the operations that wait for a leader."""
        self._last_number = self._waiting_count = self._waiting_bytes = 0
        self._ordered_in_flight: dict[int, list[int]] = {}
        """For each partition, [next node, number of ordered operations in flight, is relayed]."""
        self._relayed: dict[tuple[int, int], tuple[int, int]] = {}
        """For each (sender, partition), the leader and the number of ordered relays in flight."""
        self._needs_restart: set[tuple[int, int]] = set()
        """Each (node, partition) that has rejected an ordered operation.

        The next operation for such a pair carries the marker that restarts the sequence.
        """
        self._logged_leaders: dict[str, int] = {}
        """For each queue, the leader that was last logged."""

    def begin(
        self, operation: DirectOperation, done: Callable[[Response], None], forward: bool = True
    ) -> None:
        """Start an operation like `execute`, but with a callback instead of a task.

        Operations reach their partition in the order of these calls. `done` is called exactly once,
        possibly before this method returns.
        """
        self._submit(operation, done, forward, ordered=forward)

    async def execute(self, operation: Operation, forward: bool = True) -> Response:
        """Run an operation on its leader and return the response.

        The status is 503 if there is no leader. It is 421 if another node is the leader and
        `forward` is false.
        """
        return (await self.consume(operation, forward)).response

    async def consume(self, operation: Operation, forward: bool = True) -> Delivered:
        """Run an operation, and return its response with a function that undoes its leases.

        If the call is canceled, no message stays leased.
        """
        future: asyncio.Future[Response] = self._loop.create_future()
        pending = self._submit(
            operation, partial(set_result_if_pending, future), forward, ordered=False
        )
        try:
            return Delivered(await future, pending.cancel)
        except asyncio.CancelledError:
            pending.cancel()
            raise

    def _submit(
        self, op: Operation, done: Callable[[Response], None], forward: bool, ordered: bool
    ) -> PendingOperation:
        partition = target_partition(op)
        self._last_number += 1
        pending = PendingOperation(
            self, self._last_number, op, partition, done, forward, ordered, self._loop.time()
        )
        if type(op) is Consume:
            pending.wait_s = op.wait_ms / 1000
        if partition >= PARTITIONS and not isinstance(op, ChangeRing):
            pending.reply(error_response(404, "Message not found"))
        elif self.retries and ordered and (partition, True) in self.retries:
            self.retry(pending)
        else:
            self._start(pending)
        return pending

    def _start(self, pending: PendingOperation) -> None:
        """Make one attempt at the currently known leader."""
        node, op, partition = self._node, pending.op, pending.partition
        position = pending.leader = node.leader(partition)
        relay = pending.forward and (position is None or position in node.peers.silent)
        if relay:
            position = node.find_relay(partition)
        in_flight = self._ordered_in_flight.get(partition) if pending.ordered else None
        if position is None or (in_flight is not None and in_flight[::2] != [position, relay]):
            # Either no leader is known, or sending now could overtake operations that are in flight
            # on the previous route.
            self.retry(pending)
            return
        if type(op) is Produce and self._logged_leaders.get(op.queue) != position and not relay:
            self._log_leader(op.queue, partition, position)
        if position == node.position:
            pending.undo = node.begin(partition, op, pending.reply)
        elif pending.forward:
            self._forward(pending, position, relay)
        elif position in node.peers.addresses:
            pending.reply(error_response(421, "Wrong node", owner=node.peers.addresses[position]))
        else:
            self.retry(pending)

    def _forward(self, pending: PendingOperation, position: int, relay: bool) -> None:
        order = 0  # No ordering constraint.
        if pending.ordered:
            pending.forwarded_to = position
            self._ordered_in_flight.setdefault(pending.partition, [position, 0, relay])[1] += 1
            target = position, pending.partition
            order = RESUME_ORDER if target in self._needs_restart else IN_ORDER
            self._needs_restart.discard(target)
        self._node.metrics.forwarded += 1
        self._set_deadline(pending)
        pending.undo = self.forwards.begin(position, pending.op, pending.reply, order, relay=relay)

    def relay(
        self, sender: int, op: Operation, order: int, done: ResponseCallback
    ) -> Cancel | None:
        """Pass an operation on to its leader for a peer, which handles timeouts and retries."""
        node, partition = self._node, target_partition(op)
        position, key = node.leader(partition), (sender, partition)
        previous_position, in_flight = self._relayed.get(key, (position, 0))
        if (
            position is None
            or position == sender
            or position in node.peers.silent
            or (order and previous_position != position)  # It could overtake those in flight.
        ):
            done(None)
            return None
        if position == node.position:
            return node.begin(partition, op, done)
        if type(op) is Consume:  # The peer cancels a consume itself.
            return self.forwards.begin(position, op, done, relayed_for=sender)

        def finish(response: Response | None) -> None:
            timer.cancel()
            if order and (remaining := self._relayed.pop(key)[1] - 1):
                self._relayed[key] = position, remaining
            done(response)

        def expire() -> None:
            if cancel is not None:
                cancel()
            finish(NO_RESPONSE)

        if order:
            self._relayed[key] = position, in_flight + 1
        timeout_s = LONG_TIMEOUT_S if type(op) in (Purge, Publish) else RESPONSE_TIMEOUT_S
        timer = self._loop.call_later(timeout_s + self._extra_timeout_s, expire)
        cancel = self.forwards.begin(position, op, finish, order, relayed_for=sender)
        return None

    def abandon_silent_peers(self) -> None:
        """Stop waiting for responses from silent peers.

        A consume is retried. Any other operation fails with an unknown outcome, but only once the
        client can do better than wait: there is another route, or this node is cut off.
        """
        node = self._node

        def is_hopeless(op: Operation) -> bool:
            if type(op) is Consume or node.is_cut_off():
                return True
            partition = target_partition(op)
            leader = node.leader(partition)
            has_new_leader = leader is not None and leader not in node.peers.silent
            return has_new_leader or node.find_relay(partition) is not None

        for position in sorted(node.peers.silent):
            self.forwards.abandon(position, is_hopeless)

    def _revoke_soon(self, revoke: Revoke) -> None:
        self._node.spawn(self._revoke(revoke))

    async def _revoke(self, revoke: Revoke) -> None:
        """Release deliveries that were lost between the leader and this node."""
        deadline_s = self._loop.time() + REVOKE_TIMEOUT_S
        while (await self.execute(revoke)).status == 503 and self._loop.time() < deadline_s:
            if self._node.rejection_reason():
                return
            await asyncio.sleep(RETRY_S)

    def _set_deadline(self, pending: PendingOperation) -> None:
        """Start the response timeout.

        A first local attempt does not need one, because the leader enforces its own timeout.
        """
        deadline_s = pending.started_s + pending.wait_s + RESPONSE_TIMEOUT_S + self._extra_timeout_s
        pending.timer = pending.timer or self._loop.call_at(deadline_s, self._expire, pending)

    def _expire(self, pending: PendingOperation) -> None:
        """Fail an operation that has timed out, unless it may continue."""
        if self._may_continue(pending) and self._loop.time() < pending.started_s + LONG_TIMEOUT_S:
            pending.timer = self._loop.call_later(RETRY_S, self._expire, pending)
            return
        pending.reply(_TIMED_OUT if pending.leader_deadline_s else NO_RESPONSE)
        pending.cancel()

    def _may_continue(self, pending: PendingOperation) -> bool:
        """Return whether an overdue operation is a publish or purge that may still be running."""
        node, now_s = self._node, self._loop.time()
        leader = node.leader(pending.partition)
        if type(pending.op) is Publish:
            is_reachable = leader is not None and leader not in node.peers.silent
            return leader == pending.leader and (
                is_reachable or node.find_relay(pending.partition) is not None
            )
        # A route can lapse briefly on a node that is busy catching up. Even after a new leader has
        # appeared, the old leader's response may still be on its way.
        if leader in (pending.leader, None):
            pending.leader_seen_s = now_s
        return type(pending.op) is Purge and now_s <= pending.leader_seen_s + RESPONSE_TIMEOUT_S

    def on_forward_finished(self, pending: PendingOperation, position: int, rejected: bool) -> None:
        """Record that an ordered operation is no longer in flight to the node at `position`."""
        pending.forwarded_to = None
        if rejected:
            self._needs_restart.add((position, pending.partition))
        in_flight = self._ordered_in_flight[pending.partition]
        in_flight[1] -= 1
        if not in_flight[1]:
            del self._ordered_in_flight[pending.partition]

    # --- Retry queues -----------------------------------------------------------------------------

    def retry(self, pending: PendingOperation) -> None:
        """Queue an operation that has had no effect so far, or reject it with a definite error."""
        if pending.timer is not None:
            pending.timer.cancel()
            pending.timer = None
        size, reason = _body_bytes(pending.op), self._node.rejection_reason()
        if (
            reason
            or self._waiting_count >= MAX_WAITING
            or self._waiting_bytes + size > MAX_WAITING_BYTES
        ):
            if not reason:
                log_limit("refused a request: too many requests are waiting for an owner")
            pending.reply(definite_failure(reason or "No quorum"))
            return
        now_s = self._loop.time()
        if (
            pending.wait_s
            and now_s - (pending.last_attempt_s or pending.started_s) > LEADER_WAIT_S / 2
        ):
            # The long poll had a leader until now, so it gets a new deadline.
            pending.leader_deadline_s = now_s + LEADER_WAIT_S
        elif not pending.leader_deadline_s:
            pending.leader_deadline_s = pending.started_s + LEADER_WAIT_S
        self._waiting_count += 1
        self._waiting_bytes += size
        key = pending.partition, pending.ordered
        if key not in self.retries:
            self.retries[key] = []
            self._node.spawn(self._drain(*key))
        heapq.heappush(self.retries[key], pending)

    def reject_waiting(self) -> None:
        """Reject all queued operations, because the node is stopping."""
        for waiting in list(self.retries.values()):
            self._reject_expired(waiting)

    async def _drain(self, partition: int, ordered: bool) -> None:
        """Retry the operations in one retry queue until it is empty."""
        waiting = self.retries[partition, ordered]
        while waiting:
            await self._node.wait_for_change(ORDERED_RETRY_S if ordered else RETRY_S)
            self._reject_expired(waiting)
            if not (ordered and partition in self._ordered_in_flight):
                self._retry_all(waiting)
        del self.retries[partition, ordered]

    def _reject_expired(self, waiting: list[PendingOperation]) -> None:
        """Reject the operations whose deadline has passed, or all if waiting is pointless."""
        reason, now_s = self._node.rejection_reason(), self._loop.time()
        reject_all = reason or self._node.is_cut_off()
        while waiting and (reject_all or waiting[0].leader_deadline_s <= now_s):
            pending = self._pop(waiting)
            no_leader_error = "No quorum" if pending.forward else "No owner elected"
            unreachable = [] if reason else self._node.unreachable_members()
            detail = f"No link to {', '.join(unreachable)}" if unreachable else ""
            pending.reply(definite_failure(reason or no_leader_error, detail))

    def _retry_all(self, waiting: list[PendingOperation]) -> None:
        """Retry the queued operations in order, and stop as soon as one is queued again."""
        remaining = len(waiting)
        while waiting and len(waiting) <= remaining:
            pending = self._pop(waiting)
            remaining = len(waiting)
            if pending.done is None:
                continue
            pending.last_attempt_s = self._loop.time()
            if pending.wait_s:  # A long poll continues with its remaining time.
                remaining_s = max(0.0, pending.started_s + pending.wait_s - pending.last_attempt_s)
                pending.op = replace(pending.op, wait_ms=int(remaining_s * 1000))
            self._set_deadline(pending)
            self._start(pending)

    def _pop(self, waiting: list[PendingOperation]) -> PendingOperation:
        pending = heapq.heappop(waiting)
        self._waiting_count -= 1
        self._waiting_bytes -= _body_bytes(pending.op)
        return pending

    # --- Logging ----------------------------------------------------------------------------------

    def _log_leader(self, queue: str, partition: int, position: int) -> None:
        """Log a queue's leader, on the first produce and after each leader change."""
        if len(self._logged_leaders) >= MAX_LOGGED_QUEUES:
            self._logged_leaders.clear()
        self._logged_leaders[queue] = position
        address = self._node.peers.addresses.get(position)
        route = "this node" if position == self._node.position else "forwarding"
        log.info("queue %s: partition %d, owner %s (%s)", queue, partition, address, route)

    def recent_queues(self, partition: int) -> list[str]:
        """Return the partition's queues for which this node has recently routed a produce."""
        return [queue for queue in self._logged_leaders if partition_of(queue) == partition]


def _body_bytes(op: Operation) -> int:
    return sum([len(message.body) for message in op.messages]) if isinstance(op, Produce) else 0
