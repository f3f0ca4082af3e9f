"""The simulated node and workloads of a cluster that keeps a backup of each key.

The clients and the linearizability check are those of `simulated_cluster.py`.
"""

from typing import Any

from cache_support.invariants import check_cluster, check_machine
from cache_support.replicated_node import DurabilityChecker, ReplicatedNode
from cache_support.simulated_cluster import KEYS, LEASE_MS, NODES, CacheHarness
from cache_support.step_executor import NodeDisk
from mesi_cache.core.directory.write_sessions import cancel_operation
from mesi_cache.core.members import Members, initial_members
from mesi_cache.core.messages import Message, Relay
from mesi_cache.core.records import IdempotencyKey, Operation, WriteId
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Found, Unavailable, WriteResult
from testkit.sim import Disk, Host, World

FIVE_NODES = (*NODES, "d", "e")
SLOW_JOB_PROBABILITY = 0.05
SHARED_FRAME_PROBABILITY = 0.3  # That a message waits to be handled in one step with later ones.


class FailoverNode:
    """An adapter that runs a `ReplicatedNode` on a simulated host, with jobs that take time."""

    def __init__(self, host: Host, harness: FailoverHarness) -> None:
        self.host = host
        self._harness = harness
        self._replies: dict[int, Any] = {}
        self._busy_lanes: set[str] = set()
        self._frames: dict[str, list[tuple[int, Message]]] = {}  # Unhandled messages, by sender.
        settings = Settings(
            host.name,
            harness.capacity,
            LEASE_MS,
            resend_ms=40,
            call_timeout_ms=2_000,
            policy=harness.policy,
            copies=2,
            member_lease_ms=LEASE_MS,
            isolation_ms=int(0.6 * LEASE_MS),
        )
        min_epoch = int(harness.world.clock.now_ms * 10) + 1  # As real epochs follow the clock.
        self._node = ReplicatedNode(settings, harness.disks[host.name], self.now_ms, min_epoch)
        self.machine = self._node.machine

    @property
    def now_ms(self) -> float:
        return self.host.now_us() / 1000

    @property
    def node(self) -> ReplicatedNode:
        """The node, with its clocks set to the current time."""
        self._node.now_ms, self._node.cluster_ms = self.now_ms, self.host.wall_ms()
        return self._node

    def start(self, disk: Disk) -> None:
        self._flush()

    def on_message(self, source: str, message: tuple[int, Message]) -> None:
        self.host.cover("relayed", isinstance(message[1], Relay))
        self._frames.setdefault(source, []).append(message)
        if self.host.rng.random() < SHARED_FRAME_PROBABILITY:
            self.host.set_timer("frames", 0.5)
        else:
            self._receive_frame(source)

    def _receive_frame(self, source: str) -> None:
        frame = self._frames.pop(source)
        self.host.cover("shared_frames", len(frame) > 1)
        self.node.receive_frame(source, frame)
        self._flush()

    def on_timer(self, name: str) -> None:
        if name == "tick":
            self.node.tick()
        elif name == "frames":
            for source in list(self._frames):
                self._receive_frame(source)
        else:
            self._busy_lanes.discard(name)
            self.node.run_job(name)
        self._flush()

    def on_sync_done(self, token: int) -> None:
        raise AssertionError("this node does not use the simulated disk")

    def submit(
        self,
        key: str,
        operation: Operation | None,
        reply: Any,
        idempotency_key: IdempotencyKey | None = None,
        write_id: WriteId | None = None,
    ) -> None:
        members = self.machine.membership.members
        if not members.version or self.host.name not in members.names:
            reply.resolve(Unavailable(True, "not a member"))
            return
        result = self.node.start_call(key, operation, idempotency_key, write_id)
        if isinstance(result, Found):
            self.host.cover("hits")
            reply.resolve(result)
        else:
            self._replies[result] = reply
        self._flush()

    def change_members(self, kind: str, name: str) -> None:
        self.machine.replication.successor = None  # The previous request has timed out.
        self.node.change_members(kind, name)
        self._flush()

    def _flush(self) -> None:
        """Send the node's messages and responses, and schedule its jobs and its next tick."""
        node, host = self._node, self.host
        outbox, responses, node.outbox, node.responses = node.outbox, node.responses, [], []
        for target, epoch, message in outbox:
            host.send(target, (epoch, message))
        for token, response in responses:
            self._replies.pop(token).resolve(response)
        for lane, jobs in node.jobs.items():
            if jobs and lane not in self._busy_lanes:
                self._busy_lanes.add(lane)
                is_slow = host.rng.random() < SLOW_JOB_PROBABILITY
                host.set_timer(lane, host.rng.uniform(0.05, 150.0 if is_slow else 3.0))
        self._harness.world.coverage.update(node.coverage)
        node.coverage.clear()
        at_ms = self.machine.next_tick_ms()
        if at_ms < float("inf"):
            host.set_timer("tick", max(0.1, at_ms - self.now_ms))


