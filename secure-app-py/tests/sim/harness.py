"""Simulation scenarios for the replication state machine.

Node A starts as the primary and node B as its replica. In strict mode, the primary acknowledges a
write only when both nodes have stored it. In available mode, it may acknowledge writes alone while
the replica is unreachable. The scenarios whose names start with `witness` add the witness W.

Replay a scenario with `make sim SERVICE=secure SEED=7`.
"""

from dataclasses import replace
from typing import Any

from secure_store.core.replication.messages import Mode, Role
from store_support import sim_failover
from store_support.sim_node import SimNode
from store_support.sim_pair import PairHarness, Settings
from store_support.sim_streams import wire
from store_support.sim_witness import WITNESS
from testkit.sim import (
    PERFECT,
    ROUGH,
    TIMED_OUT,
    DiskSettings,
    Faults,
    LinkSettings,
    Scenario,
)

FIFO = LinkSettings(delay_ms=(0.1, 1.0), slow=0.02, slow_ms=40.0, fifo=True)


class StrictHarness(PairHarness):
    """A pair in strict mode."""

    settings = Settings(Mode.STRICT)


class PromotingHarness(PairHarness):
    """A pair with unforced promotions."""

    settings = Settings(Mode.AVAILABLE, promotes=True)


class StrictPromotingHarness(PairHarness):
    """A pair in strict mode with unforced promotions."""

    settings = Settings(Mode.STRICT, promotes=True)


class ForcedHarness(PairHarness):
    """A pair with forced promotions."""

    settings = Settings(Mode.AVAILABLE, promotes=True, force=True)


class WipedReplicaHarness(PairHarness):
    """A pair whose replica loses its disk twice. No acknowledged write may be lost."""

    def begin(self) -> None:
        super().begin()
        self.world.spawn(self.wipe_replica())

    async def wipe_replica(self) -> None:
        world = self.world
        for _ in range(2):
            await world.sleep_ms(world.rng.uniform(500, 2_000))
            world.wipe("B")
            world.coverage.hit("wiped_replica")
            await world.sleep_ms(world.rng.uniform(20, 600))
            world.start("B")


class WipedPrimaryHarness(PairHarness):
    """A pair whose primary loses its disk.

    The wiped node bootstraps a new cluster, which the replica rejects. The operator then follows
    the manual: force the promotion of the replica, and wipe the other node again.
    """

    def begin(self) -> None:
        super().begin()
        self.world.spawn(self.operator())

    async def operator(self) -> None:
        """Wipe A's disk, then promote B by force and wipe A again so that it joins B."""
        world = self.world
        await world.sleep_ms(world.rng.uniform(300, 3_000))
        self.has_forced_promotion = True  # Writes that only A had are lost with its disk.
        world.wipe("A")
        await world.sleep_ms(world.rng.uniform(20, 600))
        world.start("A")
        await world.sleep_ms(world.rng.uniform(300, 1_500))
        while True:
            node = world.node("B")
            if node is not None and node.state.desired.role is Role.PRIMARY:
                break
            reply = world.promise(timeout_ms=5_000)
            world.submit("B", lambda node, r=reply: node.promote(True, r))
            response = await reply
            world.coverage.hit("operator_asked")
            if response is not TIMED_OUT and not response.ok and "never had" in response.reason:
                return  # The nodes had never connected, so B simply joins A's new cluster.
            await world.sleep_ms(100)
        self.nodes_with_replica_flag.clear()
        world.wipe("A")
        await world.sleep_ms(50)
        world.start("A")
        world.coverage.hit("replaced_primary")

    def check_lost_write(self, payload: bytes, degraded: bool, quarantined: set[bytes]) -> None:
        assert degraded, f"{payload!r} was on both disks and was lost with one"
        self.world.coverage.hit("lost_lone_ack")


FAULTS = Faults(
    crash=4,
    stop=2,
    pause=2,
    partition=2,
    one_way=1,
    vanish=2,
    blackhole=2,
    loss=1,
    power_cut=2,
    sync_failure=1,
    max_down=1,
    every_ms=(100, 900),
    drift_ppm=200,
)


def _scenario(name: str, harness: Any, faults: Faults = FAULTS) -> Scenario[SimNode]:
    return Scenario(
        name,
        nodes=("A", "B"),
        harness=harness,
        duration_ms=5_000,
        settle_ms=6_000,
        faults=faults,
        links=(PERFECT, FIFO, LinkSettings(), ROUGH),
        disk=DiskSettings(atomic=True),
        wire=wire,
    )


AVAILABLE = _scenario("available", PairHarness)
STRICT = _scenario("strict", StrictHarness)
PROMOTING = _scenario("promoting", PromotingHarness)
STRICT_PROMOTING = _scenario("strict_promoting", StrictPromotingHarness)
FORCED = _scenario(
    "forced",
    ForcedHarness,
    Faults(crash=2, pause=1, partition=5, power_cut=1, max_down=1, cut_ms=(500, 3_000)),
)

MILD = Faults(crash=3, stop=1, pause=1, partition=2, max_down=1, every_ms=(200, 1_200))
WIPED_REPLICA = _scenario("wiped_replica", WipedReplicaHarness, MILD)
WIPED_PRIMARY = _scenario("wiped_primary", WipedPrimaryHarness, MILD)

# Faults outlast the lease, two of the three processes may be down, and each clock is up to 4% off.
LASTING = Faults(
    crash=4,
    stop=2,
    pause=3,
    partition=2,
    isolate=3,
    one_way=2,
    vanish=3,
    blackhole=3,
    partial=3,
    loss=1,
    power_cut=1,
    sync_failure=1,
    max_down=2,
    every_ms=(300, 2_500),
    down_ms=(20, 3_500),
    pause_ms=(200, 3_500),
    cut_ms=(500, 4_000),
    drift_ppm=40_000,
)
DRIFT_ONLY = Faults(drift_ppm=40_000)


def _witness_scenario(name: str, harness: Any, faults: Faults = LASTING) -> Scenario[SimNode]:
    scenario = _scenario(name, harness, faults)
    return replace(scenario, nodes=("A", "B", WITNESS), duration_ms=14_000, settle_ms=10_000)


WITH_WITNESS = (
    _witness_scenario("witness", sim_failover.WitnessHarness),
    _witness_scenario("witness_strict", sim_failover.StrictWitnessHarness),
    _witness_scenario("witness_handover", sim_failover.HandoverWitnessHarness),
    _witness_scenario("witness_wiped", sim_failover.WipedWitnessHarness),
    replace(
        _witness_scenario("witness_wiped_node", sim_failover.WipedNodeHarness, DRIFT_ONLY),
        links=(PERFECT, FIFO),
    ),
    replace(
        _witness_scenario("witness_recovery", sim_failover.RecoveryTimeHarness, DRIFT_ONLY),
        links=(PERFECT, FIFO),
    ),
)
