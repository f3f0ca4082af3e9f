"""Tests that bootstrapping needs every initial member and never replaces an existing cluster."""

from __future__ import annotations

from itertools import permutations

import pytest

from lock_manager.core.invariants import DiskImage
from lock_manager.core.raft import Configuration, Member, Message, RaftConfig, RaftCore, Role

NAMED = Configuration(tuple(Member(node_id=node) for node in (1, 2, 3)))


class Founders:
    """Three cores on a virtual clock.

    As with the real transport, a node that has a configuration accepts only the stores listed in
    it.
    """

    def __init__(self) -> None:
        self.now_ms = 0
        self.disks: dict[int, DiskImage] = {}
        self.store_generations = {1: 0, 2: 0, 3: 0}
        self.cores: dict[int, RaftCore] = {}
        self.deaf = 0  # A node that can send but not receive, or 0.

    def store(self, node: int) -> str:
        return f"store {node}.{self.store_generations[node]}"

    def start(self, node: int, name: str = "") -> None:
        disk = self.disks.setdefault(node, DiskImage())
        me = Member(node_id=node, name=name or f"node{node}", store_id=self.store(node))
        config = RaftConfig(node_id=node, bootstrap=NAMED, me=me)
        self.cores[node] = RaftCore(config, disk.restored, lambda below: below // 2, self.now_ms)

    def kill(self, node: int) -> None:
        del self.cores[node]

    def wipe(self, node: int) -> None:
        self.cores.pop(node, None)
        self.disks.pop(node, None)
        self.store_generations[node] += 1

    def linked(self, one: int, other: int) -> bool:
        for a, b in ((one, other), (other, one)):
            members = self.cores[a].configuration
            known = members.get(b)
            if members.members and (known is None or known.store_id not in ("", self.store(b))):
                return False
        return True

    def run(self, ms: int = 2_000) -> None:
        until = self.now_ms + ms
        while self.now_ms < until:
            self.now_ms += 10
            for core in self.cores.values():
                if self.now_ms >= core.next_deadline_ms:
                    core.tick(self.now_ms)
            self.settle()

    def settle(self) -> None:
        moving = True
        while moving:
            sent: list[Message] = []
            moving = False
            for node, core in self.cores.items():
                while core.has_effects:
                    moving = True
                    effects = core.drain()
                    sent += effects.messages
                    if effects.persist is not None:
                        self.disks[node].apply(effects.persist)
                        core.persisted(effects.persist.seq, self.now_ms)
            for message in sent:
                if message.to not in self.cores or message.to == self.deaf:
                    continue
                if self.linked(message.sender, message.to):
                    self.cores[message.to].step(message, self.now_ms)

    @property
    def leader(self) -> int | None:
        return next((n for n, core in self.cores.items() if core.role is Role.LEADER), None)


@pytest.mark.parametrize("order", list(permutations((1, 2, 3))))
def test_the_first_start_needs_all_founders_and_nothing_else(order: tuple[int, ...]) -> None:
    founders = Founders()
    for node in order[:2]:
        founders.start(node)
        founders.run()
        assert founders.leader is None
    founders.start(order[2])
    founders.run(1_000)
    assert founders.leader is not None
    members = founders.cores[1].configuration.members
    assert [member.store_id for member in members] == [founders.store(n) for n in (1, 2, 3)]
    assert all(core.configuration.members == members for core in founders.cores.values())


@pytest.mark.parametrize("taken", ["node1", "node2"])
def test_two_founders_of_one_name_found_nothing_until_that_is_corrected(taken: str) -> None:
    founders = Founders()
    founders.start(1)
    founders.start(2)
    founders.start(3, name=taken)
    founders.run()
    assert not founders.cores[1].configuration.members
    founders.wipe(3)
    founders.start(3)
    founders.run()
    assert founders.leader is not None


@pytest.mark.parametrize("wiped", list(permutations((1, 2, 3), 2)))
@pytest.mark.parametrize("at_once", [True, False])
def test_a_majority_of_emptied_disks_founds_nothing_while_one_remembers(
    wiped: tuple[int, int], at_once: bool
) -> None:
    founders = Founders()
    for node in (1, 2, 3):
        founders.start(node)
    founders.run()
    survivor = ({1, 2, 3} - set(wiped)).pop()
    founders.kill(survivor)  # The survivor's temporary absence must not matter.
    for node in wiped:
        founders.wipe(node)
        if not at_once:
            founders.start(node)
            founders.run(700)
    for node in wiped:
        if node not in founders.cores:
            founders.start(node)
    founders.run()
    assert founders.leader is None
    founders.start(survivor)
    founders.run()
    assert founders.leader is None
    assert founders.cores[survivor].configuration.members


def test_one_that_only_has_the_founding_remembers_the_cluster() -> None:
    """Node 3 is down from the first election on, so it never learns of any later entry."""
    founders = Founders()
    for node in (1, 2, 3):
        founders.start(node)
    while founders.cores[1].is_bootstrapping:
        founders.now_ms += 1
        for core in founders.cores.values():
            core.tick(founders.now_ms)
        for node in (1, 2, 3):  # Deliver one round of messages per millisecond.
            core = founders.cores[node]
            effects = core.drain()
            if effects.persist is not None:
                founders.disks[node].apply(effects.persist)
                core.persisted(effects.persist.seq, founders.now_ms)
            for message in effects.messages:
                founders.cores[message.to].step(message, founders.now_ms)
    founders.kill(3)
    founders.run()
    assert founders.leader == 1
    assert founders.disks[3].last_index == 1
    founders.wipe(1)
    founders.wipe(2)
    for node in (1, 2, 3):
        founders.start(node)
    founders.run()
    assert founders.leader is None


@pytest.mark.parametrize("deaf", [2, 3])
def test_nobody_serves_before_every_disk_has_the_founding(deaf: int) -> None:
    founders = Founders()
    founders.deaf = deaf
    for node in (1, 2, 3):
        founders.start(node)
    founders.run()
    assert [founders.disks[node].last_index for node in (1, deaf, 5 - deaf)] == [1, 0, 1]
    assert founders.leader is None
    founders.deaf = 0
    founders.run()
    assert founders.leader is not None


def test_when_nobody_remembers_anything_a_new_cluster_begins() -> None:
    founders = Founders()
    for node in (1, 2, 3):
        founders.start(node)
    founders.run()
    for node in (1, 2, 3):
        founders.wipe(node)
        founders.start(node)
    founders.run()
    assert founders.leader is not None
