"""A simulated pair that suffers one failure after a chosen step of a witness's enrollment.

A *step* is an event in which a process submits a change of its state to the disk, completes that
change, or advances a handover. The run is deterministic until the failure, so counting up the step
reaches every one.

The harness inherits the checks that no acknowledged write is lost, that an epoch has one primary
and that at most one node serves. It adds the invariant on which the enrollment rests.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from secure_store.core.replication import machine
from secure_store.core.replication.messages import Mode
from secure_store.core.replication.pair import PairState
from secure_store.core.replication.witness import Renew
from store_support.released_core import load_released_machine
from store_support.sim_failover import FAILOVER_GOAL_MS, RecoveryTimeHarness, WitnessHarness
from store_support.sim_node import SimNode
from store_support.sim_pair import Settings
from store_support.sim_streams import wire
from store_support.sim_witness import WITNESS, SimWitness
from testkit.sim import TIMED_OUT, DiskSettings, Host, LinkSettings, Scenario, World

OTHER_WITNESS = "V"
FAILURE_MS = 4_000  # Longer than a lease, and than the wait of a primary that has handed over.
MAX_STEP_INTERVAL_MS = 1_000
_LINK = LinkSettings(delay_ms=(0.5, 1.0), slow=0.0, fifo=True)


class Start(Enum):
    """The situation in which the pair enrolls the witness W."""

    NEW_PAIR = auto()  # Both nodes are empty, and start with --witness.
    ADDED = auto()  # The pair has never had a witness.
    REUSED = auto()  # The pair has removed W, which still lists the replica.
    REPLACED = auto()  # The pair uses V, which keeps running and still lists the replica.


class Fault(Enum):
    """A failure of one process. Each except `RESTART` lasts for `FAILURE_MS`."""

    CRASH = auto()  # A loss of power.
    RESTART = auto()
    PAUSE = auto()
    ISOLATE = auto()
    CUT_LINK = auto()  # The nodes lose each other.
    SLOW_LINK = auto()  # The grant for an earlier lease request is always in flight.
    CUT_WITNESS = auto()  # A node loses W.
    # A node loses its peer and is rolled back: it restarts with V as its witness after a
    # replacement, and with the last release if the other node runs that.
    REVERT = auto()


class Handover(Enum):
    """A handover that starts at the step. The failure then follows a step of the handover."""

    NONE = auto()
    PROMOTE = auto()  # An operator promotes the replica.
    SHUTDOWN = auto()  # The primary receives SIGTERM, and an operator promotes the replica.


@dataclass(frozen=True, slots=True)
class Case:
    """The parameters of one run.

    Attributes:
        target: The process that fails.
        step: The number of steps before the failure, or before the handover if there is one.
        handover_step: The number of steps from the start of the handover to the failure.
        released: The node that runs the last release, or "".
    """

    start: Start
    mode: Mode
    fault: Fault
    target: str
    step: int
    handover: Handover = Handover.NONE
    handover_step: int = 0
    released: str = ""


class EnrollmentHarness(RecoveryTimeHarness):
    """The operator and the failure of one `Case`. A starts as the primary."""

    def __init__(self, world: World[SimNode], case: Case) -> None:
        super().__init__(world)
        self.case = case
        self.settings = Settings(case.mode)
        first = {Start.ADDED: "", Start.REPLACED: OTHER_WITNESS}.get(case.start, WITNESS)
        self.witness_flags = dict.fromkeys("AB", first)  # Each node's --witness, or "".
        self.released = {case.released}
        self.next_step = world.promise(timeout_ms=0)
        self.last_progress: object = None
        self.has_recovered = False

    def build(self, host: Host) -> Any:
        if host.name in (WITNESS, OTHER_WITNESS):
            return SimWitness(host)
        core = load_released_machine() if host.name in self.released else machine
        return SimNode(host, self, self.witness_flags[host.name], core)

    # The operator

    def begin(self) -> None:
        self.world.spawn(self.run_case())

    async def run_case(self) -> None:
        world, case = self.world, self.case
        await self.start_enrollment()
        await self.pass_steps(case.step, "past_enrollment")
        if case.handover is Handover.PROMOTE:
            self.promote_replica()
        elif case.handover is Handover.SHUTDOWN:
            world.submit("A", SimNode.on_stop)
            world.clock.call_later(100, self.promote_replica)
        await self.pass_steps(case.handover_step, "past_handover")

        self.inject_fault()
        world.spawn(self.keep_writing())
        if self.must_stay_available():
            await self.expect_write(FAILOVER_GOAL_MS)
            world.coverage.hit("stayed_available")
        await world.sleep_ms(FAILURE_MS)

        world.heal_everything()
        world.network.configure(_LINK)
        if case.handover is Handover.SHUTDOWN or case.fault is Fault.REVERT:
            self.restart_nodes(WITNESS)
        await self.wait_until_ready()
        await self.expect_write(FAILOVER_GOAL_MS)
        await world.sleep_ms(200)  # The remaining writes reach both nodes.
        await self.wait_until_ready()
        WitnessHarness.finish(self)
        self.has_recovered = True
        world.power_cut()  # The rest of the run would only cost time.

    async def start_enrollment(self) -> None:
        world, start = self.world, self.case.start
        if start is Start.NEW_PAIR:
            return
        await self.expect_write(FAILOVER_GOAL_MS)
        if start is not Start.ADDED:
            await self.wait_until_ready()
        if start is Start.REUSED:
            self.restart_nodes("")
            while any(node.state.uses_witness for node in self.pair().values()):
                await world.sleep_ms(50)
            assert self.witnesses()[WITNESS].state.record.replica_id == "B"
            # Both nodes reach W for a while before it learns that it must not list the replica.
            world.network.drop_if(_is_renewal, times=3)
        self.restart_nodes(WITNESS)

    async def pass_steps(self, count: int, event: str) -> None:
        """Wait for `count` steps. If the protocol has fewer, record `event` in the coverage."""
        for _ in range(count):
            self.next_step = self.world.promise(timeout_ms=MAX_STEP_INTERVAL_MS)
            if await self.next_step is TIMED_OUT:
                self.world.coverage.hit(event)
                return

    def restart_nodes(self, witness: str) -> None:
        for name in "AB":
            self.witness_flags[name] = witness
            self.world.crash(name)
            self.world.start(name)

    def promote_replica(self) -> None:
        reply = self.world.promise(timeout_ms=FAILURE_MS)
        self.world.submit("B", lambda node: node.promote(False, reply))

    def inject_fault(self) -> None:
        world, name = self.world, self.case.target
        match self.case.fault:
            case Fault.CRASH:
                world.crash(name, power=True, silent=True)
            case Fault.RESTART:
                world.crash(name)
                world.start(name)
            case Fault.PAUSE:
                world.pause(name)
            case Fault.ISOLATE:
                world.network.isolate(name)
            case Fault.CUT_LINK:
                world.network.cut("A", "B")
            case Fault.SLOW_LINK:
                slow_link = replace(_LINK, delay_ms=(140, 140))
                world.network.configure(slow_link, sources=("A", "B"), targets=("A", "B"))
            case Fault.CUT_WITNESS:
                world.network.cut(name, WITNESS)
            case Fault.REVERT:
                world.network.cut("A", "B")
                world.crash(name)
                if self.case.start is Start.REPLACED:
                    self.witness_flags[name] = OTHER_WITNESS
                if self.case.released:
                    self.released.add(name)
                world.start(name)

    def must_stay_available(self) -> bool:
        """Return whether the primary has to acknowledge writes during the failure."""
        case, primary = self.case, self.pair().get("A")
        return (
            case.start is not Start.REPLACED
            and case.mode is Mode.AVAILABLE
            and case.handover is Handover.NONE
            and case.target != "A"
            and "A" not in self.released
            and primary is not None
            and primary.state.is_primary
            and primary.state.confirmed  # It has reached the replica since its restart.
            and primary.state.desired.mode is Mode.AVAILABLE
        )

    async def keep_writing(self) -> None:
        """Send writes to both nodes, so that any node that would accept one does."""
        world = self.world
        for number in range(FAILURE_MS // 250):
            for name in "AB":
                payload, reply = f"{name}-{number}".encode(), world.promise(timeout_ms=FAILURE_MS)
                world.submit(name, lambda node, p=payload, r=reply: node.submit(p, r))
            await world.sleep_ms(250)

    # Checks

    def witnesses(self) -> dict[str, Any]:
        return {name: node for name, node in self.world.nodes.items() if name not in "AB"}

    def is_serving(self, node: SimNode) -> bool:
        state, peer = node.state, self.pair().get(node.peer)
        # In a strict pair without a witness, an operator may promote the replica while the primary
        # is unreachable. That primary still serves reads, but cannot acknowledge a write.
        is_replaced_by_operator = (
            self.case.mode is Mode.STRICT
            and peer is not None
            and peer.state.durable.epoch > state.durable.epoch
            and not peer.state.durable.witness_id
            and state.confirmed
            and not state.handing_over
        )
        return super().is_serving(node) and not is_replaced_by_operator

    def check(self, name: str) -> None:
        super().check(name)
        self.check_listing()
        if not self.next_step.done and (progress := self.progress()) != self.last_progress:
            self.last_progress = progress
            self.next_step.resolve(None)

    def progress(self) -> object:
        """Return a value that changes with each step."""
        return (
            [_node_progress(node.state) for node in self.pair().values()],
            [(node.state.record, node.is_syncing) for node in self.witnesses().values()],
        )

    def check_listing(self) -> None:
        """Check that the primary is armed while the replica's witness could elect the replica."""
        nodes = self.pair()
        for witness in self.witnesses().values():
            record = witness.state.record
            primary, replica = nodes.get(record.primary_id), nodes.get(record.replica_id)
            if primary is None or replica is None:
                continue
            stored = replica.state.durable
            could_elect = (stored.witness_id, stored.epoch) == (record.witness_id, record.epoch)
            if could_elect and primary.state.durable.epoch == record.epoch:
                assert primary.state.durable.failover_armed, (
                    "the replica can be elected although the primary is not armed"
                )

    def finish(self) -> None:
        assert self.has_recovered, "the pair did not recover"


def _is_renewal(source: str, target: str, packet: Any) -> bool:
    return target == WITNESS and isinstance(packet.message, Renew)


def _node_progress(state: PairState) -> object:
    return (
        state.desired,
        state.durable,
        state.failover.replica_witness_id,
        state.handing_over,
        state.promoting,
        state.failover.handed_over,
    )


def build_scenario(case: Case) -> Scenario[SimNode]:
    """Return the scenario of a case."""
    return Scenario(
        repr(case),
        nodes=("A", "B", WITNESS, OTHER_WITNESS),
        harness=lambda world: EnrollmentHarness(world, case),
        duration_ms=30_000,
        settle_ms=0,
        links=(_LINK,),
        disk=DiskSettings(atomic=True),
        wire=wire,
    )
