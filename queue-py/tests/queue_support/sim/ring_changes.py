"""A simulation of ring changes under faults, including reversed changes and lost disks.

Three nodes bootstrap the cluster and two more stand by. An operator sends join and leave requests
to random nodes. A name identifies a machine. The machine receives a position each time it is
admitted, and positions are never reused.
"""

from typing import Any

from message_queue.core.messages import RING_PARTITION, Member, Membership
from message_queue.core.operations import ChangeRing
from message_queue.core.placement.membership import (
    ChangeRejected,
    has_departed,
    is_changing,
    nodes,
    placement,
)
from message_queue.core.replication import (
    ChangeAccepted,
    Effects,
    ReplicationConfig,
    Replicator,
)
from queue_support.sim.checker import QueueHarness, StoppingHarness
from queue_support.sim.core_node import SimNode, through_codec
from testkit.sim import PERFECT, ROUGH, Disk, Faults, Host, LinkSettings, Scenario, World

INITIAL_NODES = 3
NO_POSITION = -1


class JoiningNode(SimNode):
    """A simulated node that may have to be admitted to the ring before it starts."""

    harness: RingChangeHarness

    def __init__(self, host: Host, harness: QueueHarness) -> None:
        super().__init__(host, harness)
        self.ring: Membership | None = None

    def start(self, disk: Disk) -> None:
        index = self.harness.world.names.index(self.host.name)
        default_position = index if self.host.name not in self.harness.joiners else NO_POSITION
        self.position = disk.get("position", default_position)
        self.ring = disk.get("ring")
        super().start(disk)

    def boot(self) -> None:
        if self.position == NO_POSITION:
            self.host.set_timer("admission", 50)
            return
        self.harness.record_position(self.host.name, self.position)
        super().boot()

    def on_timer(self, name: str) -> None:
        if name == "admission":
            self.harness.world.spawn(self.harness.poll_admission(self))
        else:
            super().on_timer(name)

    def on_admitted(self, position: int, ring: Membership) -> None:
        """Store the assigned position and ring, and start the core once they are durable."""
        if self.core is not None or self.position != NO_POSITION:
            return
        self.position, self.ring = position, ring
        self.host.disk.put("position", position)
        self.host.disk.put("ring", ring)
        self.host.disk.flush()
        self.host.disk.sync("boot")

    def change(self, request: ChangeRing, reply: Any) -> None:
        if self.core is None:
            reply.resolve(("moved", None))
            return
        result = self.core.change_ring(request, self.host.now_ms())
        match result:
            case None:
                leader = self.core.leader(RING_PARTITION)
                reply.resolve(("moved", None if leader == self.position else leader))
            case ChangeRejected():
                reply.resolve(result)
            case ChangeAccepted(version, effects):
                reply.resolve(version)
                self.run(effects)

    def run(self, effects: Effects) -> None:
        super().run(effects)
        for acquired in effects.acquired:
            if self.harness.latest_ring is not None and is_changing(self.harness.latest_ring):
                self.host.cover("elected_during_a_change")
                if acquired.partition == RING_PARTITION:
                    self.host.cover("coordinator_elected_during_a_change")
        for event in effects.events:
            self.harness.on_core_event(self.host.name, event.name)


