"""A cluster with backups on a virtual clock, whose caller can intervene before every event.

By default, messages and jobs take no time and run in the order in which they were created. The
clock advances only when nothing else is left to do. The cluster can be copied with `pickle`.
"""

import heapq
from collections.abc import Callable
from typing import Any, NamedTuple

from cache_support.invariants import check_cluster, check_machine
from cache_support.replicated_node import DurabilityChecker, ReplicatedNode
from cache_support.step_executor import NodeDisk
from mesi_cache.core.directory.write_sessions import cancel_operation
from mesi_cache.core.members import initial_members
from mesi_cache.core.messages import Message
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import IdempotencyKey, Operation, WriteId
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Found, Response, Unavailable, WriteResult
from mesi_cache.core.view import View

LEASE_MS = 1_000
MAX_WAIT_MS = 20 * LEASE_MS
NEVER = float("inf")


class Event(NamedTuple):
    """A message, a job (if `message` is None), or a call of the cluster's method `action`."""

    at_ms: float
    order: int
    source: str
    target: str
    epoch: int = 0
    message: Message | None = None
    lane: str = ""
    action: str = ""


class Call:
    """A client call. `response` is None until it has completed."""

    def __init__(self, key: str, operation: Operation | None, min_version: int) -> None:
        self.key, self.operation = key, operation
        self.min_version = min_version  # The latest version that a client had seen before.
        self.response: Response | None = None


