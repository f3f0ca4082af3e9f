"""The rule by which a subscription ends when its queue is drained.

The client waits silently while it connects or fails over, and while there is no quorum. A time
without deliveries therefore does not prove that the queue is empty, so the client requests the
queue's statistics.
"""

from typing import Final

from message_queue.client.administration import Administrator, find_queue
from message_queue.vendor.nodekit.client.failover import limits_for
from message_queue.vendor.nodekit.client.group import NodeGroup

FAILOVER_S: Final = 3.0
"""How much longer to wait if a queue has ready messages although none has arrived."""
MAX_PEEKED: Final = 1000


class IdleCheck:
    """The requests that precede the end of an idle subscription.

    Attributes:
        idle_s: How long no job must have run, and no message must have arrived.
        returned_ids: The messages that the subscription has nacked or postponed, and that have not
            arrived there again.
        delayed_count: How many of those were delayed at the last check, or may have been.
    """

    def __init__(self, group: NodeGroup, queue: str, idle_s: float, timeout_s: float) -> None:
        self.idle_s = idle_s
        self.returned_ids: set[str] = set()
        self.delayed_count = 0
        self._queue = queue
        self._admin = Administrator(group, limits_for(timeout_s))

    async def has_ready_messages(self) -> bool:
        """Return whether the queue has ready messages, and update `delayed_count`.

        Raises:
            QueueError: The cluster cannot serve the queue.
        """
        # In the other order, both requests would miss a retry that is due between them.
        self.delayed_count = await self._count_delayed()
        info = await find_queue(self._admin, self._queue)
        return bool(info and info.ready)

    async def _count_delayed(self) -> int:
        if not self.returned_ids:
            return 0
        page = await self._admin.peek(self._queue, state="delayed", max=MAX_PEEKED)
        listed_ids = self.returned_ids.intersection(message.id for message in page)
        return min(len(self.returned_ids), len(listed_ids) + page.omitted)