class RingChangeHarness(StoppingHarness):
    """A harness that changes the ring and tracks which rings were committed."""

    partitions = 3
    stop_after_ms = 5_500.0

    @property
    def all_partitions(self) -> tuple[int, ...]:
        return (*range(self.partitions), RING_PARTITION)

    def __init__(self, world: World[SimNode]) -> None:
        self.assigned_positions: dict[int, str] = dict(enumerate(world.names[:INITIAL_NODES]))
        super().__init__(world)
        self.rings: dict[int, Membership] = {}
        self.joiners = set(world.names[INITIAL_NODES:])
        """The machines that start with --join."""
        self.initial_ring = Membership(
            1,
            INITIAL_NODES,
            1 + world.seed % 7,
            self.copies(world.seed),
            tuple((position, Member(world.names[position])) for position in range(INITIAL_NODES)),
            next_position=INITIAL_NODES,
        )
        self.latest_ring: Membership | None = None

    def copies(self, seed: int) -> int:
        """Return the replication factor. A few seeds use a single replica."""
        return 1 if seed % 11 == 0 else 3

    def build(self, host: Host) -> SimNode:
        return JoiningNode(host, self)

    def begin(self) -> None:
        super().begin()
        self.world.spawn(self.operator())

    # Names and positions

    def record_position(self, name: str, position: int) -> None:
        assert self.assigned_positions.setdefault(position, name) == name, (
            f"position {position} was assigned twice"
        )

    def position_of(self, name: str) -> int:
        node = self.world.nodes.get(name)
        if node is not None:
            return node.position
        positions = [
            position
            for position, assigned_name in self.assigned_positions.items()
            if assigned_name == name
        ]
        return positions[-1] if positions else NO_POSITION

    def name_of(self, position: int, *, include_departed: bool = False) -> str | None:
        name = self.assigned_positions.get(position)
        if include_departed or name is None:
            return name
        node = self.world.nodes.get(name)
        return name if node is not None and node.position == position else None

    def is_member(self, node: SimNode) -> bool:
        return node.position in nodes(self.latest_ring or self.initial_ring)

    def config(self, node: SimNode) -> ReplicationConfig:
        assert isinstance(node, JoiningNode)
        return ReplicationConfig(
            node=node.position,
            nodes=INITIAL_NODES,
            incarnation=node.incarnation,
            membership=node.ring or self.initial_ring,
            place=self.place,
            fresh=node.fresh,
            seed=node.host.rng.getrandbits(63),
            wall_ms=node.host.wall_ms(),
            window_bytes=self.window_bytes,
            confirms_pause=True,
        )

    def place(self, ring: Membership) -> dict[int, tuple[int, ...]]:
        """Place only the simulated partitions and the ring's own partition."""
        replicas = placement(ring)
        return {partition: replicas[partition] for partition in self.all_partitions}

    def quorum_groups(self, core: Replicator, partition: int) -> tuple[tuple[int, ...], ...]:
        leadership = core.replicas[partition].leadership
        return () if leadership is None else leadership.quorum.groups

    def durable_states(self, partition: int) -> dict[int, list[Any]]:
        return {
            position: [self.synced_states[name][partition]]
            for position, name in self.assigned_positions.items()
        }

    def on_ring_adopted(self, node: SimNode, ring: Membership) -> None:
        assert self.rings.setdefault(ring.version, ring) == ring, "two rings of one version"
        node.host.disk.put("ring", ring)
        node.host.disk.flush()
        if self.latest_ring is None or ring.version > self.latest_ring.version:
            previous, self.latest_ring = self.latest_ring or self.initial_ring, ring
            if is_changing(ring):
                kind = "join" if ring.joining is not None else "leave"
                if is_changing(previous):
                    kind = f"{kind}_reversed"
                node.host.cover(f"{kind}_started")
            else:
                node.host.cover(
                    "join_finished" if previous.joining is not None else "leave_finished"
                )

    def on_core_event(self, name: str, event_name: str) -> None:
        """React to a core event. Sometimes kill a leader that is about to move a partition."""
        rng = self.world.rng
        if event_name == "moving" and not self.stopped and rng.random() < 0.1:
            self.world.coverage.hit("owner_killed_in_a_move")
            self.world.clock.call_later(rng.uniform(0, 30), self.kill, name)

    def kill(self, name: str) -> None:
        self.world.crash(name)
        self.world.clock.call_later(self.world.rng.uniform(50, 800), self.world.start, name)

    # The operator and joining nodes

    async def operator(self) -> None:
        """Request random joins and leaves until the clients stop."""
        world, rng = self.world, self.world.rng
        while not self.stopped:
            await world.sleep_ms(rng.uniform(50, 500))
            ring = self.latest_ring or self.initial_ring
            members = [member.addr for _, member in ring.members]
            non_members = [
                name
                for name in world.names
                if name not in {member.addr for member in nodes(ring).values()}
            ]
            request: ChangeRing
            if is_changing(ring) and rng.random() < 0.8:
                continue
            if non_members and (len(members) <= INITIAL_NODES or rng.random() < 0.5):
                request = ChangeRing(True, rng.choice(non_members))
                if not await self.prepare_to_join(request.addr):
                    continue
            else:
                request = ChangeRing(False, rng.choice(members))
            await self.request(
                lambda node, reply, request=request: node.change(request, reply),
                world.clock.now_ms + 500,
            )

    async def prepare_to_join(self, name: str) -> bool:
        """Wipe a departed machine so that it can rejoin. Return False if it must wait."""
        world = self.world
        position = self.position_of(name)
        ring = self.latest_ring or self.initial_ring
        if position == NO_POSITION or not has_departed(ring, position):
            return True
        if is_changing(ring):
            return False
        world.coverage.hit("machine_reused")
        world.crash(name)
        await world.sleep_ms(400)
        world.wipe(name)
        self.joiners.add(name)
        world.start(name)
        return True

    async def poll_admission(self, node: JoiningNode) -> None:
        """Ask all nodes whether the joining node has been admitted.

        Only the leader of the ring's partition is trusted. A departed node may know an old ring in
        which the same machine had another position.
        """
        name = node.host.name
        reply = self.world.promise(timeout_ms=100)

        def check_ring(other: SimNode) -> None:
            core = other.core
            if core is None or not core.may_serve(RING_PARTITION, other.host.now_ms()):
                return
            ring = core.ring
            for position, member in ring.members:
                if member.addr == name:
                    reply.resolve((position, ring))

        for other in self.world.names:
            self.world.submit(other, check_ring)
        result = await reply
        if isinstance(result, tuple):
            self.world.submit(
                name,
                lambda running_node: (
                    running_node.on_admitted(*result) if running_node is node else None
                ),
            )
        elif node.host.alive:
            node.host.set_timer("admission", 50)

    # Final checks

    def finish(self) -> None:
        """Check that the ring is stable, members agree, and only replicas hold messages."""
        ring = self.latest_ring or self.initial_ring
        assert not is_changing(ring), f"the change is stuck: {ring}"
        members = dict(ring.members)
        cores = {}
        for position, member in members.items():
            core = self.world.nodes[member.addr].core
            assert core is not None
            assert core.ring == ring, f"{member.addr} missed version {ring.version}"
            cores[position] = core
        leftovers: list[str] = []
        for partition, replicas in self.place(ring).items():
            leaders = [
                p
                for p, core in cores.items()
                if core.may_serve(partition, self.world.nodes[members[p].addr].host.now_ms())
            ]
            assert len(leaders) == 1, f"partition {partition}: leaders {leaders} after healing"
            state = cores[leaders[0]].state(partition)
            assert set(state.replicas or replicas) == set(replicas), "the partition is misplaced"
            assert leaders[0] in replicas
            for position, core in cores.items():
                replica_state = core.state(partition)
                if position in replicas:
                    assert replica_state.held == state.held, (
                        f"partition {partition}: {position} differs"
                    )
                    assert replica_state.sealed == state.sealed
                else:
                    assert not replica_state.held, f"{position} still holds partition {partition}"
            self.commits.check_new_leader(partition, state)
            if partition != RING_PARTITION:
                leftovers.extend(self.stored_message_ids(partition, state))
        self.check_history(leftovers)


