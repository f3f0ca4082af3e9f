"""A simulation of lost disks (guarantee 10 in docs/guarantees.md).

A store ID identifies a node's disk, and changes when the disk is wiped. Every message carries its
sender's store ID, and the receiver validates it with a `PeerRegistry`, as the real transport does
during the handshake. While other faults occur, a node's disk is wiped. Either the leader replaces
the node's store, or the operator removes the node from the cluster and adds it again.
"""

from typing import Any

import msgspec

from lock_manager.core.peer_registry import PROTOCOL_VERSION, Hello, PeerIdentity, PeerRegistry
from lock_manager.core.raft import (
    ConfigurationChanged,
    Member,
    Message,
    Notification,
    Rejected,
    RestoredState,
    Role,
)
from lock_support.raft_node import RaftNode, node_number, small_limits_config
from lock_support.register_harness import RegisterHarness, RegisterMachine, scenario
from testkit.sim import Faults, Host, World


class Envelope(msgspec.Struct, frozen=True):
    """A message with the store ID, and any new address, from its sender's handshake."""

    store_id: str
    message: Message
    raft_addr: str = ""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Envelope).decode


class IdentifiedNode(RaftNode):
    """A node that identifies its peers by name and store ID."""

    def __init__(
        self, host: Host, store_generations: dict[int, int], *args: Any, **settings: Any
    ) -> None:
        super().__init__(host, *args, **settings)
        self._store_generations = store_generations
        self.hello: Hello
        self.registry: PeerRegistry

    def _prepare(self, restored: RestoredState) -> None:
        previous_disk = self.checker.disks.get(self._node_id)
        is_empty = restored == RestoredState() and self.host.disk.get("store") is None
        if previous_disk is not None and is_empty and previous_disk.restored != RestoredState():
            self._store_generations[self._node_id] += 1
            self.checker.on_wipe(self._node_id)
            self.host.cover("wiped disks")
        self.hello = make_hello(self._node_id, self._store_generations[self._node_id])
        member = Member(
            node_id=self._node_id, name=self.hello.node_id, store_id=self.hello.store_id
        )
        self.config = msgspec.structs.replace(self.config, me=member)
        self.host.disk.put("store", self.hello.store_id)
        self._load_registry()

    def _load_registry(self) -> None:
        bindings = {peer.position: peer for _, peer in self.host.disk.items("peer:")}
        self.registry = PeerRegistry(self.hello, bindings, self._bind)

    def _bind(self, peer: PeerIdentity) -> None:
        self.host.disk.put(f"peer:{peer.position}", peer)

    def start(self, disk: Any) -> None:
        super().start(disk)
        self.registry.update_configuration(self.core.configuration)

    def on_message(self, source: str, message: Envelope) -> None:  # type: ignore[override]
        position = node_number(source)
        hello = msgspec.structs.replace(
            make_hello(position, 0), store_id=message.store_id, raft_addr=message.raft_addr
        )
        if self.registry.validate(hello) is not None:
            self.host.cover("rejected peers")
            return
        super().on_message(source, message.message)

    def _send(self, message: Message) -> None:
        self.host.send(
            f"n{message.to}", Envelope(self.hello.store_id, message, self.hello.raft_addr)
        )

    def on_timer(self, name: str) -> None:
        if (
            self.core.role is Role.LEADER
            and (member := self.registry.unrecorded_member()) is not None
        ):
            self.core.update(member)
        super().on_timer(name)

    def _on_notification(self, notification: Notification) -> None:
        super()._on_notification(notification)
        if isinstance(notification, ConfigurationChanged):
            self.registry.update_configuration(notification.configuration)

    @property
    def knows_all_stores(self) -> bool:
        """Whether the committed configuration contains the store ID of every member."""
        core = self.core
        return core.commit_index >= core.state.members.index and all(
            member.store_id for member in core.configuration.members
        )


def make_hello(position: int, generation: int) -> Hello:
    """Return the handshake of the node with Raft ID `position` after `generation` lost disks."""
    return Hello(
        protocol=PROTOCOL_VERSION,
        position=position,
        node_id=f"node{position}",
        store_id=f"store {position}, generation {generation}",
    )


