"""A checker for at-least-once queues.

The operation's `key` is the queue. These kinds are recognized:

* `produce`: the argument is the body and the result is the message ID. For a batch, both are lists
  and `info` contains {"batch": True}.
* `consume`: the argument may contain "visibility_ms". The result is a list of objects that have at
  least "id" and "body".
* `ack` and `nack`: the argument is a message ID or a list of IDs.

Bodies must be unique, so that the checker can follow a message regardless of its ID. The exception
is a retry after an unknown outcome, which must have {"retry": True} in its `info`. If every attempt
also has {"dedupe": True}, the attempts must result in a single message.

The checker verifies that:

* every successfully produced message is eventually acknowledged or is still stored;
* only messages that were produced are delivered;
* no message is delivered to a consume request that started after its ack completed;
* no body is stored under two IDs;
* no two receipts contradict each other.

It also counts duplicate deliveries by cause. The options of `check()` make it stricter.
"""

from collections import Counter
from collections.abc import Iterable, Set
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from testkit.checkers.models import freeze
from testkit.checkers.redelivery import (
    CAUSES,
    LEASE,
    NACK,
    OWNER,
    TWICE,
    UNEXPLAINED,
    Delivery,
    classify,
    find_contradiction,
    lease_may_have_expired,
    sort_deliveries,
)
from testkit.checkers.verdict import Verdict
from testkit.history import History, Operation

__all__ = ["CAUSES", "LEASE", "NACK", "OWNER", "TWICE", "UNEXPLAINED", "check", "fifo"]


@dataclass(slots=True)
class _Message:
    """All operations that involve one message body."""

    produces: list[Operation]
    ids: set[str] = field(default_factory=set)
    deliveries: list[Delivery] = field(default_factory=list)
    acks: list[Operation] = field(default_factory=list)
    nacks: list[Operation] = field(default_factory=list)

    @property
    def produce(self) -> Operation:
        """The produce that stored the message, or else the first one that may have stored it."""
        for status in ("ok", "unknown"):
            for produce in self.produces:
                if produce.status == status:
                    return produce
        return self.produces[0]

    @property
    def may_be_stored_twice(self) -> bool:
        """Whether several produce attempts without a dedupe ID may each have stored a copy."""
        possible_produces = [produce for produce in self.produces if produce.status != "fail"]
        return len(possible_produces) > 1 and not all(
            _has_flag(produce, "dedupe") for produce in possible_produces
        )

    def consumes(self) -> list[Operation]:
        """Return the consume operations that delivered the message."""
        return [delivery.operation for delivery in self.deliveries]


def check(
    history: History | Iterable[Operation],
    *,
    leftovers: Iterable[str] | None = (),
    exclusive: bool = False,
    one_id: bool = True,
    causes: Set[str] | None = None,
    slack_ms: float = 0.0,
) -> Verdict:
    """Check the history of an at-least-once queue.

    Args:
        history: The operations to check.
        leftovers: IDs of the messages that are still stored at the end, whether ready, in flight,
            delayed or dead. None disables the check for lost messages.
        exclusive: Fail if a message is delivered while an earlier lease is certainly active. Use
            this only for runs without a failover or a pause longer than a lease.
        one_id: Fail if a body appears under several IDs. Disable this for dead-lettering, which
            assigns new IDs.
        causes: The acceptable causes of a duplicate delivery. `CAUSES` contains all that the
            guarantees allow. None counts duplicates without failing.
        slack_ms: How far the queue's clock may have jumped ahead.
    """
    operations = sorted(history, key=lambda operation: operation.invoked_us)
    messages = _collect_messages(operations)
    message_by_id: dict[str, _Message] = {}
    for message in messages.values():
        for known_id in message.ids:
            message_by_id[known_id] = message
    for operation in operations:
        if operation.kind == "consume" and operation.status == "ok":
            violation = _record_deliveries(operation, messages, message_by_id)
            if violation is not None:
                return violation
    for operation in operations:
        if operation.kind in ("ack", "nack"):
            for message_id in _as_list(operation.argument):
                known_message = message_by_id.get(message_id)
                if known_message is not None:
                    (known_message.acks if operation.kind == "ack" else known_message.nacks).append(
                        operation
                    )
    leftover_ids = None if leftovers is None else set(leftovers)
    counts = {"produced": 0, "delivered": 0, "duplicates": 0, "unknown_delivered": 0, "left": 0}
    cause_counts: Counter[str] = Counter()
    for message in messages.values():
        violation = _check_message(message, leftover_ids, exclusive=exclusive, one_id=one_id)
        violation = violation or _check_duplicates(message, causes, slack_ms, cause_counts)
        if violation is not None:
            return violation
        was_produced = message.produce.status == "ok"
        counts["produced"] += was_produced
        counts["delivered"] += bool(message.deliveries)
        counts["duplicates"] += max(0, len(message.deliveries) - 1)
        counts["unknown_delivered"] += bool(message.deliveries) and not was_produced
        counts["left"] += was_produced and not message.deliveries
    return Verdict(True, "", (), counts | cause_counts)