MOVES = Scenario(
    "moves",
    nodes=("n1", "n2", "n3", "n4", "n5"),
    harness=RingChangeHarness,
    duration_ms=5_000,
    settle_ms=9_000,
    faults=Faults(
        crash=4,
        pause=2,
        partition=1,
        isolate=2,
        one_way=1,
        power_cut=1,
        sync_failure=1,
        stop=1,
        drift_ppm=2_000,
        max_down=1,
        every_ms=(300, 2_000),
        down_ms=(20, 800),
        pause_ms=(20, 1_200),
        cut_ms=(20, 800),
    ),
    links=(PERFECT, LinkSettings(), ROUGH),
    wire=through_codec,
)


class ThreeReplicaHarness(RingChangeHarness):
    """A harness that always uses three replicas, so that a lost disk loses no data."""

    def copies(self, seed: int) -> int:
        return 3


MOVES_WIPES = Scenario(
    "moves_wipes",
    nodes=("n1", "n2", "n3", "n4", "n5"),
    harness=ThreeReplicaHarness,
    duration_ms=5_000,
    settle_ms=9_000,
    faults=Faults(crash=2, pause=1, wipe=3, max_wipes=1, max_down=1, every_ms=(200, 1_500)),
    links=(PERFECT, LinkSettings()),
    wire=through_codec,
)

CALM_MOVES = Scenario(
    "calm_moves",
    nodes=("n1", "n2", "n3", "n4", "n5"),
    harness=RingChangeHarness,
    duration_ms=5_000,
    settle_ms=5_000,
    wire=through_codec,
)
