"""Classify why an at-least-once queue delivered a message more than once.

A duplicate has four legitimate causes:

* `LEASE`: a full visibility timeout may have passed between the two deliveries.
* `NACK`: a nack that did not definitely fail occurred between them.
* `OWNER`: the receipts have different epochs. Leases are lost when a queue's owner changes.
* `TWICE`: the producer retried after an unknown outcome without a dedupe ID, so the message was
  stored twice under different IDs.

Any other duplicate is a bug in the queue. In particular, an ack with an unknown outcome is not a
cause: until the lease expires or the owner changes, the message is either acknowledged or still
leased.

A receipt has the form "EPOCH.ATTEMPT". Histories without receipts are checked by time alone.
Receipts also reveal three impossible situations: two deliveries with the same receipt, a decreasing
attempt number, and a delivery by an owner after its successor has delivered.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from testkit.history import Operation

DEFAULT_VISIBILITY_MS: Final = 30_000
LEASE: Final = "lease expired"
NACK: Final = "negatively acknowledged"
OWNER: Final = "owner changed"
TWICE: Final = "stored twice"
UNEXPLAINED: Final = "unexplained"
CAUSES: Final = frozenset({LEASE, NACK, OWNER, TWICE})


@dataclass(frozen=True, slots=True)
class Delivery:
    """One message in the response to a consume request."""

    operation: Operation
    id: str
    receipt: str | None = None

    @property
    def place(self) -> tuple[int, int] | None:
        """The owner's epoch and the attempt number, or None if there is no valid receipt."""
        epoch, _, attempt = (self.receipt or "").partition(".")
        return (int(epoch), int(attempt)) if epoch.isdigit() and attempt.isdigit() else None


def in_order(deliveries: Sequence[Delivery]) -> list[Delivery]:
    """Sort deliveries by receipt if all have one, and otherwise by completion time."""
    if all(delivery.place is not None for delivery in deliveries):
        return sorted(deliveries, key=lambda delivery: delivery.place or (0, 0))
    return sorted(deliveries, key=lambda delivery: delivery.operation.completed_us or 0)


def impossible(deliveries: Sequence[Delivery]) -> tuple[str, Delivery, Delivery] | None:
    """Find two deliveries of one message that a queue with a single owner cannot produce.

    Returns:
        A description and the two deliveries, or None if there is no contradiction.
    """
    for first, second in pairwise(in_order(deliveries)):
        if first.place is None or second.place is None:
            continue
        if first.place == second.place:
            return f"delivered twice with receipt {first.receipt}", first, second
        if (second.operation.completed_us or 0) < first.operation.invoked_us:
            return f"receipt {first.receipt} was issued after {second.receipt}", first, second
    return None


def cause(
    first: Delivery, second: Delivery, nacks: Sequence[Operation], slack_ms: float = 0.0
) -> str:
    """Return the cause of the second delivery, or `UNEXPLAINED`.

    `slack_ms` is how far the queue's clock may jump ahead.
    """
    one, other = first.operation, second.operation
    for nack in nacks:
        if (
            nack.status != "fail"
            and nack.invoked_us < (other.completed_us or 0)
            and (nack.completed_us is None or nack.completed_us > one.invoked_us)
        ):
            return NACK
    if may_precede(one, other, slack_ms):
        return LEASE
    if first.place is None or second.place is None:
        return LEASE if may_precede(other, one, slack_ms) else UNEXPLAINED
    return OWNER if first.place[0] != second.place[0] else UNEXPLAINED


def may_precede(one: Operation, other: Operation, slack_ms: float = 0.0) -> bool:
    """Return whether `later` could have been delivered after the lease of `earlier` expired.

    A lease starts no earlier than the invocation of its consume request, and a delivery happens no
    later than the completion of its request.
    """
    argument = one.argument if isinstance(one.argument, dict) else {}
    visibility_ms: float = argument.get("visibility_ms", DEFAULT_VISIBILITY_MS)
    return (other.completed_us or 0) >= one.invoked_us + (visibility_ms - slack_ms) * 1000
