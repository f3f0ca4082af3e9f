"""A simulation of Raft alone, replicating registers with read, write and compare-and-swap.

A register is the simplest state machine that exposes lost, duplicated or reordered entries and
stale reads. `node_simulation` runs the lock state machine, in real nodes.
"""

from functools import partial
from typing import Any

import msgspec

from lock_manager.core.raft import Configuration, LogEntry, Member, Message, Role
from lock_support.raft_invariants import RaftChecker, check_logs_match
from lock_support.raft_node import (
    LOST,
    NOT_LEADER,
    UNKNOWN,
    RaftNode,
    node_number,
    small_limits_config,
)
from testkit.checkers import linearizable
from testkit.sim import (
    PERFECT,
    ROUGH,
    TIMED_OUT,
    DiskSettings,
    Faults,
    Harness,
    Host,
    LinkSettings,
    Scenario,
    World,
)

KEYS = ("a", "b")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Message).decode


def round_trip(message: Message) -> Message:
    """Encode and decode a message, as the real transport does."""
    return _decode(_encode(message))


class RegisterMachine:
    """A map from keys to integers.

    Commands are `("write", key, value)` and `("cas", key, (expected, value))`.
    """

    def __init__(self) -> None:
        self.values: dict[str, int] = {}

    def apply(self, entry: LogEntry) -> Any:
        kind, key, argument = msgspec.msgpack.decode(entry.payload)
        if kind == "cas":
            expected, value = argument
            if self.values.get(key) != expected:
                return False
            self.values[key] = value
            return True
        self.values[key] = argument
        return None

    def snapshot(self) -> bytes:
        return _encode(self.values)

    def restore(self, data: bytes) -> None:
        self.values = msgspec.msgpack.decode(data)


class RegisterHarness(Harness[RaftNode]):
    """A cluster with register clients, in which any node, disk or link may fail."""

    voters = (1, 2, 3)
    operator_every_ms = 0.0  # Mean interval between operator actions, or 0 for no operator.

    def __init__(self, world: World[RaftNode]) -> None:
        super().__init__(world)
        # The final checks skip the members in this set, because their peers reject them.
        self.rejected_members: set[int] = set()
        self.checker = RaftChecker()
        self.members = Configuration(tuple(Member(node_id=node) for node in self.voters))

    def build(self, host: Host) -> RaftNode:
        bootstrap = self.members if node_number(host.name) in self.voters else Configuration()
        return RaftNode(
            host,
            small_limits_config(host, bootstrap),
            self.checker,
            RegisterMachine(),
            snapshot_every=host.rng.choice([0, 7, 25]),
            keep_entries=host.rng.choice([0, 5]),
        )

    def begin(self) -> None:
        for client in range(3):
            self.world.spawn(self.run_client(f"c{client}"))
        if self.operator_every_ms:
            self.world.spawn(self.run_operator())

    # Clients

    async def run_client(self, client_id: str) -> None:
        world = self.world
        rng, history = world.rng, world.history
        target = rng.choice(world.names)
        for step in range(60):
            key = rng.choice(KEYS)
            value = step * 10 + int(client_id[1:]) + 1
            kind = rng.choice(["write", "write", "cas", "read", "read"])
            argument: Any = value
            if kind == "cas":
                argument = (rng.choice([None, value - 10, rng.randrange(1, 300)]), value)
            operation = history.invoke(client_id, kind, key, None if kind == "read" else argument)
            reply = world.promise(timeout_ms=700)
            if kind == "read":
                world.submit(
                    target,
                    lambda node, key=key, reply=reply: node.read(
                        lambda: node.machine.values.get(key), reply.resolve
                    ),
                )
            else:
                payload = _encode((kind, key, argument))
                world.submit(
                    target,
                    lambda node, payload=payload, reply=reply: node.propose(payload, reply.resolve),
                )
            result = await reply
            if result is NOT_LEADER or result is LOST:
                history.fail(operation)
                world.coverage.hit(f"results: {result}")
            elif result is TIMED_OUT or result is UNKNOWN:
                history.unknown(operation)
                world.coverage.hit("unknown outcomes")
            else:
                history.ok(operation, result)
                world.coverage.hit("operations")
            if result in (NOT_LEADER, LOST, UNKNOWN) or result is TIMED_OUT:
                target = self.probable_leader() or rng.choice(world.names)
                await world.sleep_ms(rng.uniform(1, 30))
            elif rng.random() < 0.1:
                target = rng.choice(world.names)
            await world.sleep_ms(rng.uniform(0, 25))

    def probable_leader(self) -> str | None:
        """Return a random node that considers itself the leader, or `None`."""
        leaders = [
            name
            for name in sorted(self.world.nodes)
            if self.world.nodes[name].core.role is Role.LEADER
        ]
        return self.world.rng.choice(leaders) if leaders else None

    async def run_operator(self) -> None:
        """Transfer leadership, add nodes and remove nodes at random times."""
        world = self.world
        rng = world.rng
        for _ in range(30):
            await world.sleep_ms(rng.uniform(0.3, 1.7) * self.operator_every_ms)
            leader = self.probable_leader()
            if leader is None:
                continue
            other = node_number(rng.choice(world.names))
            action = rng.choice(["transfer", "add", "add", "remove"])
            world.submit(leader, partial(self.operate, action=action, other=other))

    def operate(self, node: RaftNode, action: str, other: int) -> None:
        """Have `node` transfer leadership to, add or remove the node with ID `other`."""
        core = node.core
        match action:
            case "transfer":
                result = core.transfer(other, node.host.now_ms())
            case "add":
                result = core.add(Member(node_id=other, voter=self.world.rng.random() < 0.8))
            case _:
                if len(core.configuration.voters) <= 2:
                    return
                result = core.remove(other)
        self.world.coverage.hit(f"{action}: {getattr(result, 'reason', 'accepted')}")
        node.flush()

    # Final checks

    def finish(self) -> None:
        nodes = self.world.nodes
        check_logs_match({node_number(name): node.core for name, node in nodes.items()})
        leaders = [node for node in nodes.values() if node.core.role is Role.LEADER]
        assert leaders, "there is no leader although all faults have healed"
        leader = max(leaders, key=lambda node: node.core.term)
        for member in leader.core.configuration.members:
            if member.node_id in self.rejected_members:
                continue
            node = nodes[f"n{member.node_id}"]
            assert node.core.leader_id == leader.core.leader_id, (
                f"n{member.node_id} follows a different leader"
            )
            assert node.core.commit_index == leader.core.commit_index, (
                f"n{member.node_id} lags behind: {node.core.commit_index}"
            )
            assert node.machine.snapshot() == leader.machine.snapshot(), "machines differ"
        linearizable.check(self.world.history, linearizable.Register()).require()


