"""The workloads and the safety checks of a simulated pair with a witness.

These harnesses inherit the checks that no acknowledged write is lost and that the log never forks.
They add the check that at most one node serves as the primary at any moment.
"""

from typing import Any

from secure_store.core.replication.failover import unready_reason
from secure_store.core.replication.lease import holds_lease
from secure_store.core.replication.messages import Mode, Role
from secure_store.core.replication.pair import PairState
from store_support.sim_node import SimNode
from store_support.sim_pair import PairHarness, Settings
from store_support.sim_witness import WITNESS, SimWitness
from testkit.sim import TIMED_OUT, Host, LinkSettings

FAILOVER_GOAL_MS = 3_000
WORKLOAD_END_MS = 14_000
# Delays beyond the lease let a claim or a report arrive after the situation has changed.
LATE = LinkSettings(slow=0.1, slow_ms=4_000.0)


class WitnessHarness(PairHarness):
    """A pair that fails over automatically."""

    settings = Settings(Mode.AVAILABLE, has_witness=True, writers=2, end_ms=WORKLOAD_END_MS)

    def build(self, host: Host) -> Any:
        return SimWitness(host) if host.name == WITNESS else super().build(host)

    def begin(self) -> None:
        super().begin()
        if self.world.rng.random() < 0.5:
            self.world.network.configure(LATE, sources=("A", "B"), targets=(WITNESS,))
            self.world.network.configure(LATE, sources=(WITNESS,), targets=("A", "B"))

    def is_serving(self, node: SimNode) -> bool:
        """Return whether a node would respond to a read as the primary."""
        state = node.state
        if not (state.is_primary and holds_lease(state, node.host.now_ms())):
            return False
        # Before the pair has agreed on a witness, an operator's promotion involves no lease.
        return bool(state.durable.witness_id) or (state.confirmed and not state.handing_over)

    def check(self, name: str) -> None:
        super().check(name)
        serving = [node for node in self.pair().values() if self.is_serving(node)]
        assert len(serving) <= 1 or self.has_forced_promotion, "two nodes serve as the primary"

    def check_reads(self, state: PairState) -> None:
        if self.is_serving(self.world.nodes[state.node_id]):
            super().check_reads(state)

    def finish(self) -> None:
        super().finish()
        for node in self.pair().values():
            reason = unready_reason(node.state, node.host.now_ms())
            assert not reason, f"{node.host.name} is not ready for a failover: {reason}"

    async def wait_until_ready(self) -> SimNode:
        """Wait until both nodes report that a failover would succeed, and return the primary."""
        while True:
            nodes = list(self.pair().values())
            primaries = [node for node in nodes if node.state.is_primary]
            if (len(nodes), len(primaries)) == (2, 1) and not any(
                unready_reason(node.state, node.host.now_ms()) for node in nodes
            ):
                return primaries[0]
            await self.world.sleep_ms(50)


class StrictWitnessHarness(WitnessHarness):
    """A pair in strict mode that fails over automatically."""

    settings = Settings(Mode.STRICT, has_witness=True, writers=2, end_ms=WORKLOAD_END_MS)


class HandoverWitnessHarness(WitnessHarness):
    """A pair with a witness, in which an operator also requests unforced promotions."""

    settings = Settings(
        Mode.AVAILABLE, promotes=True, has_witness=True, writers=2, end_ms=WORKLOAD_END_MS
    )


class WipedWitnessHarness(WitnessHarness):
    """A pair whose witness repeatedly loses its directory."""

    def begin(self) -> None:
        super().begin()
        self.world.spawn(self.wipe_witness())

    async def wipe_witness(self) -> None:
        world = self.world
        for _ in range(3):
            await world.sleep_ms(world.rng.uniform(500, 4_000))
            world.wipe(WITNESS)
            world.coverage.hit("wiped_witness")
            await world.sleep_ms(world.rng.uniform(1, 400))
            world.start(WITNESS)

    def finish(self) -> None:
        roles = {node.state.desired.role for node in self.pair().values()}
        if roles != {Role.REPLICA}:
            super().finish()
            return
        # The witness lost its data between deposing the primary and informing its successor. The
        # operator must force a promotion, which loses nothing.
        self.world.coverage.hit("needs_operator")
        successor = min(self.pair().values(), key=lambda node: node.state.desired.epoch)
        stored = {*successor.contents(), *(record.payload for record in successor.undecided)}
        assert all(payload in stored for payload, *_ in self.acknowledged_writes)


class WipedNodeHarness(WitnessHarness):
    """A pair in which a node loses its disk and restarts with its original flags."""

    def begin(self) -> None:
        PairHarness.begin(self)
        self.world.spawn(self.wipe_node())

    async def wipe_node(self) -> None:
        world = self.world
        while world.clock.now_ms < WORKLOAD_END_MS - 4_000:
            await world.sleep_ms(world.rng.uniform(200, 2_000))
            await self.wait_until_ready()
            name = world.rng.choice(("A", "B"))
            world.coverage.hit(f"wiped_{world.nodes[name].state.desired.role.value}")
            world.wipe(name)
            await world.sleep_ms(world.rng.uniform(20, 2_000))
            world.start(name)


class RecoveryTimeHarness(WitnessHarness):
    """A pair that suffers one lasting fault at a time. Writes must work again within the goal."""

    settings = Settings(Mode.AVAILABLE, has_witness=True, writers=1, end_ms=WORKLOAD_END_MS)

    def begin(self) -> None:
        PairHarness.begin(self)
        self.fault_count = 0
        self.world.spawn(self.inject_faults())

    async def inject_faults(self) -> None:
        world = self.world
        for _ in range(2):
            primary = await self.wait_until_ready()
            await world.sleep_ms(world.rng.uniform(0, 500))
            name, peer = primary.host.name, primary.peer
            fault = world.rng.choice(("primary", "replica", "witness", "link", "frozen"))
            if fault == "link":
                world.network.cut(name, peer)
            elif fault == "frozen":
                world.pause(name)
            else:
                world.network.isolate({"primary": name, "replica": peer, "witness": WITNESS}[fault])
            world.coverage.hit(f"lost_{fault}")
            await self.expect_write(FAILOVER_GOAL_MS)
            await world.sleep_ms(1_000)
            await self.expect_write(100)  # The old leases have expired by now.
            world.heal_everything()
            self.fault_count += 1

    async def expect_write(self, within_ms: float) -> None:
        """Send writes to both nodes until one is acknowledged."""
        world = self.world
        deadline_ms = world.clock.now_ms + within_ms
        replies = []
        while not any(r.done and r.value is not TIMED_OUT and r.value[0] == "ok" for r in replies):
            assert world.clock.now_ms < deadline_ms, f"no write succeeded within {within_ms} ms"
            for name in ("A", "B"):
                payload = f"probe-{name}-{world.clock.now_us}".encode()
                replies.append(reply := world.promise(timeout_ms=within_ms))
                world.submit(name, lambda node, p=payload, r=reply: node.submit(p, r))
            await world.sleep_ms(50)

    def finish(self) -> None:
        assert self.fault_count == 2, "the pair did not become ready for a failover"
        super().finish()
