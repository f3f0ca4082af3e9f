"""A toy service for testing the simulator. Each node has a durable counter and sends it to peers.

In the CORRECT scenario, a node replies to the client after its write is synced. In the BUGGY
scenario it replies before the sync, so a crash can lose an acknowledged increment.
"""

from functools import partial
from typing import Any

from testkit.sim import (
    PERFECT,
    ROUGH,
    TIMED_OUT,
    Disk,
    DiskSettings,
    Faults,
    Harness,
    Host,
    Promise,
    Scenario,
    World,
)


class ToyNode:
    """A node with a durable counter. Unless `wait_for_sync` is true, it replies too early."""

    def __init__(self, host: Host, wait_for_sync: bool) -> None:
        self.host = host
        self.wait_for_sync = wait_for_sync
        self.total = 0
        self.pending_replies: list[tuple[int, Promise]] = []

    def start(self, disk: Disk) -> None:
        self.total = disk.get("total", 0)
        self.host.cover("starts")
        self.host.set_timer("broadcast", 20)

    def on_message(self, source: str, message: Any) -> None:
        self.host.cover("messages")

    def on_timer(self, name: str) -> None:
        for peer in self.host.peers:
            self.host.send(peer, ("total", self.total))
        self.host.set_timer("broadcast", 20 + self.host.rng.random())

    def on_sync_done(self, token: Any) -> None:
        # The token is the total that is now durable, so reply to every increment up to that total.
        while self.pending_replies and self.pending_replies[0][0] <= token:
            total, reply = self.pending_replies.pop(0)
            reply.resolve(total)

    def add(self, reply: Promise) -> None:
        """Increment the counter, and resolve `reply` with the new total."""
        self.total += 1
        self.host.disk.put("total", self.total)
        self.host.disk.sync(self.total)
        if self.wait_for_sync:
            self.pending_replies.append((self.total, reply))
        else:
            reply.resolve(self.total)


class ToyHarness(Harness[ToyNode]):
    """A harness that runs one client per node and checks that no acknowledged increment is lost."""

    def __init__(self, world: World[ToyNode], *, wait_for_sync: bool) -> None:
        super().__init__(world)
        self.wait_for_sync = wait_for_sync
        self.acknowledged = dict.fromkeys(world.names, 0)

    def build(self, host: Host) -> ToyNode:
        return ToyNode(host, self.wait_for_sync)

    def begin(self) -> None:
        for name in self.world.names:
            self.world.spawn(self.run_client(name))

    async def run_client(self, name: str) -> None:
        world = self.world
        for _ in range(30):
            reply = world.promise(timeout_ms=100)
            world.submit(name, partial(ToyNode.add, reply=reply))
            outcome = await reply
            if outcome is TIMED_OUT:
                world.coverage.hit("timeouts")
            else:
                self.acknowledged[name] = outcome
            await world.sleep_ms(world.rng.uniform(0, 30))

    def check(self, name: str) -> None:
        node = self.world.node(name)
        if node is not None:
            assert node.total >= self.acknowledged[name], f"{name} lost an acknowledged increment"

    def finish(self) -> None:
        assert len(self.world.nodes) == len(self.world.names)


MIXED_FAULTS = Faults(
    vanish=1,
    blackhole=1,
    partial=1,
    loss=1,
    crash=4,
    stop=1,
    pause=1,
    partition=1,
    isolate=1,
    one_way=1,
    power_cut=2,
    sync_failure=1,
    wall_jump=1,
    drift_ppm=500,
    every_ms=(20, 100),
    down_ms=(5, 50),
    pause_ms=(5, 80),
    cut_ms=(20, 100),
)
CORRECT = Scenario(
    "toy",
    ("a", "b", "c"),
    partial(ToyHarness, wait_for_sync=True),
    duration_ms=1_000,
    settle_ms=200,
    faults=MIXED_FAULTS,
    links=(PERFECT, ROUGH),
    disk=DiskSettings(sync_ms=(0.5, 5.0)),
)
BUGGY = Scenario(
    "buggy",
    ("a", "b", "c"),
    partial(ToyHarness, wait_for_sync=False),
    duration_ms=1_000,
    settle_ms=200,
    faults=MIXED_FAULTS,
    disk=DiskSettings(sync_ms=(0.5, 5.0)),
)