class FailoverHarness(CacheHarness):
    """Random clients under overlapping faults. Afterward, every key must have its backup again."""

    keys = (*KEYS, "k0", "k1", "k5")

    def __init__(self, world: World[Any]) -> None:
        super().__init__(world)
        self.versions = self.durability = DurabilityChecker()
        self.disks = {name: NodeDisk(self.first_members(name)) for name in self.names}

    def first_members(self, name: str) -> Members:
        return initial_members(self.names)

    def build(self, host: Host) -> Any:
        return FailoverNode(host, self)

    def begin(self) -> None:
        self.spawn_clients()
        self.world.spawn(self.kill_nodes())

    def spawn_clients(self) -> None:
        for number in range(4):
            self.world.spawn(self.persistent_client(f"c{number}"))

    async def persistent_client(self, client_id: str) -> None:
        """Keep a client running until the end, because recovery must happen under load too."""
        while not self._is_winding_down():
            await self.client(client_id)

    def check(self, name: str) -> None:
        node = self.world.nodes.get(name)
        if node is not None:
            check_machine(node.machine)
        check_cluster([(node.machine, node.now_ms) for node in self.world.nodes.values()])
        self.durability.check(self.disks)

    def is_in_sync(self) -> bool:
        """Return whether all members are running and have the same settled view."""
        members = max((disk.members for disk in self.disks.values()), key=lambda m: m.version)
        nodes = [self.world.node(name) for name in members.names]
        return all(
            node is not None
            and node.machine.membership.members == members
            and node.machine.replication.view.is_settled
            and node.machine.replication.view.base == members.names
            and node.machine.replication.is_in_view
            for node in nodes
        )

    def finish(self) -> None:
        super().finish()
        views = {name: node.machine.replication.view for name, node in self.world.nodes.items()}
        assert self.is_in_sync(), f"the backups are not in sync at the end: {views}"


class CancelingHarness(FailoverHarness):
    """Impatient clients that cancel a write with an unknown outcome, as `CacheClient` does.

    Some writes reach their node only after the client has given up. The history records a canceled
    write as failed, so the linearizability check fails if that write takes effect.
    """

    def __init__(self, world: World[Any]) -> None:
        super().__init__(world)
        self._idle_ids: list[WriteId] = []  # The latest ID of each idle session.
        self._session_count = 0

    async def _call(
        self,
        target: str,
        key: str,
        operation: Operation | None,
        idempotency_key: IdempotencyKey | None,
    ) -> Any:
        if operation is None or idempotency_key is not None:
            return await super()._call(target, key, operation, idempotency_key)
        world, write_id = self.world, self._next_write_id()
        reply = world.promise(timeout_ms=world.rng.choice((2, 50, 500)))
        world.spawn(self._deliver(target, key, operation, reply, write_id))
        response = await reply
        for _ in range(3):
            if _is_known(response):
                break
            result = await super()._call(
                world.rng.choice(self.names), key, *cancel_operation(write_id)
            )
            if isinstance(result, WriteResult):
                was_applied = result.outcome.status == "done"
                world.coverage.hit("found_applied" if was_applied else "canceled")
                response = result if was_applied else Unavailable(True, "canceled")
            elif self._is_winding_down():
                break
        if _is_known(response):
            self._idle_ids.append(write_id)
        return response

    def _next_write_id(self) -> WriteId:
        if self._idle_ids:
            latest = self._idle_ids.pop()
            return WriteId(latest.session, latest.number + 1)
        self._session_count += 1
        return WriteId(f"session{self._session_count}", 1)

    async def _deliver(
        self, target: str, key: str, operation: Operation, reply: Any, write_id: WriteId
    ) -> None:
        world = self.world
        if world.rng.random() < 0.2:
            await world.sleep_ms(world.rng.uniform(0, 800))
        world.submit(target, lambda node: node.submit(key, operation, reply, None, write_id))


def _is_known(response: Any) -> bool:
    """Return whether `response` determines the outcome of a write."""
    is_rejection = isinstance(response, Unavailable) and response.definite
    return is_rejection or isinstance(response, WriteResult)


class FiveNodeHarness(FailoverHarness):
    """Five members, so that a second member can fail after the first."""

    names = FIVE_NODES
    keys = (*FailoverHarness.keys, "k9", "k11")


class ReplicatedMembersHarness(FailoverHarness):
    """A fourth member joins and another leaves, while keys have backups."""

    names = (*NODES, "d")

    def first_members(self, name: str) -> Members:
        return initial_members(NODES) if name in NODES else Members(0, ((name, name),))

    def begin(self) -> None:
        super().begin()
        self.world.spawn(self.operator())

    async def operator(self) -> None:
        world, leaving = self.world, self.world.rng.choice(NODES)
        while not self._is_winding_down():
            await world.sleep_ms(world.rng.uniform(50, 400))
            members = max((disk.members for disk in self.disks.values()), key=lambda m: m.version)
            request = ("leave", leaving) if "d" in members.names else ("join", "d")
            for name in members.names:
                world.submit(name, lambda node, request=request: node.change_members(*request))