def _as_list(argument: Any) -> list[Any]:
    return list(argument) if isinstance(argument, list | tuple) else [argument]


def _has_flag(operation: Operation, flag: str) -> bool:
    return isinstance(operation.info, dict) and operation.info.get(flag) is True


def _is_batch(operation: Operation) -> bool:
    return _has_flag(operation, "batch")


def _collect_messages(operations: list[Operation]) -> dict[Any, _Message]:
    """Group the produce operations by queue and body."""
    messages: dict[Any, _Message] = {}
    for operation in operations:
        if operation.kind != "produce":
            continue
        bodies = operation.argument if _is_batch(operation) else [operation.argument]
        for body in bodies:
            key = (operation.key, freeze(body))
            if key not in messages:
                messages[key] = _Message([operation])
            elif _has_flag(operation, "retry"):
                messages[key].produces.append(operation)
            else:
                raise ValueError(f"cannot check the history: body {body!r} was produced twice")
        if operation.status == "ok" and operation.result is not None:
            ids = operation.result if _is_batch(operation) else [operation.result]
            if len(ids) != len(bodies):
                raise ValueError(
                    f"produced {len(bodies)} bodies but received {len(ids)} IDs: {operation}"
                )
            for body, message_id in zip(bodies, ids, strict=True):
                messages[operation.key, freeze(body)].ids.add(message_id)
    return messages


def _record_deliveries(
    operation: Operation, messages: dict[Any, _Message], message_by_id: dict[str, _Message]
) -> Verdict | None:
    """Add the deliveries of one consume to their messages. Return a verdict if one is invalid."""
    window: tuple[Operation, ...]
    for delivery in operation.result or ():
        message = messages.get((operation.key, freeze(delivery["body"])))
        if message is None:
            return Verdict(
                False, f"{delivery['id']} was delivered but never produced", (operation,)
            )
        if message.produce.status == "fail":
            window = (message.produce, operation)
            return Verdict(
                False, f"{delivery['id']} was delivered although its produce failed", window
            )
        if operation.completed_us is not None and (
            message.produces[0].invoked_us > operation.completed_us
        ):
            window = (operation, message.produces[0])
            return Verdict(False, f"{delivery['id']} was delivered before it was produced", window)
        message.deliveries.append(Delivery(operation, delivery["id"], delivery.get("receipt")))
        message.ids.add(delivery["id"])
        known_message = message_by_id.setdefault(delivery["id"], message)
        if known_message is not message:
            window = (known_message.produce, message.produce, operation)
            return Verdict(False, f"ID {delivery['id']} belongs to two messages", window)
    return None


def _check_message(
    message: _Message, leftover_ids: set[str] | None, *, exclusive: bool, one_id: bool
) -> Verdict | None:
    """Check that a message has one ID, is not lost, and is gone after its ack."""
    produce = message.produce
    window: tuple[Operation, ...]
    if one_id and len(message.ids) > 1 and not message.may_be_stored_twice:
        window = (*message.produces, *message.consumes())
        return Verdict(False, f"one message has several IDs: {sorted(message.ids)}", window)
    acked = any(ack.status != "fail" for ack in message.acks)
    if (
        produce.status == "ok"
        and not acked
        and leftover_ids is not None
        and not message.ids & leftover_ids
    ):
        window = (produce, *message.consumes())
        return Verdict(
            False, f"message was stored and never acked, but is lost: {sorted(message.ids)}", window
        )
    successful_acks = [
        ack for ack in message.acks if ack.status == "ok" and ack.completed_us is not None
    ]
    for message_id in message.ids:
        acks = [ack for ack in successful_acks if message_id in _as_list(ack.argument)]
        if not acks:
            continue
        first_ack = min(acks, key=lambda ack: ack.completed_us or 0)
        for delivery in message.deliveries:
            consume = delivery.operation
            if (
                delivery.id == message_id
                and first_ack.completed_us is not None
                and consume.invoked_us > first_ack.completed_us
            ):
                return Verdict(
                    False,
                    f"{message_id} was delivered after its ack",
                    (produce, first_ack, consume),
                )
        if leftover_ids is not None and message_id in leftover_ids:
            return Verdict(False, f"{message_id} is still stored after its ack", (first_ack,))
    if exclusive:
        return _check_exclusive(message)
    return None


