"""A simulation of nodes that change their addresses, one at a time or all at once.

A message arrives only if the receiver's current address is among the addresses that the sender's
`MemberDirectory` would try. The directory takes them from the sender's flags, the Raft
configuration and the receiver's handshake. A node's flags date from its last start, and may still
list the original addresses of the other nodes.
"""

from typing import Any

import msgspec

from lock_manager.config import Config, parse
from lock_manager.core.raft import Message, RestoredState
from lock_manager.node.member_addresses import MemberDirectory
from lock_support.raft_node import RaftNode, small_limits_config
from lock_support.register_harness import RegisterHarness, RegisterMachine, scenario
from lock_support.wipe_harness import Envelope, IdentifiedNode
from testkit.sim import Faults, Host, World

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Envelope).decode


class MovingNode(IdentifiedNode):
    """A node whose messages are dropped unless it knows the receiver's current address."""

    def __init__(self, host: Host, harness: MovingHarness, *args: Any, **kwargs: Any) -> None:
        super().__init__(host, harness.store_generations, *args, **kwargs)
        self._harness = harness
        self.directory: MemberDirectory

    def _prepare(self, restored: RestoredState) -> None:
        super()._prepare(restored)
        harness, node_id = self._harness, self._node_id
        address, previous_address = harness.addresses[node_id], harness.last_addresses.get(node_id)
        if previous_address not in (None, address) and restored != RestoredState():
            harness.moved.add(node_id)
        harness.last_addresses[node_id] = address
        if node_id in harness.moved:
            self.hello = msgspec.structs.replace(self.hello, raft_addr=address)
            self._load_registry()
        self.directory = MemberDirectory(harness.flags[node_id], self.registry)

    def _send(self, message: Message) -> None:
        candidates = self.directory.raft_addresses(self.core.configuration).get(message.to, ())
        if self._harness.addresses[message.to] in candidates:
            super()._send(message)
        else:
            self.host.cover("messages sent to an old address")


class MovingHarness(RegisterHarness):
    """A register cluster with an operator who moves nodes while other faults occur."""

    operator_every_ms = 60.0

    def __init__(self, world: World[Any]) -> None:
        super().__init__(world)
        self.store_generations = dict.fromkeys(self.voters, 0)
        self.addresses = {node: f"10.0.{node}.0:7000" for node in self.voters}
        self.original_addresses = dict(self.addresses)
        self.last_addresses: dict[int, str] = {}  # The address of each node at its last start.
        self.moved: set[int] = set()
        self.flags = {node: self.flags_for(node, self.addresses) for node in self.voters}

    def flags_for(self, node_id: int, known_addresses: dict[int, str]) -> Config:
        """Return the config of a node whose flags list `known_addresses` for its peers."""
        peers = ",".join(
            {**known_addresses, node_id: self.addresses[node_id]}[node] for node in self.voters
        )
        flags = {
            "id": f"node{node_id}",
            "raft_addr": self.addresses[node_id],
            "http_addr": self.addresses[node_id].replace(":7", ":8"),
            "peers": peers,
            "peer_http_addrs": peers.replace(":7", ":8"),
        }
        return parse([*(f"--{flag}={value}" for flag, value in flags.items()), "--insecure"], {})

    def build(self, host: Host) -> RaftNode:
        return MovingNode(
            host,
            self,
            small_limits_config(host, self.members),
            self.checker,
            RegisterMachine(),
            snapshot_every=host.rng.choice([0, 7, 25]),
        )

    async def run_operator(self) -> None:
        world = self.world
        for generation in range(1, 5):
            if not await self.wait_until_ready_to_move():
                return
            if world.rng.random() < 0.3:
                self.move(generation, list(self.voters), self.addresses)
                world.coverage.hit("simultaneous moves")
                continue
            for node in world.rng.sample(self.voters, len(self.voters)):
                if not await self.wait_until_ready_to_move():
                    return
                self.move(
                    generation, [node], world.rng.choice([self.addresses, self.original_addresses])
                )
                world.coverage.hit("single moves")

    async def wait_until_ready_to_move(self) -> bool:
        """Wait until all nodes have stored the addresses from the last move.

        Return whether there is time left in the scenario for another move.
        """
        while not self.all_know_addresses():
            await self.world.sleep_ms(30)
        return self.world.clock.now_ms < MOVING.duration_ms

    def all_know_addresses(self) -> bool:
        """Return whether every node is running and has durably stored the new addresses."""
        nodes = list(self.world.nodes.values())
        return len(nodes) == len(self.voters) and all(map(self.knows_addresses, nodes))

    def knows_addresses(self, node: RaftNode) -> bool:
        core = node.core
        stored_addresses = {
            member.node_id: member.raft_addr for member in core.configuration.members
        }
        return (
            bool(stored_addresses)
            and all(
                stored_addresses[moved_id] == self.addresses[moved_id] for moved_id in self.moved
            )
            and core.state.log.durable_index >= core.state.members.index
        )

    def move(self, generation: int, nodes: list[int], known_addresses: dict[int, str]) -> None:
        """Restart nodes at new addresses, with `known_addresses` in their flags."""
        for node in nodes:
            self.world.crash(f"n{node}")
            self.addresses[node] = f"10.0.{node}.{generation}:7000"
        for node in nodes:
            self.flags[node] = self.flags_for(node, known_addresses)
            self.world.start(f"n{node}")


MOVING = scenario(
    "moving",
    MovingHarness,
    Faults(crash=2, partition=2, every_ms=(100, 900), down_ms=(20, 400), cut_ms=(20, 500)),
    duration_ms=4_000,
    settle_ms=4_000,
    wire=lambda envelope: _decode(_encode(envelope)),
)
