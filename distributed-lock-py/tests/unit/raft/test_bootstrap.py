"""Tests that bootstrapping needs every initial member and never replaces an existing cluster."""

from itertools import permutations

import pytest

from lock_manager.core.raft import Configuration, Member, Message, RaftConfig, RaftCore, Role
from lock_support.raft_invariants import DiskImage

INITIAL_MEMBERS = Configuration(tuple(Member(node_id=node) for node in (1, 2, 3)))


class BootstrapCluster:
    """Three cores on a virtual clock.

    A store ID identifies a node's disk. As with the real transport, a node that has a configuration
    rejects any peer whose store ID differs from the one in that configuration.
    """

    def __init__(self) -> None:
        self.now_ms = 0
        self.disks: dict[int, DiskImage] = {}
        self.store_generations = {1: 0, 2: 0, 3: 0}
        self.cores: dict[int, RaftCore] = {}
        self.drops_messages_to = 0  # A node that can send but not receive, or 0 for none.

    def store_id(self, node: int) -> str:
        return f"store {node}.{self.store_generations[node]}"

    def start(self, node: int, name: str = "") -> None:
        disk = self.disks.setdefault(node, DiskImage())
        me = Member(node_id=node, name=name or f"node{node}", store_id=self.store_id(node))
        config = RaftConfig(node_id=node, bootstrap=INITIAL_MEMBERS, me=me)
        self.cores[node] = RaftCore(config, disk.restored, lambda limit: limit // 2, self.now_ms)

    def kill(self, node: int) -> None:
        del self.cores[node]

    def wipe(self, node: int) -> None:
        self.cores.pop(node, None)
        self.disks.pop(node, None)
        self.store_generations[node] += 1

    def can_connect(self, first: int, second: int) -> bool:
        for node, peer in ((first, second), (second, first)):
            members = self.cores[node].configuration
            member = members.get(peer)
            if members.members and (
                member is None or member.store_id not in ("", self.store_id(peer))
            ):
                return False
        return True

    def run(self, ms: int = 2_000) -> None:
        end_ms = self.now_ms + ms
        while self.now_ms < end_ms:
            self.now_ms += 10
            for core in self.cores.values():
                if self.now_ms >= core.next_deadline_ms:
                    core.tick(self.now_ms)
            self.settle()

    def settle(self) -> None:
        """Complete all writes and deliver all messages until every core is idle."""
        is_busy = True
        while is_busy:
            sent: list[Message] = []
            is_busy = False
            for node, core in self.cores.items():
                while core.has_effects:
                    is_busy = True
                    effects = core.drain()
                    sent += effects.messages
                    if effects.persist is not None:
                        self.disks[node].apply(effects.persist)
                        core.persisted(effects.persist.seq, self.now_ms)
            for message in sent:
                if message.to not in self.cores or message.to == self.drops_messages_to:
                    continue
                if self.can_connect(message.sender, message.to):
                    self.cores[message.to].step(message, self.now_ms)

    @property
    def leader(self) -> int | None:
        return next((node for node, core in self.cores.items() if core.role is Role.LEADER), None)


@pytest.mark.parametrize("order", list(permutations((1, 2, 3))))
def test_bootstrap_needs_all_nodes_in_any_order(order: tuple[int, ...]) -> None:
    cluster = BootstrapCluster()
    for node in order[:2]:
        cluster.start(node)
        cluster.run()
        assert cluster.leader is None
    cluster.start(order[2])
    cluster.run(1_000)
    assert cluster.leader is not None
    members = cluster.cores[1].configuration.members
    assert [member.store_id for member in members] == [cluster.store_id(node) for node in (1, 2, 3)]
    assert all(core.configuration.members == members for core in cluster.cores.values())


@pytest.mark.parametrize("duplicate_name", ["node1", "node2"])
def test_duplicate_name_blocks_bootstrap_until_corrected(duplicate_name: str) -> None:
    cluster = BootstrapCluster()
    cluster.start(1)
    cluster.start(2)
    cluster.start(3, name=duplicate_name)
    cluster.run()
    assert not cluster.cores[1].configuration.members
    cluster.wipe(3)
    cluster.start(3)
    cluster.run()
    assert cluster.leader is not None


@pytest.mark.parametrize("wiped", list(permutations((1, 2, 3), 2)))
@pytest.mark.parametrize("simultaneously", [True, False])
def test_wiped_majority_does_not_bootstrap_while_one_node_remembers(
    wiped: tuple[int, int], simultaneously: bool
) -> None:
    cluster = BootstrapCluster()
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.run()
    survivor = ({1, 2, 3} - set(wiped)).pop()
    cluster.kill(survivor)  # The survivor's temporary absence must not matter.
    for node in wiped:
        cluster.wipe(node)
        if not simultaneously:
            cluster.start(node)
            cluster.run(700)
    for node in wiped:
        if node not in cluster.cores:
            cluster.start(node)
    cluster.run()
    assert cluster.leader is None
    cluster.start(survivor)
    cluster.run()
    assert cluster.leader is None
    assert cluster.cores[survivor].configuration.members


def test_first_entry_alone_prevents_second_bootstrap() -> None:
    """Node 3 is down from the first election on, so it never learns of any later entry."""
    cluster = BootstrapCluster()
    for node in (1, 2, 3):
        cluster.start(node)
    while cluster.cores[1].is_bootstrapping:
        cluster.now_ms += 1
        for core in cluster.cores.values():
            core.tick(cluster.now_ms)
        for node in (1, 2, 3):  # Deliver one round of messages per millisecond.
            core = cluster.cores[node]
            effects = core.drain()
            if effects.persist is not None:
                cluster.disks[node].apply(effects.persist)
                core.persisted(effects.persist.seq, cluster.now_ms)
            for message in effects.messages:
                cluster.cores[message.to].step(message, cluster.now_ms)
    cluster.kill(3)
    cluster.run()
    assert cluster.leader == 1
    assert cluster.disks[3].last_index == 1
    cluster.wipe(1)
    cluster.wipe(2)
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.run()
    assert cluster.leader is None


@pytest.mark.parametrize("isolated", [2, 3])
def test_no_leader_until_first_entry_is_durable_everywhere(isolated: int) -> None:
    cluster = BootstrapCluster()
    cluster.drops_messages_to = isolated
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.run()
    (reachable,) = {2, 3} - {isolated}
    assert [cluster.disks[node].last_index for node in (1, isolated, reachable)] == [1, 0, 1]
    assert cluster.leader is None
    cluster.drops_messages_to = 0
    cluster.run()
    assert cluster.leader is not None


def test_new_cluster_bootstraps_when_all_disks_are_lost() -> None:
    cluster = BootstrapCluster()
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.run()
    for node in (1, 2, 3):
        cluster.wipe(node)
        cluster.start(node)
    cluster.run()
    assert cluster.leader is not None
