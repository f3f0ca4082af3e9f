"""The simulation harness for the replication core: clients, invariants and final checks."""

from typing import Any

from message_queue.core.messages import (
    Membership,
)
from message_queue.core.replication import NEVER_MS, PartitionState, ReplicationConfig, Replicator
from message_queue.core.replication.clock import COARSEST_TICK_MS
from queue_support.lsn_sets import list_lsns
from queue_support.replication_invariants import (
    CommitHistory,
    check_leaders,
    check_node,
    check_state,
)
from queue_support.sim.core_node import VISIBILITY_MS, SimNode
from testkit.checkers import total_queue
from testkit.sim import (
    TIMED_OUT,
    Harness,
    Host,
    World,
)

MAX_DRIFT = 0.002
CLOCK_SLACK_MS = 25
"""The allowance for drift and for jumps in cluster time that are too small to be reported."""


class QueueHarness(Harness[SimNode]):
    """A harness that runs clients, checks invariants after each event, and verifies the history."""

    partitions = 2
    redelivery_causes: frozenset[str] | None = None
    """The accepted causes of a redelivery.

    With None, deliveries carry no receipts, so redeliveries are only counted.
    """
    window_bytes = 2_000
    majority_bootstrap_ms = NEVER_MS

    @property
    def all_partitions(self) -> tuple[int, ...]:
        return tuple(range(self.partitions))

    def __init__(self, world: World[SimNode]) -> None:
        super().__init__(world)
        node_count = len(world.names)
        replica_count = min(3, node_count) if node_count != 5 else 5
        self.preference = tuple(
            tuple((partition + i) % node_count for i in range(replica_count))
            for partition in range(self.partitions)
        )
        self.synced_states: dict[str, dict[int, PartitionState]] = {
            name: {partition: PartitionState(partition) for partition in self.all_partitions}
            for name in world.names
        }
        """Each node's partition states as of its last completed sync."""
        self.commits = CommitHistory()
        self.states_before_corruption: dict[tuple[str, int], list[PartitionState]] = {}
        self.delivered: set[tuple[int, int, int]] = set()
        self.stopped = False
        self.stopped_at: tuple[float, dict[int, int]] = (0.0, {})
        """The result of `read_clocks` when the clients stopped."""

    def build(self, host: Host) -> SimNode:
        return SimNode(host, self)

    def position_of(self, name: str) -> int:
        return self.world.names.index(name)

    def name_of(self, position: int, *, include_departed: bool = False) -> str | None:
        """Return the name of the node at a position, or None if no node is running there."""
        return self.world.names[position]

    def config(self, node: SimNode) -> ReplicationConfig:
        return ReplicationConfig(
            node=node.position,
            nodes=len(self.world.names),
            incarnation=node.incarnation,
            preference=self.preference,
            fresh=node.fresh,
            majority_bootstrap_ms=self.majority_bootstrap_ms,
            seed=node.host.rng.getrandbits(63),
            wall_ms=node.host.wall_ms(),
            window_bytes=self.window_bytes,
            confirms_pause=True,
        )

    def on_ring_adopted(self, node: SimNode, ring: Membership) -> None:
        """Observe that a node has adopted a committed ring."""

    def quorum_groups(self, core: Replicator, partition: int) -> tuple[tuple[int, ...], ...]:
        """Return the replica sets that each need a majority."""
        return (self.preference[partition],)

    def durable_states(self, partition: int) -> dict[int, list[PartitionState]]:
        """Return the synced states of a partition on each of its replicas."""
        names = self.world.names
        return {
            node: [
                self.synced_states[names[node]][partition],
                *self.states_before_corruption.get((names[node], partition), []),
            ]
            for node in self.preference[partition]
        }

    def begin(self) -> None:
        for number in range(3):
            self.world.spawn(self.client(f"c{number}"))

    def check(self, name: str) -> None:
        """Check the invariants after an event at node `name`. The slow checks run less often."""
        node = self.world.nodes.get(name)
        if node is not None and node.core is not None:
            check_node(node.core)
            for partition, replica in node.core.replicas.items():
                if node.core.may_serve(partition, node.host.now_ms()):
                    self.commits.check_held(partition, replica.state)
        if self.world.events % 16 == 0:
            if node is not None and node.core is not None:
                for partition, replica in node.core.replicas.items():
                    check_state(replica.state)
                    for lsn in list_lsns(replica.state.held):
                        assert (partition, *lsn) in node.bodies, "a held put has no body"
            check_leaders(
                (running_node.core, running_node.host.now_ms())
                for running_node in self.world.nodes.values()
                if running_node.core is not None
            )

    async def request(self, action: Any, deadline_ms: float) -> Any:
        """Send a request, following redirects to the leader until a response or the deadline.

        The result is ("moved", leader) if no node accepted the request.
        """
        world = self.world
        target = world.rng.choice(world.names)
        response: Any = ("moved", None)
        while world.clock.now_ms < deadline_ms:
            reply = world.promise(timeout_ms=max(deadline_ms - world.clock.now_ms, 1))
            world.submit(target, lambda node, reply=reply: action(node, reply))
            response = await reply
            if not (isinstance(response, tuple) and response[0] == "moved"):
                return response
            leader = response[1]
            leader_name = self.name_of(leader) if leader is not None else None
            target = leader_name if leader_name is not None else world.rng.choice(world.names)
            await world.sleep_ms(5 if leader is not None else 25)
        return response

    async def client(self, client_name: str) -> None:
        """Produce, consume and ack at random until the clients are stopped."""
        world, rng = self.world, self.world.rng
        count = 0
        while not self.stopped:
            partition = rng.randrange(self.partitions)
            deadline_ms = world.clock.now_ms + 1_500
            if rng.random() < 0.45:
                bodies = tuple(f"{client_name}/{count + i}" for i in range(rng.choice((1, 1, 3))))
                count += len(bodies)
                await self.produce(client_name, partition, bodies, deadline_ms)
            else:
                for message in await self.consume(client_name, partition, deadline_ms):
                    if rng.random() < 0.85:  # Otherwise the consumer dies without acking.
                        await self.settle(
                            client_name, partition, message["id"], deadline_ms + 1_500
                        )
            await world.sleep_ms(rng.uniform(0, 30))

    async def produce(
        self, client_name: str, partition: int, bodies: tuple[str, ...], deadline_ms: float
    ) -> None:
        history, batch_info = self.world.history, {"batch": True}
        operation = history.invoke(
            client_name, "produce", key=f"q{partition}", argument=list(bodies)
        )
        response = await self.request(
            lambda node, reply: node.produce(partition, bodies, reply), deadline_ms
        )
        if isinstance(response, list):
            history.ok(operation, response, batch_info)
        elif isinstance(response, tuple):
            history.fail(operation, info=batch_info)
        else:
            self.world.coverage.hit("produce_unknown")
            history.unknown(operation, batch_info)

    async def consume(
        self, client_name: str, partition: int, deadline_ms: float
    ) -> list[dict[str, Any]]:
        history = self.world.history
        operation = history.invoke(
            client_name, "consume", key=f"q{partition}", argument={"visibility_ms": VISIBILITY_MS}
        )
        response = await self.request(
            lambda node, reply: node.consume(partition, 2, reply), deadline_ms
        )
        if isinstance(response, list):
            history.ok(operation, response)
            return response
        if response is TIMED_OUT:
            history.unknown(operation)
        else:
            history.fail(operation)
        return []

    async def settle(
        self, client_name: str, partition: int, message_id: str, deadline_ms: float
    ) -> None:
        world, history = self.world, self.world.history
        _, epoch, seq = (int(part) for part in message_id.split("-"))
        operation = history.invoke(client_name, "ack", key=f"q{partition}", argument=message_id)
        response = await self.request(
            lambda node, reply: node.ack(partition, (epoch, seq), reply), deadline_ms
        )
        if response == "acknowledged":
            history.ok(operation, response)
        elif isinstance(response, tuple):
            history.fail(operation)
        else:
            world.coverage.hit("ack_unknown")
            history.unknown(operation)

    def finish(self) -> None:
        """Check that each partition has one leader and identical replicas after all faults heal."""
        leftovers: list[str] = []
        for partition, nodes in enumerate(self.preference):
            cores = [self.world.nodes[self.world.names[node]].core for node in nodes]
            assert all(core is not None for core in cores)
            leaders = [
                node
                for node, core in zip(nodes, cores, strict=True)
                if core is not None
                and core.may_serve(
                    partition, self.world.nodes[self.world.names[node]].host.now_ms()
                )
            ]
            assert len(leaders) == 1, f"partition {partition}: leaders {leaders} after healing"
            state = cores[nodes.index(leaders[0])].state(partition)
            for node, core in zip(nodes, cores, strict=True):
                replica_state = core.state(partition)
                assert replica_state.held == state.held, (
                    f"partition {partition}: node {node} differs"
                )
                assert replica_state.sealed == state.sealed
            self.commits.check_new_leader(partition, state)
            leftovers.extend(self.stored_message_ids(partition, state))
        self.check_history(leftovers)

    def check_history(self, leftovers: list[str]) -> None:
        """Check cluster time and the client history, given the IDs of the messages still stored."""
        self.check_time()
        verdict = total_queue.check(
            self.world.history,
            leftovers=leftovers,
            causes=self.redelivery_causes,
            slack_ms=CLOCK_SLACK_MS,
        )
        verdict.require()
        for cause in total_queue.CAUSES & verdict.counts.keys():
            self.world.coverage.hit(f"redelivered: {cause}", verdict.counts[cause])
        self.world.coverage.hit(
            "acked", sum(op.kind == "ack" and op.status == "ok" for op in self.world.history)
        )
        self.world.coverage.hit(
            "produced", sum(op.kind == "produce" and op.status == "ok" for op in self.world.history)
        )

    def is_member(self, node: SimNode) -> bool:
        """Return whether a node is a member whose clock the others follow."""
        return True

    def read_clocks(self) -> tuple[float, dict[int, int]]:
        """Return the simulated time, and the cluster time of each running member by position."""
        return self.world.clock.now_ms, {
            node.position: node.core.cluster_ms(node.host.now_ms())
            for node in self.world.nodes.values()
            if node.core and self.is_member(node)
        }

    def check_time(self) -> None:
        """Check that the highest cluster time ran at the right speed after the clients stopped.

        Members do not adopt the last `COARSEST_TICK_MS` of a peer's lead. If the member that was
        ahead has left the ring since, the others may therefore continue from their own time.
        """
        (started_ms, before), (ended_ms, after) = self.stopped_at, self.read_clocks()
        if before_ms := max(before.values(), default=0):
            remaining_ms = max((before[each] for each in before.keys() & after), default=before_ms)
            lost_lead_ms = min(before_ms - remaining_ms, COARSEST_TICK_MS + 1)
            elapsed_ms = ended_ms - started_ms
            error_ms = max(after.values(), default=0) - before_ms - elapsed_ms
            allowance_ms = elapsed_ms * MAX_DRIFT + 2
            assert -allowance_ms - lost_lead_ms <= error_ms <= allowance_ms, (
                f"off by {error_ms} ms after {elapsed_ms} ms"
            )

    def stored_message_ids(self, partition: int, state: PartitionState) -> list[str]:
        """Return the IDs of the messages that are still stored."""
        return [f"{partition}-{epoch}-{seq}" for epoch, seq in list_lsns(state.held)]

    def stop_clients(self) -> None:
        self.stopped = True
        self.stopped_at = self.read_clocks()


class StoppingHarness(QueueHarness):
    """A harness whose clients stop before the end, so that nothing is in flight at the checks."""

    stop_after_ms = 4_500.0

    def begin(self) -> None:
        super().begin()
        self.world.clock.call_later(self.stop_after_ms, self.stop_clients)
