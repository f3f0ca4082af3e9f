"""The tickets that a leader no longer delivers to (see `Revoke`).

A connection that failed silently looks alive from the leader's side for a while. Without this list,
the released messages would be delivered to the same dead connection again.

Only the receiver can determine whether a delivery arrived, and releasing one that did would give a
message two consumers. Each consumer lease therefore carries a *ticket*, which identifies the
delivery and is shared with the followers. A client that reconnects, or a node that abandons a
forwarded consume, uses the ticket to revoke the deliveries that it has not received.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from message_queue.core.operations import Revoke, Ticket

MAX_REVOCATIONS: Final = 20_000
"""The number of revoked consumers, and of revoked forwards, that a partition remembers."""


class Revocations:
    """The most recently revoked consumers and forward numbers of one partition."""

    def __init__(self) -> None:
        self._consumers: OrderedDict[int, None] = OrderedDict()
        self._forwards: OrderedDict[int, None] = OrderedDict()

    def __contains__(self, ticket: Ticket) -> bool:
        return ticket.consumer in self._consumers or ticket.forward in self._forwards

    def add(self, op: Revoke) -> Callable[[Ticket], bool]:
        """Record a revocation, and return a test for the tickets of the lost deliveries."""
        for revoked, numbers in ((self._consumers, (op.consumer,)), (self._forwards, op.forwards)):
            revoked.update(dict.fromkeys(filter(None, numbers)))
            while len(revoked) > MAX_REVOCATIONS:
                revoked.popitem(last=False)
        forwards = set(filter(None, op.forwards))
        return lambda ticket: (
            ticket.forward in forwards
            or (0 < op.consumer == ticket.consumer and ticket.delivery > op.received)
        )