class MembershipHarness(RegisterHarness):
    """Five nodes, three of them initial members, with frequent membership changes."""

    operator_every_ms = 150.0


class FiveNodeHarness(RegisterHarness):
    """A cluster of five voters."""

    voters = (1, 2, 3, 4, 5)


def scenario(name: str, harness: type[Harness[Any]], faults: Faults, **options: Any) -> Scenario:
    """Build a scenario with all link types and atomic disks. It has three nodes by default."""
    return Scenario(
        name,
        harness=harness,
        faults=faults,
        links=(PERFECT, LinkSettings(), ROUGH),
        disk=DiskSettings(atomic=True),
        **{"nodes": ("n1", "n2", "n3"), **options},
    )


ALL_FAULTS = Faults(
    crash=4,
    stop=1,
    pause=2,
    partition=2,
    isolate=2,
    one_way=2,
    vanish=2,
    blackhole=2,
    partial=2,
    loss=1,
    power_cut=1,
    sync_failure=1,
    drift_ppm=2_000,
    every_ms=(30, 600),
    down_ms=(20, 900),
    pause_ms=(20, 900),
    cut_ms=(20, 1_200),
)
FIVE_NODES = ("n1", "n2", "n3", "n4", "n5")

RAFT = scenario(
    "raft", RegisterHarness, ALL_FAULTS, duration_ms=2_500, settle_ms=3_000, wire=round_trip
)

MEMBERSHIP = scenario(
    "membership",
    MembershipHarness,
    Faults(
        crash=3,
        partition=2,
        isolate=1,
        one_way=1,
        power_cut=1,
        every_ms=(50, 900),
        down_ms=(20, 700),
        cut_ms=(20, 900),
        max_down=1,
    ),
    nodes=FIVE_NODES,
    duration_ms=3_000,
    settle_ms=3_500,
)

FIVE = scenario(
    "five",
    FiveNodeHarness,
    ALL_FAULTS,
    nodes=FIVE_NODES,
    duration_ms=2_500,
    settle_ms=3_000,
)