class WipeHarness(RegisterHarness):
    """A cluster that loses one disk at a time, after all nodes have recorded each other."""

    operator_every_ms = 60.0

    def __init__(self, world: World[Any]) -> None:
        super().__init__(world)
        self.store_generations = dict.fromkeys(self.voters, 0)
        self.wiped_node_id: int | None = None  # The wiped node, until it is a voter again.
        self.removed = False  # Whether the leader has accepted the wiped node's removal.
        self.wipe_count = 0
        self.is_automatic = False  # Whether the leader repairs the wiped node by itself.

    def build(self, host: Host) -> RaftNode:
        return IdentifiedNode(
            host,
            self.store_generations,
            small_limits_config(host, self.members),
            self.checker,
            RegisterMachine(),
            snapshot_every=host.rng.choice([0, 7, 25]),
        )

    async def run_operator(self) -> None:
        world = self.world
        for _ in range(400):
            await world.sleep_ms(world.rng.uniform(0.3, 1.7) * self.operator_every_ms)
            nodes = world.nodes
            if self.wiped_node_id is None:
                all_known = len(nodes) == len(world.names) and all(
                    node.knows_all_stores for node in nodes.values()
                )
                if all_known and self.wipe_count < 2 and world.rng.random() < 0.3:
                    await self.wipe_random_disk()
                continue
            leader = self.probable_leader()
            if leader is not None:
                world.submit(leader, self.replace_wiped_node)

    async def wipe_random_disk(self) -> None:
        world = self.world
        name = world.rng.choice(world.names)
        self.wipe_count += 1
        self.wiped_node_id, self.removed = node_number(name), False
        self.is_automatic = world.rng.random() < 0.5
        world.wipe(name)
        await world.sleep_ms(world.rng.uniform(0, 500))
        world.start(name)
        await world.sleep_ms(world.rng.uniform(0, 600))

    def replace_wiped_node(self, node: IdentifiedNode) -> None:
        """Take the next step toward making the wiped node a voter with its new store."""
        core, node_id = node.core, self.wiped_node_id
        if node_id is None or core.role is not Role.LEADER:
            return
        member = core.configuration.get(node_id)
        new_store_id = make_hello(node_id, self.store_generations[node_id]).store_id
        if member is None:
            result = core.add(Member(node_id=node_id))
        elif self.is_automatic and member.store_id != new_store_id:
            result = core.replace_store(node_id, new_store_id)
            self.world.coverage.hit("automatic steps", not isinstance(result, Rejected))
        elif member.store_id != new_store_id and not (self.removed and not member.store_id):
            # This is still the old member. A member that was added again has no store ID until the
            # leader records the new one.
            result = core.remove(node_id)
            self.removed = self.removed or not isinstance(result, Rejected)
        elif member.voter and core.commit_index >= core.state.members.index:
            self.wiped_node_id = None
            self.world.coverage.hit("disks replaced")
            return
        else:
            return
        self.world.coverage.hit(f"replacing: {getattr(result, 'reason', 'accepted')}")
        node.flush()

    def finish(self) -> None:
        # A wiped node that has not been added again is rejected by its peers, so do not check it.
        self.rejected_members = {self.wiped_node_id} if self.wiped_node_id is not None else set()
        super().finish()


class MajorityWipeHarness(WipeHarness):
    """A cluster that loses two of its three disks, together or one after the other.

    The wiped nodes must not form a new cluster if the third node still stores the old
    configuration.
    """

    def __init__(self, world: World[Any]) -> None:
        super().__init__(world)
        self.survivor = ""
        # The number of elections that had been won shortly after the second disk was lost.
        self.election_count = 0

    async def run_operator(self) -> None:
        world = self.world
        first, second, self.survivor = world.rng.sample(world.names, 3)
        await world.sleep_ms(world.rng.choice([2, 20, 2_000]) * world.rng.random())
        self.wipe(first)
        if world.rng.random() < 0.5:
            world.start(first)
            await world.sleep_ms(world.rng.choice([0, 1_000]) * world.rng.random())
        self.wipe(second)
        for name in world.rng.sample([first, second], 2):
            await world.sleep_ms(world.rng.uniform(0, 300))
            world.start(name)
        await world.sleep_ms(300)  # Votes may still be in flight.
        self.election_count = len(self.checker.leaders)

    def wipe(self, name: str) -> None:
        """Wipe a node's disk. It gets a new store ID even if it had not stored anything yet."""
        self.world.wipe(name)
        self.store_generations[node_number(name)] += 1
        if not self.checker.leaders:
            # An incomplete bootstrap may legitimately be followed by a different one.
            self.checker.entries.clear()

    def finish(self) -> None:
        members = self.world.nodes[self.survivor].core.configuration.members
        lost_count = sum(
            member.store_id
            != make_hello(member.node_id, self.store_generations[member.node_id]).store_id
            for member in members
        )
        has_leader = any(node.core.role is Role.LEADER for node in self.world.nodes.values())
        self.world.coverage.hit(f"lost disks known to the survivor: {lost_count}")
        if lost_count == 2:
            assert not has_leader, "the wiped nodes formed a new cluster"
            assert len(self.checker.leaders) == self.election_count
        elif lost_count == 0:  # The disks were lost before the cluster was bootstrapped.
            assert has_leader, "no node remembers a cluster, but no new one was bootstrapped"


WIPE = scenario(
    "wipe",
    WipeHarness,
    Faults(
        crash=3,
        partition=2,
        one_way=1,
        every_ms=(100, 900),
        down_ms=(20, 500),
        cut_ms=(20, 600),
        max_down=1,
    ),
    duration_ms=3_500,
    settle_ms=5_000,
    wire=lambda envelope: _decode(_encode(envelope)),
)

EMPTIED = scenario(
    "emptied",
    MajorityWipeHarness,
    Faults(crash=3, partition=2, every_ms=(50, 700), down_ms=(20, 500), cut_ms=(20, 600)),
    duration_ms=3_500,
    settle_ms=2_000,
    wire=lambda envelope: _decode(_encode(envelope)),
)
