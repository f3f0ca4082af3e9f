"""Manual delivery of the simulated network's messages, for stories and the playground."""

from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

from testkit.sim import World


class Gate:
    """The messages that stay in flight until a step delivers or drops them.

    Each link keeps its order. A heartbeat therefore waits behind another kind of message, but is
    never the first in a queue. An open gate lets every message pass.
    """

    def __init__(self, world: World[Any], is_heartbeat: Callable[[str, str, Any], bool]) -> None:
        self.is_open = True
        self._world = world
        self._is_heartbeat = is_heartbeat
        # The (sequence number, packet) pairs of each (source, target), oldest first.
        self._queues: dict[tuple[str, str], deque[tuple[int, Any]]] = defaultdict(deque)
        world.network.gate = self._admit

    def _admit(self, source: str, target: str, number: int, packet: Any) -> bool:
        queue = self._queues[source, target]
        if self.is_open or (not queue and self._is_heartbeat(source, target, packet)):
            return True
        queue.append((number, packet))
        self.drop_undeliverable()
        return False

    def count_messages(self) -> int:
        """Return the number of waiting messages, without heartbeats."""
        return sum(
            not self._is_heartbeat(*link, packet)
            for link, queue in self._queues.items()
            for _, packet in queue
        )

    def open(self) -> None:
        """Deliver all waiting messages, and let new ones pass."""
        self.is_open = True
        for link, queue in self._queues.items():
            while queue:
                self.deliver(*link)

    def oldest(self, source: str, target: str) -> Any:
        """Return the packet that `deliver()` or `drop()` would remove."""
        queue = self._queues[source, target]
        assert queue, f"no message is in flight from {source} to {target}"
        return queue[0][1]

    def deliver(self, source: str, target: str) -> None:
        self._release_oldest(source, target, self._world.network.forward)

    def drop(self, source: str, target: str) -> None:
        self._release_oldest(source, target, self._world.network.discard)

    def drop_undeliverable(self) -> None:
        """Drop the messages on cut links, and those to nodes that are down."""
        world = self._world
        for (source, target), queue in self._queues.items():
            while queue and (world.network.is_cut(source, target) or not world.is_up(target)):
                world.network.discard(source, target, *queue.popleft())

    def _release_oldest(self, source: str, target: str, action: Callable[..., None]) -> None:
        queue = self._queues[source, target]
        action(source, target, *queue.popleft())
        while queue and self._is_heartbeat(source, target, queue[0][1]):
            self._world.network.forward(source, target, *queue.popleft())