class ReplicatedCluster:
    """Nodes that check the invariants, and that no read is stale, after every event."""

    def __init__(self, *names: str, capacity: int = 4) -> None:
        self.names, self._capacity = names, capacity
        self.now_ms = 10_000.0
        self.disks = {name: NodeDisk(initial_members(names)) for name in names}
        self.nodes: dict[str, ReplicatedNode] = {}
        self.events: list[Event] = []
        self.paused: set[str] = set()
        self.cut_links: set[tuple[str, str]] = set()
        self.durability = DurabilityChecker()
        self._calls: dict[tuple[str, int], Call] = {}
        self._held: list[Event] = []  # The events of paused nodes.
        self._scheduled_lanes: set[tuple[str, str]] = set()
        self._event_count = 0
        for name in names:
            self.start(name)
        self.run_until(self.is_in_sync)

    def key_stored_by(self, *holders: str) -> str:
        """Return a key whose rendezvous order begins with `holders`."""
        ranking = Placement(list(self.names)).ranking
        keys = (f"k{number}" for number in range(1_000))
        return next(key for key in keys if tuple(ranking(key)[: len(holders)]) == holders)

    def view(self, name: str) -> View:
        return self.nodes[name].machine.replication.view

    def is_in_sync(self) -> bool:
        """Return whether exactly the running nodes store all keys, with a backup, and can serve."""
        return all(
            self.view(name).is_settled
            and {*self.view(name).base} == {*self.nodes}
            and node.machine.can_serve_as_home(self.now_ms)
            for name, node in self.nodes.items()
        )

    # --- Clients ---

    def submit(
        self,
        name: str,
        key: str,
        operation: Operation | None = None,
        once: str = "",
        write_id: WriteId | None = None,
    ) -> Call:
        """Start a call on node `name`. `once` is an optional idempotency key."""
        idempotency_key = (
            IdempotencyKey.for_operation(once, key, operation) if once and operation else None
        )
        return self._start_call(name, key, operation, idempotency_key, write_id)

    def cancel(self, name: str, key: str, write_id: WriteId) -> Response | None:
        """Cancel a write through node `name`, and return the response."""
        call = self._start_call(name, key, *cancel_operation(write_id), None)
        self.run_until(lambda: call.response)
        return call.response

    def _start_call(
        self,
        name: str,
        key: str,
        operation: Operation | None,
        idempotency_key: IdempotencyKey | None,
        write_id: WriteId | None,
    ) -> Call:
        call = Call(key, operation, self.durability.versions.get(key, 0))
        result = self._node(name).start_call(key, operation, idempotency_key, write_id)
        if isinstance(result, Found):
            self._complete(call, result)
        else:
            self._calls[name, result] = call
        self._collect(name)
        return call

    def call(
        self, name: str, key: str, operation: Operation | None = None, once: str = ""
    ) -> Response:
        """Run a call to its completion, and return the response."""
        call = self.submit(name, key, operation, once)
        self.run_until(lambda: call.response is not None)
        assert call.response is not None
        return call.response

    def _complete(self, call: Call, response: Response) -> None:
        call.response = response
        if isinstance(response, Unavailable):
            return
        if isinstance(response, WriteResult):
            version = response.outcome.version
        else:
            version = response.version if isinstance(response, Found) else 0
            assert version >= call.min_version, (
                f"{call.key}: read version {version} after {call.min_version} was acknowledged"
            )
        self.durability.acknowledged(call.key, version)

    # --- Faults ---

    def start(self, name: str) -> None:
        if name not in self.nodes:
            settings = Settings(
                name,
                self._capacity,
                LEASE_MS,
                copies=2,
                member_lease_ms=LEASE_MS,
                isolation_ms=int(0.6 * LEASE_MS),
            )
            # Real epochs follow the clock, so that they also increase after the loss of a disk.
            min_epoch = int(self.now_ms) * 100 + self._event_count
            self.nodes[name] = ReplicatedNode(settings, self.disks[name], self.now_ms, min_epoch)
            self._collect(name)

    def crash(self, name: str) -> None:
        self.nodes.pop(name, None)
        self.resume(name)
        for call_id in [call_id for call_id in self._calls if call_id[0] == name]:
            self._calls.pop(call_id).response = Unavailable(False, "the node has crashed")

    def lose_disk(self, name: str) -> None:
        self.crash(name)
        self.disks[name] = NodeDisk(initial_members(self.names))

    def leave(self, name: str) -> None:
        """Start to hand over the keys of node `name`, as SIGTERM does."""
        if name in self.nodes:
            node = self._node(name)
            node.run(node.machine.replication.leave)
            self._collect(name)

    def pause(self, name: str) -> None:
        self.paused.add(name)

    def resume(self, name: str) -> None:
        self.paused.discard(name)
        held, self._held = self._held, []
        for event in held:
            self.schedule(event, 0.0)

    def isolate(self, name: str) -> None:
        self.cut_links |= {link for other in self.names for link in ((name, other), (other, name))}

    def reconnect(self, name: str) -> None:
        self.cut_links = {link for link in self.cut_links if name not in link}

    def later(self, delay_ms: float, action: str, name: str) -> None:
        """Call the method `action` for node `name` after `delay_ms`."""
        self.schedule(Event(0.0, 0, name, name, action=action), delay_ms)

    # --- Scheduling ---

    def schedule(self, event: Event, delay_ms: float) -> None:
        self._event_count += 1
        heapq.heappush(
            self.events, event._replace(at_ms=self.now_ms + delay_ms, order=self._event_count)
        )

    def delay_ms(self, event: Event) -> float:
        """Return how long a new message or job takes."""
        return 0.0

    def next_event(self) -> Event | None:
        """Remove and return the next event if it is due. Otherwise run the next timer."""
        ticks = [
            (max(node.machine.next_tick_ms(), self.now_ms), name)
            for name, node in self.nodes.items()
            if name not in self.paused
        ]
        tick_ms, name = min(ticks, default=(NEVER, ""))
        if self.events and self.events[0].at_ms <= tick_ms:
            event = heapq.heappop(self.events)
            self.now_ms = max(self.now_ms, event.at_ms)
            return event
        self.now_ms = tick_ms + 0.001  # Time must pass even if a timer is always due.
        self._node(name).tick()
        self._collect(name)
        return None

    def handle(self, event: Event) -> None:
        if event.action:
            getattr(self, event.action)(event.target)
        elif event.target in self.paused:
            self._held.append(event)
        elif event.message is None:
            self._scheduled_lanes.discard((event.target, event.lane))
            if event.target in self.nodes:
                self._node(event.target).run_job(event.lane)
                self._collect(event.target)
        elif event.target in self.nodes and (event.source, event.target) not in self.cut_links:
            self._node(event.target).receive(event.source, event.epoch, event.message)
            self._collect(event.target)

    def run_until(self, is_done: Callable[[], Any]) -> None:
        deadline_ms = self.now_ms + MAX_WAIT_MS
        while not is_done():
            assert self.now_ms < deadline_ms, "the cluster makes no progress"
            if (event := self.next_event()) is not None:
                self.handle(event)

    def run_for(self, duration_ms: float) -> None:
        end_ms = self.now_ms + duration_ms
        self.run_until(lambda: self.now_ms >= end_ms)

    def _node(self, name: str) -> ReplicatedNode:
        node = self.nodes[name]
        node.now_ms = node.cluster_ms = self.now_ms
        return node

    def _collect(self, name: str) -> None:
        """Schedule the output of node `name`, deliver its responses, and check the invariants."""
        node = self.nodes[name]
        outbox, responses, node.outbox, node.responses = node.outbox, node.responses, [], []
        events = [Event(0.0, 0, name, *item) for item in outbox]
        for lane, jobs in node.jobs.items():
            if jobs and (name, lane) not in self._scheduled_lanes:
                self._scheduled_lanes.add((name, lane))
                events.append(Event(0.0, 0, name, name, lane=lane))
        for event in events:
            self.schedule(event, self.delay_ms(event))
        for token, response in responses:
            self._complete(self._calls.pop((name, token)), response)
        check_machine(node.machine)
        check_cluster([(other.machine, self.now_ms) for other in self.nodes.values()])
        self.durability.check(self.disks)
