"""A simulation that injects faults into every phase of a ring change.

It extends `ring_changes.py`. Each event that the core emits may trigger a fault on the same node or
another one, immediately or a few milliseconds later, so faults land between any two steps of a
change. Rare events trigger faults more often than common ones.

The operator is aggressive too: it may erase a machine as soon as any node knows that its leave has
finished.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from message_queue.core.messages import Membership
from message_queue.core.placement.membership import is_changing, nodes
from queue_support.sim.core_node import SimNode, through_codec
from queue_support.sim.ring_changes import INITIAL_NODES, RingChangeHarness
from testkit.sim import PERFECT, ROUGH, Faults, LinkSettings, Scenario, World

PHASES: Final[Mapping[str, float]] = MappingProxyType(
    {
        "ring_change_started": 0.15,
        "moving": 0.15,
        "yielded": 0.1,
        "takeover_started": 0.08,
        "sealed": 0.04,
        "copied": 0.15,
        "owner_elected": 0.08,
        "settled": 0.15,
        "ring_moved": 0.06,
        "dismissed": 0.2,
        "ring_change_finished": 0.15,
        "departed": 0.4,
        "disk_lost": 0.2,
    }
)
"""The probability that each core event triggers a fault."""
FAULT_KINDS: Final = ("crash", "power", "pause", "isolate", "one_way", "wipe")
FAULT_WEIGHTS: Final = (5, 1, 3, 3, 2, 2)
MIN_FAULT_GAP_MS: Final = 120.0
"""The minimum time between faults, which lets some ring changes finish."""


class PhaseFaultHarness(RingChangeHarness):
    """A harness that injects faults in reaction to core events."""

    def __init__(self, world: World[SimNode]) -> None:
        super().__init__(world)
        self.wipeable_machine = world.rng.choice(world.names)
        """The only machine whose disk may be lost, so that every commit keeps another copy."""
        self.next_fault_ms = 0.0

    def copies(self, seed: int) -> int:
        return 3

    def on_core_event(self, name: str, event: str) -> None:
        world, rng = self.world, self.world.rng
        ring = self.latest_ring
        if ring is None or event not in PHASES or not self._may_inject:
            return
        if not is_changing(ring) and event not in ("ring_change_finished", "departed", "dismissed"):
            return
        if rng.random() < PHASES[event]:
            self.next_fault_ms = world.clock.now_ms + MIN_FAULT_GAP_MS
            victim = name if rng.random() < 0.5 else rng.choice(world.names)
            delay_ms = rng.choice((0.0, rng.uniform(0, 3), rng.uniform(0, 60)))
            kind = rng.choices(FAULT_KINDS, FAULT_WEIGHTS)[0]
            world.coverage.hit(f"{kind}_in_{event}")
            world.clock.call_later(delay_ms, self.inject_fault, kind, victim)

    @property
    def _may_inject(self) -> bool:
        now_ms = self.world.clock.now_ms
        return not self.stopped and now_ms < PHASED.duration_ms and now_ms >= self.next_fault_ms

    def inject_fault(self, kind: str, victim: str) -> None:
        world, rng = self.world, self.world.rng
        call_later = world.clock.call_later
        match kind:
            case "crash":
                world.crash(victim, power=rng.random() < 0.5)
                call_later(rng.uniform(20, 900), world.start, victim)
            case "power":
                world.power_cut()
                for name in world.names:
                    call_later(rng.uniform(20, 500), world.start, name)
            case "pause":
                world.pause(victim)
                call_later(rng.uniform(20, 1_500), world.resume, victim)
            case "isolate":
                world.network.isolate(victim)
                call_later(rng.uniform(20, 1_200), world.network.heal_all)
            case "one_way":
                peer = rng.choice([n for n in world.names if n != victim])
                world.network.cut(victim, peer, one_way=True)
                call_later(rng.uniform(20, 1_200), world.network.heal_all)
            case _:
                world.wipe(self.wipeable_machine)
                call_later(rng.uniform(20, 600), world.start, self.wipeable_machine)

    def on_ring_adopted(self, node: SimNode, ring: Membership) -> None:
        previous = self.latest_ring or self.initial_ring
        super().on_ring_adopted(node, ring)
        if ring is self.latest_ring and previous.leaving is not None and not is_changing(ring):
            self.erase(previous.leaving[1].addr)

    def erase(self, name: str) -> None:
        """Erase a machine whose leave has just finished, with a probability of 70%."""
        world = self.world
        if name in {
            member.addr for member in nodes(self.latest_ring or self.initial_ring).values()
        }:
            return
        if world.rng.random() < 0.7:
            world.coverage.hit("leaver_erased")
            self.joiners.add(name)
            world.clock.call_later(0, self.wipe_and_restart, name)

    def wipe_and_restart(self, name: str) -> None:
        self.world.crash(name)
        self.world.wipe(name)
        self.world.clock.call_later(self.world.rng.uniform(50, 500), self.world.start, name)


PHASED = Scenario(
    "phases",
    nodes=tuple(f"n{i + 1}" for i in range(INITIAL_NODES + 2)),
    harness=PhaseFaultHarness,
    duration_ms=5_000,
    settle_ms=9_000,
    faults=Faults(drift_ppm=2_000),
    links=(PERFECT, LinkSettings(), ROUGH),
    wire=through_codec,
)