def _check_duplicates(
    message: _Message, causes: Set[str] | None, slack_ms: float, cause_counts: Counter[str]
) -> Verdict | None:
    """Count the causes of a message's duplicates, and fail on one that is not acceptable."""
    ids = sorted(message.ids)
    for message_id in ids:
        deliveries = [delivery for delivery in message.deliveries if delivery.id == message_id]
        contradiction = find_contradiction(deliveries)
        if contradiction is not None:
            reason, first, second = contradiction
            window = (message.produce, first.operation, second.operation)
            return Verdict(False, f"{message_id}: {reason}", window)
        for first, second in pairwise(sort_deliveries(deliveries)):
            duplicate_cause = classify(
                first, second, _filter_by_message_id(message.nacks, message_id), slack_ms
            )
            cause_counts[duplicate_cause] += 1
            if causes is not None and duplicate_cause not in causes:
                receipts = f"{first.receipt}, {second.receipt}"
                reason = f"{message_id} was delivered again ({duplicate_cause}, {receipts})"
                window = (message.produce, first.operation, second.operation)
                return Verdict(False, reason, window)
    delivered_id_count = sum(
        any(delivery.id == message_id for delivery in message.deliveries) for message_id in ids
    )
    if delivered_id_count > 1:
        duplicate_cause = TWICE if message.may_be_stored_twice else UNEXPLAINED
        cause_counts[duplicate_cause] += delivered_id_count - 1
        if causes is not None and duplicate_cause not in causes:
            reason = (
                f"message was delivered under {delivered_id_count} IDs ({duplicate_cause}): {ids}"
            )
            return Verdict(False, reason, (*message.produces, *message.consumes()))
    return None


def _filter_by_message_id(operations: list[Operation], message_id: str) -> list[Operation]:
    return [operation for operation in operations if message_id in _as_list(operation.argument)]


def _check_exclusive(message: _Message) -> Verdict | None:
    """Fail if two deliveries of a message have leases that certainly overlapped."""
    deliveries = sorted(message.consumes(), key=lambda operation: operation.completed_us or 0)
    for first, second in pairwise(deliveries):
        was_nacked = any(
            nack.status != "fail" and nack.invoked_us < (second.completed_us or 0)
            for nack in message.nacks
        )
        if (
            not was_nacked
            and not lease_may_have_expired(first, second)
            and not lease_may_have_expired(second, first)
        ):
            window = (message.produce, first, second)
            return Verdict(False, f"{sorted(message.ids)} leased to two consumers", window)
    return None


def fifo(history: History | Iterable[Operation]) -> Verdict:
    """Check that each producer's messages are first delivered in the order they were produced.

    This applies only to histories with one consumer per queue and without faults or redeliveries. A
    produce is ordered before another if it completed before the other was invoked. Messages within
    a batch are ordered by position.
    """
    operations = sorted(history, key=lambda operation: operation.invoked_us)
    bodies_by_producer: dict[tuple[str, str], list[Any]] = {}
    # A producer is a (queue, process) pair. This maps each (queue, body) to its producer, its
    # position among that producer's messages, and its produce operation.
    position_of: dict[Any, tuple[tuple[str, str], int, Operation]] = {}
    for operation in operations:
        if operation.kind == "produce" and operation.status == "ok":
            sequence = bodies_by_producer.setdefault((operation.key, operation.process), [])
            for body in operation.argument if _is_batch(operation) else [operation.argument]:
                position_of[operation.key, freeze(body)] = (
                    (operation.key, operation.process),
                    len(sequence),
                    operation,
                )
                sequence.append(body)
    # For each producer, the position of its last delivered message and the consume that got it.
    last_delivered: dict[tuple[str, str], tuple[int, Operation]] = {}
    delivered: set[Any] = set()
    for operation in sorted(operations, key=lambda operation: operation.completed_us or 0):
        if operation.kind != "consume" or operation.status != "ok":
            continue
        for delivery in operation.result or ():
            key = (operation.key, freeze(delivery["body"]))
            if key in delivered or key not in position_of:
                continue
            delivered.add(key)
            producer, position, produce = position_of[key]
            last_position, last_consume = last_delivered.get(producer, (-1, produce))
            if position < last_position:
                reason = f"{delivery['id']} from {producer[1]} was delivered after a later message"
                return Verdict(False, reason, (produce, last_consume, operation))
            last_delivered[producer] = (position, operation)
    return Verdict(True, "", (), {"ordered": len(delivered)})
