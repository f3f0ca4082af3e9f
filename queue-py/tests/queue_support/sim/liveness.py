"""The queue's part of `testkit.sim.liveness`."""

from collections.abc import Sequence
from contextlib import aclosing

from message_queue.core.placement.ring import PARTITIONS
from queue_support.sim.servers import Server, ServerCluster
from testkit.sim.liveness import LivenessCheck
from testkit.sim.machines import Machine

QUEUE = "liveness"


class QueueLiveness(LivenessCheck):
    """Messages of one queue, whose owner fails between a produce and the delivery."""

    def __init__(self, cluster: ServerCluster, members: Sequence[Server]) -> None:
        super().__init__(cluster.loop, members)
        cluster.expected_errors.append("Disk stalled")
        self._cluster = cluster
        self._members = members
        self._number = 0  # The body of the message that is in the queue, or 0 before the first.

    async def is_ready(self) -> bool:
        cluster = self._cluster
        # Partitions do not return to their preferred leaders while those report a stalled disk.
        led = [partition for each in self._members if each.node for partition in each.node.leaders]
        return sorted(led) == list(range(PARTITIONS)) and all(
            [(await cluster.request(each, "GET", "/readyz"))[0] == 200 for each in self._members]
        )

    async def find_leader(self) -> Machine | None:
        return self._cluster.roles(QUEUE)[0]

    async def use(self) -> None:
        async with self._cluster.client(timeout=self.limit_s) as client:
            if self._number:
                async with aclosing(client.consume(QUEUE)) as messages:
                    message = await anext(messages)
                    assert message.body == self._number
                    await message.ack()
            self._number += 1
            await client.produce(QUEUE, self._number)
