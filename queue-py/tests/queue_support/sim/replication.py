"""Simulation scenarios for the replication core with a fixed set of nodes.

`core_node.py` implements the nodes, and `checker.py` the clients and the checks.
`make sim SERVICE=queue SEED=7` replays a run.
"""

from queue_support.sim.checker import StoppingHarness
from queue_support.sim.core_node import through_codec
from testkit.sim import (
    PERFECT,
    ROUGH,
    Faults,
    LinkSettings,
    Scenario,
)

CALM = Scenario(
    "calm",
    nodes=("n1", "n2", "n3"),
    harness=StoppingHarness,
    duration_ms=3_000,
    settle_ms=4_000,
    wire=through_codec,
)

FAULTS = Scenario(
    "faults",
    nodes=("n1", "n2", "n3"),
    harness=StoppingHarness,
    duration_ms=4_000,
    settle_ms=5_000,
    faults=Faults(
        crash=4,
        stop=0,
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
        wall_jump=1,
        drift_ppm=2_000,
    ),
    links=(PERFECT, LinkSettings(), ROUGH),
    wire=through_codec,
)


WIPES = Scenario(
    "wipes",
    nodes=("n1", "n2", "n3"),
    harness=StoppingHarness,
    duration_ms=4_000,
    settle_ms=5_000,
    faults=Faults(
        crash=2, pause=1, isolate=1, wipe=3, power_cut=1, stop=1, max_wipes=1, every_ms=(100, 1_000)
    ),
    links=(PERFECT, LinkSettings(), ROUGH),
    wire=through_codec,
)


class CorruptionHarness(StoppingHarness):
    """A harness that corrupts records in one node's log while the node is down."""

    def begin(self) -> None:
        super().begin()
        victim = self.world.rng.choice(self.world.names)
        for at_ms in (1_200.0, 2_600.0):
            self.world.clock.call_later(
                at_ms + self.world.rng.uniform(0, 600), self.corrupt_log, victim
            )

    def corrupt_log(self, victim: str) -> None:
        self.world.crash(victim)
        for partition, synced_state in self.synced_states[victim].items():
            self.states_before_corruption.setdefault((victim, partition), []).append(synced_state)
        disk = self.world.disks[victim]
        for _ in range(self.world.rng.randint(1, 4)):
            record_count = len(disk.log("log"))
            if record_count > 1:
                disk.corrupt(self.world.rng.randrange(record_count - 1), "log")
        self.world.start(victim)


DAMAGE = Scenario(
    "damage",
    nodes=("n1", "n2", "n3"),
    harness=CorruptionHarness,
    duration_ms=4_000,
    settle_ms=5_000,
    faults=Faults(crash=2, pause=1, isolate=1, one_way=1, power_cut=1, stop=1),
    links=(PERFECT, LinkSettings(), ROUGH),
    wire=through_codec,
)

FIVE = Scenario(
    "five",
    nodes=("n1", "n2", "n3", "n4", "n5"),
    harness=StoppingHarness,
    duration_ms=4_000,
    settle_ms=5_000,
    faults=Faults(
        crash=4,
        pause=2,
        partition=3,
        one_way=2,
        vanish=2,
        blackhole=2,
        partial=2,
        wipe=1,
        power_cut=1,
        drift_ppm=2_000,
    ),
    links=(PERFECT, LinkSettings(), ROUGH),
    wire=through_codec,
)
