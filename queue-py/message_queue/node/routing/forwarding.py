"""Both sides of forwarding an operation to a peer. `routing.py` decides where operations go.

The response to a forwarded consume can be lost after the leader has leased the messages. Each
attempt therefore carries a unique number in its `Ticket`. If the sender gives up on an attempt, it
sends a `Revoke` with that number by whichever route works, and the leader releases the messages.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from message_queue.core.ids import tag_lsn, untag_lsn
from message_queue.core.operations import (
    RESUME_ORDER,
    Cancel,
    Consume,
    Extend,
    Forward,
    ForwardCancel,
    ForwardResponse,
    Nack,
    NodeMessage,
    Operation,
    Response,
    ResponseCallback,
    Revoke,
    Settle,
    SettleRuns,
    Ticket,
    target_partition,
)
from message_queue.core.placement.ring import stable_hash
from message_queue.node.responses import error_response, unknown_outcome
from message_queue.vendor.nodekit.observability.request_log import log_limit

MAX_FORWARDS = 20_000
"""Maximum number of forwarded operations in flight."""
UNDO_WINDOW_S = 5.0
"""How long the forwarding node can still undo the leases of a delivery."""
NO_RESPONSE = unknown_outcome("No answer from the owner")
_CANNOT_POSTPONE: Final = error_response(
    501,
    "Not supported",
    detail="A node of 0.8.0 serves this queue, and cannot postpone a message. Upgrade all nodes",
)

_TYPES_WITH_LSNS: Final = frozenset({Settle, SettleRuns, Nack, Extend})
_NO_TICKET: Final = Ticket()

type Send = Callable[[int, NodeMessage], bool]
"""Queues a message for a peer. Returns False if the connection is down or its buffer is full."""


class ForwardSender:
    """The sending side of forwarding, which matches responses to the operations in flight.

    Args:
        send: Queues a message for a peer.
        revoke: Starts an operation that releases lost deliveries.
        identity: A text that differs for every node and every start.
        can_postpone: Returns whether a peer applies the delay of a release.
    """

    def __init__(
        self,
        send: Send,
        revoke: Callable[[Revoke], None],
        identity: str,
        can_postpone: Callable[[int], bool],
    ) -> None:
        self._send = send
        self._can_postpone = can_postpone
        self._revoke = revoke
        self._loop = asyncio.get_running_loop()
        self._number = 0
        self._ticket_base = stable_hash(identity) % 2**52
        self._waiting: dict[tuple[int, int], tuple[ResponseCallback, Operation]] = {}
        """The callback and the operation for each (node, forward number)."""
        self._canceled: deque[tuple[float, int, Consume]] = deque(maxlen=MAX_FORWARDS)
        """The (time, node, operation) of recent cancellations, which a silent peer has missed."""

    def begin(
        self,
        position: int,
        operation: Operation,
        done: ResponseCallback,
        order: int = 0,
        *,
        relay: bool = False,
        relayed_for: int | None = None,
    ) -> Cancel | None:
        """Forward an operation to the node at `position`. `Forward` describes the options.

        Returns:
            A function that the caller must call if it stops waiting, or None if the operation could
            not be sent. In that case, `done` has been called.
        """
        # A leader of 0.8.0 would release the message and ignore the delay.
        is_postponement = type(operation) is Nack and operation.unseen and operation.delay_ms
        if is_postponement and not self._can_postpone(position):
            done(_CANNOT_POSTPONE)
            return None
        number = self._number = self._number + 1
        wire_operation = operation
        tags: tuple[int, ...] = ()
        if type(operation) is Consume:
            if relayed_for is None:
                ticket = replace(operation.ticket or _NO_TICKET, forward=self._ticket_base + number)
                wire_operation = operation = replace(operation, ticket=ticket)
        elif type(operation) in _TYPES_WITH_LSNS:
            wire_operation, tags = _split_tags(operation)
        forward = Forward(number, wire_operation, order, tags, relay, relayed_for)
        if is_full := len(self._waiting) >= MAX_FORWARDS:
            log_limit(f"delayed a request: {MAX_FORWARDS} forwarded requests are in flight")
        if is_full or not self._send(position, forward):
            done(None)
            return None
        self._waiting[position, number] = done, operation
        return partial(self._cancel, position, number, operation)

    def _cancel(self, position: int, number: int, operation: Operation) -> None:
        self._waiting.pop((position, number), None)
        if type(operation) is Consume:
            if self._send(position, ForwardCancel(number)):
                self._forget_old_cancellations()
                self._canceled.append((self._loop.time(), position, operation))
            else:
                self._revoke_all([operation])

    def _forget_old_cancellations(self) -> None:
        while self._canceled and self._canceled[0][0] < self._loop.time() - UNDO_WINDOW_S:
            self._canceled.popleft()

    def on_response(self, position: int, number: int, response: Response | None) -> None:
        """Handle the response to a forwarded operation. A response without a waiter is dropped."""
        waiting = self._waiting.pop((position, number), None)
        if waiting is not None:
            waiting[0](response)

    def peer_lost(self, position: int) -> None:
        """Abandon all operations in flight to a peer whose connection broke."""
        self.abandon(position, lambda _: True)

    def abandon(self, position: int, is_selected: Callable[[Operation], bool]) -> None:
        """Stop waiting for the selected operations in flight to a peer.

        Their outcome is unknown. A consume is retried instead, because its client has received
        nothing.
        """
        lost = [
            self._waiting.pop(key)
            for key, (_, operation) in list(self._waiting.items())
            if key[0] == position and is_selected(operation)
        ]
        self._forget_old_cancellations()
        consumes = [operation for _, operation in lost if type(operation) is Consume]
        consumes += [operation for _, node, operation in self._canceled if node == position]
        self._canceled = deque(
            [item for item in self._canceled if item[1] != position], MAX_FORWARDS
        )
        self._revoke_all(consumes)
        for done, operation in lost:
            is_consume = type(operation) is Consume
            done(None if is_consume else NO_RESPONSE)

    def _revoke_all(self, consumes: list[Consume]) -> None:
        by_queue: dict[str, list[int]] = {}
        for consume in consumes:
            by_queue.setdefault(consume.queue, []).append((consume.ticket or _NO_TICKET).forward)
        for queue, forwards in by_queue.items():
            self._revoke(Revoke(queue, forwards=tuple(forwards)))


class ForwardHandler:
    """The receiving side of forwarding, which runs operations for peers.

    Args:
        send: Queues a message for a peer.
        begin: Starts an operation on this node (see `QueueNode.begin`).
        relay: Passes an operation on to its leader (see `Router.relay`).
    """

    def __init__(
        self,
        send: Send,
        begin: Callable[[int, Operation, ResponseCallback], Cancel | None],
        relay: Callable[[int, Operation, int, ResponseCallback], Cancel | None],
    ) -> None:
        self._send = send
        self._begin = begin
        self._relay = relay
        self._loop = asyncio.get_running_loop()
        self._rejected: set[tuple[int, int | None, int]] = set()
        """Each (sender, `relayed_for`, partition) for which an ordered operation was rejected."""
        self._polling: set[tuple[int, int]] = set()
        """The (sender, forward number) of each consume that has no response yet."""
        self._cancels: dict[tuple[int, int], Cancel | None] = {}
        """Cancel functions of the consumes in `_polling` and in `_undo_deadlines`."""
        self._undo_deadlines: deque[tuple[float, tuple[int, int]]] = deque()
        """The (undo deadline, (sender, forward number)) of each completed consume, oldest first."""

    def serve(self, position: int, forward: Forward) -> None:
        """Run an operation that a peer has forwarded, and send the response."""
        op = _join_tags(forward.operation, forward.tags) if forward.tags else forward.operation
        partition = target_partition(op)
        if type(op) is Consume:
            key = position, forward.number
            self._polling.add(key)
            deliver = partial(self._deliver, key)
            self._cancels[key] = (
                self._relay(position, op, 0, deliver)
                if forward.relay
                else self._begin(partition, op, deliver)
            )
            return
        sequence = position, forward.relayed_for, partition
        done = partial(self._respond, sequence, forward.number, forward.order)
        if forward.order == RESUME_ORDER:
            self._rejected.discard(sequence)
        if forward.order and sequence in self._rejected:
            done(None)
        elif forward.relay:
            self._relay(position, op, forward.order, done)
        else:
            self._begin(partition, op, done)

    def _respond(
        self,
        sequence: tuple[int, int | None, int],
        number: int,
        order: int,
        response: Response | None,
    ) -> None:
        """Send the response to a forwarded operation. `sequence` is as in `_rejected`."""
        if response is None and order:
            self._rejected.add(sequence)
        self._send(sequence[0], ForwardResponse(number, response))

    def _deliver(self, key: tuple[int, int], response: Response | None) -> None:
        """Send the response to a forwarded consume. `key` is (sender, forward number)."""
        self._polling.discard(key)
        self._undo_deadlines.append((self._loop.time() + UNDO_WINDOW_S, key))
        if not self._send(key[0], ForwardResponse(key[1], response)):
            # The response could not be sent, so undo the leases. This is deferred, because `serve`
            # may not have stored the cancel function yet.
            self._loop.call_soon(self.cancel, *key)

    def cancel(self, position: int, number: int) -> None:
        """Cancel a forwarded consume whose client has disconnected, and undo its leases."""
        self._polling.discard((position, number))
        cancel = self._cancels.pop((position, number), None)
        if cancel is not None:
            cancel()

    def peer_lost(self, position: int) -> None:
        """Cancel the long polls of a peer that is disconnected or silent."""
        for key in sorted(key for key in self._polling if key[0] == position):
            self.cancel(*key)
            self._send(position, ForwardResponse(key[1], None))  # The peer may only be slow.

    def tick(self, loop_s: float) -> None:
        """Drop the cancel functions of deliveries whose undo window has passed."""
        while self._undo_deadlines and self._undo_deadlines[0][0] <= loop_s:
            key = self._undo_deadlines.popleft()[1]
            # A restarted peer reuses forward numbers, so the key may belong to a new long poll.
            if key not in self._polling:
                self._cancels.pop(key, None)


def _split_tags(op: Operation) -> tuple[Operation, tuple[int, ...]]:
    """Return an operation with untagged LSNs, and the tags."""
    if type(op) is Settle:
        lsns, tags = zip(*map(untag_lsn, op.lsns), strict=True)
        return replace(op, lsns=lsns), tags
    if type(op) is SettleRuns:
        lsns, tags = zip(*[untag_lsn(run.first) for run in op.runs], strict=True)
        runs = [replace(run, first=lsn) for run, lsn in zip(op.runs, lsns, strict=True)]
        return replace(op, runs=tuple(runs)), tags
    if isinstance(op, (Nack, Extend)):
        lsn, tag = untag_lsn(op.lsn)
        return replace(op, lsn=lsn), (tag,)
    return op, ()


def _join_tags(op: Operation, tags: tuple[int, ...]) -> Operation:
    """Reverse `_split_tags`. An operation with the wrong number of tags is left unchanged."""
    if type(op) is Settle and len(tags) == len(op.lsns):
        return replace(op, lsns=tuple(map(tag_lsn, op.lsns, tags, strict=True)))
    if type(op) is SettleRuns and len(tags) == len(op.runs):
        pairs = zip(op.runs, tags, strict=True)
        runs = [replace(run, first=tag_lsn(run.first, tag)) for run, tag in pairs]
        return replace(op, runs=tuple(runs))
    if isinstance(op, (Nack, Extend)):
        return replace(op, lsn=tag_lsn(op.lsn, tags[0]))
    return op
