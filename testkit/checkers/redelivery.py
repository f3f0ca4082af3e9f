"""Classify why an at-least-once queue delivered a message more than once.

A duplicate has four legitimate causes:

* `LEASE`: a full visibility timeout may have passed between the two deliveries.
* `NACK`: a negative acknowledgment (nack) may have taken effect between the two deliveries.
* `OWNER`: the queue's owner, the node that serves it, changed. Leases are lost when that happens.
* `TWICE`: the producer retried after an unknown outcome without a dedupe ID, so the message was
  stored twice under different IDs.

Any other duplicate is a bug in the queue. In particular, an ack with an unknown outcome is not a
cause: until the lease expires or the owner changes, the message is either acknowledged or still
leased.

Each delivery has a receipt of the form "EPOCH.ATTEMPT". The epoch increases when the owner changes,
and the attempt number counts the deliveries. Histories without receipts are checked by time alone.
Receipts also reveal three impossible situations: two deliveries with the same receipt, a decreasing
attempt number, and a delivery by an owner after its successor has delivered.
"""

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
    def position(self) -> tuple[int, int] | None:
        """The owner's epoch and the attempt number, or None if there is no valid receipt."""
        epoch, _, attempt = (self.receipt or "").partition(".")
        return (int(epoch), int(attempt)) if epoch.isdigit() and attempt.isdigit() else None


def sort_deliveries(deliveries: Sequence[Delivery]) -> list[Delivery]:
    """Sort deliveries by receipt if all have one, and otherwise by completion time."""
    if all(delivery.position is not None for delivery in deliveries):
        return sorted(deliveries, key=lambda delivery: delivery.position or (0, 0))
    return sorted(deliveries, key=lambda delivery: delivery.operation.completed_us or 0)


def find_contradiction(deliveries: Sequence[Delivery]) -> tuple[str, Delivery, Delivery] | None:
    """Find two deliveries of one message that a queue with a single owner cannot produce.

    Returns:
        A description and the two deliveries, or None if there is no contradiction.
    """
    for first, second in pairwise(sort_deliveries(deliveries)):
        if first.position is None or second.position is None:
            continue
        if first.position == second.position:
            return f"delivered twice with receipt {first.receipt}", first, second
        if (second.operation.completed_us or 0) < first.operation.invoked_us:
            return f"receipt {first.receipt} was issued after {second.receipt}", first, second
    return None


def classify(
    first: Delivery, second: Delivery, nacks: Sequence[Operation], slack_ms: float = 0.0
) -> str:
    """Return the cause of the second delivery, or `UNEXPLAINED`.

    `slack_ms` is how far the queue's clock may jump ahead.
    """
    first_consume, second_consume = first.operation, second.operation
    for nack in nacks:
        if (
            nack.status != "fail"
            and nack.invoked_us < (second_consume.completed_us or 0)
            and (nack.completed_us is None or nack.completed_us > first_consume.invoked_us)
        ):
            return NACK
    if lease_may_have_expired(first_consume, second_consume, slack_ms):
        return LEASE
    if first.position is None or second.position is None:
        # Without receipts, the order of the deliveries is uncertain, so try the reverse order too.
        return (
            LEASE
            if lease_may_have_expired(second_consume, first_consume, slack_ms)
            else UNEXPLAINED
        )
    return OWNER if first.position[0] != second.position[0] else UNEXPLAINED


def lease_may_have_expired(earlier: Operation, later: Operation, slack_ms: float = 0.0) -> bool:
    """Return whether `later` could have been delivered after the lease of `earlier` expired.

    A lease starts no earlier than the invocation of its consume request, and a delivery happens no
    later than the completion of its request.
    """
    argument = earlier.argument if isinstance(earlier.argument, dict) else {}
    visibility_ms: float = argument.get("visibility_ms", DEFAULT_VISIBILITY_MS)
    return (later.completed_us or 0) >= earlier.invoked_us + (visibility_ms - slack_ms) * 1000
