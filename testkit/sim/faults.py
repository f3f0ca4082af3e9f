"""A random schedule of faults, determined by the seed.

New faults start at random intervals. Each fault ends after its own random delay, when the node
restarts or resumes or the network heals, so faults can overlap. At most `max_down` nodes are down
or paused at the same time, except after a power failure.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from testkit.sim.world import World

KINDS: Final = (
    "crash",
    "stop",
    "pause",
    "partition",
    "isolate",
    "one_way",
    "power_cut",
    "wipe",
    "sync_failure",
    "wall_jump",
    "corrupt",
    "vanish",
    "blackhole",
    "partial",
    "loss",
)


@dataclass(frozen=True, slots=True)
class Faults:
    """The relative weight and the duration of each kind of fault.

    The fields named in `KINDS` are weights. A weight of 0 disables that kind. The kinds are:

    * `crash`, `stop` and `pause` kill a node, shut it down gracefully, or suspend it.
    * `partition` splits the nodes into two groups, and `isolate` disconnects one node.
    * `one_way` cuts the link between two nodes in one direction.
    * `power_cut` crashes all nodes at once.
    * `wipe` crashes a node and erases its disk.
    * `sync_failure` makes a node's next sync fail.
    * `wall_jump` moves a node's wall clock forward or backward.
    * `corrupt` crashes a node and damages one record in one of its logs.
    * `vanish` cuts a node's power. Unlike after a `crash`, its peers see no connection reset.
    * `blackhole` holds back the messages to a node, from it, or both, and delivers them late.
    * `partial` cuts the link between two nodes, which both still reach all other nodes.
    * `loss` drops a large share of the messages to and from one node.

    Attributes:
        drift_ppm: Maximum drift of each node's monotonic clock. If it is set, each clock also
            starts at an arbitrary value.
        every_ms: Range of the interval between two faults.
        down_ms: Range of the time until a stopped node restarts.
        pause_ms: Range of the duration of a pause.
        cut_ms: Range of the duration of a network fault.
        max_down: Maximum number of nodes that are down or paused. None means a minority.
        max_wipes: Maximum number of lost disks per run.
        max_corruptions: Maximum number of corrupted records per run.
    """

    crash: int = 0
    stop: int = 0
    pause: int = 0
    partition: int = 0
    isolate: int = 0
    one_way: int = 0
    power_cut: int = 0
    wipe: int = 0
    sync_failure: int = 0
    wall_jump: int = 0
    corrupt: int = 0
    drift_ppm: int = 0
    every_ms: tuple[float, float] = (100, 1500)
    down_ms: tuple[float, float] = (20, 1500)
    pause_ms: tuple[float, float] = (20, 3000)
    cut_ms: tuple[float, float] = (20, 2000)
    max_down: int | None = None
    max_wipes: int = 1
    max_corruptions: int = 1
    vanish: int = 0
    blackhole: int = 0
    partial: int = 0
    loss: int = 0

    def weights(self) -> list[int]:
        """Return the weights in the order of `KINDS`."""
        return [int(getattr(self, kind)) for kind in KINDS]


NO_FAULTS: Final = Faults()


class FaultPlan:
    """A scheduler that injects faults into a world until `stop()` is called."""

    def __init__(self, world: World[Any], faults: Faults) -> None:
        self._world = world
        self._faults = faults
        self._rng = Random(f"{world.seed}/faults")
        self._weights = faults.weights()
        self._running = True
        self._wipe_count = 0
        self._corruption_count = 0
        minority = (len(world.names) - 1) // 2
        self._max_down = minority if faults.max_down is None else faults.max_down

    def begin(self) -> None:
        """Schedule the first fault, unless all weights are 0."""
        if any(self._weights):
            self._schedule_next()

    def stop(self) -> None:
        """Stop injecting faults. Call `World.heal_everything()` to end the active ones."""
        self._running = False

    def _schedule_next(self) -> None:
        self._world.clock.call_later(self._rng.uniform(*self._faults.every_ms), self._inject)

    def _inject(self) -> None:
        if not self._running:
            return
        kind = self._rng.choices(KINDS, self._weights)[0]
        inject_fault: Callable[[], bool] = getattr(self, "_" + kind)
        if inject_fault():
            self._world.coverage.hit("fault_" + kind)
        self._schedule_next()

    def _schedule_recovery(
        self, delay_range_ms: tuple[float, float], action: Callable[..., None], *args: Any
    ) -> None:
        def recover() -> None:
            if self._running:
                action(*args)

        self._world.clock.call_later(self._rng.uniform(*delay_range_ms), recover)

    def _pick_victim(self) -> str | None:
        """Return a random running node, or None if no further node may go down."""
        world = self._world
        running_nodes = [
            name for name in world.names if world.is_up(name) and not world.is_paused(name)
        ]
        if len(world.names) - len(running_nodes) >= self._max_down or not running_nodes:
            return None
        return self._rng.choice(running_nodes)

    # One method per kind, looked up by name in _inject(). Each returns whether it had an effect.

    def _crash(self) -> bool:
        victim = self._pick_victim()
        if victim is not None:
            self._world.crash(victim, power=self._rng.random() < 0.5)
            self._schedule_recovery(self._faults.down_ms, self._world.start, victim)
        return victim is not None

    def _stop(self) -> bool:
        victim = self._pick_victim()
        if victim is not None:
            self._world.stop(victim)
            self._schedule_recovery(self._faults.down_ms, self._world.start, victim)
        return victim is not None

    def _pause(self) -> bool:
        victim = self._pick_victim()
        if victim is not None:
            self._world.pause(victim)
            self._schedule_recovery(self._faults.pause_ms, self._world.resume, victim)
        return victim is not None

    def _wipe(self) -> bool:
        victim = self._pick_victim()
        if victim is None or self._wipe_count >= self._faults.max_wipes:
            return False
        self._wipe_count += 1
        self._world.wipe(victim)
        self._schedule_recovery(self._faults.down_ms, self._world.start, victim)
        return True

    def _corrupt(self) -> bool:
        victim = self._pick_victim()
        if victim is None or self._corruption_count >= self._faults.max_corruptions:
            return False
        world, disk = self._world, self._world.disks[victim]
        world.crash(victim)
        self._schedule_recovery(self._faults.down_ms, world.start, victim)
        logs = [name for name in disk.logs() if disk.log(name)]
        if not logs:
            return False
        self._corruption_count += 1
        log = self._rng.choice(logs)
        index = self._rng.randrange(len(disk.log(log)))
        world.trace.add(world.clock.now_us, "CORRUPT", victim, log, index)
        disk.corrupt(index, log)
        return True

    def _power_cut(self) -> bool:
        self._world.power_cut()
        for name in self._world.names:
            self._schedule_recovery(self._faults.down_ms, self._world.start, name)
        return True

    def _sync_failure(self) -> bool:
        victim = self._pick_victim()
        if victim is not None:
            self._world.disks[victim].fail_next_sync()
            # The node halts at its next sync, whose time is unknown. Delay the restart for longer
            # than usual, because starting a node that is still running has no effect.
            self._schedule_recovery(
                (self._faults.down_ms[1], 2 * self._faults.down_ms[1]), self._world.start, victim
            )
        return victim is not None

    def _partition(self) -> bool:
        names = list(self._world.names)
        if len(names) < 2:
            return False
        self._rng.shuffle(names)
        split_index = self._rng.randint(1, len(names) - 1)
        self._world.trace.add(
            self._world.clock.now_us,
            "PARTITION",
            sorted(names[:split_index]),
            sorted(names[split_index:]),
        )
        self._world.network.partition(names[:split_index], names[split_index:])
        self._schedule_recovery(self._faults.cut_ms, self._heal)
        return True

    def _isolate(self) -> bool:
        name = self._rng.choice(self._world.names)
        self._world.trace.add(self._world.clock.now_us, "ISOLATE", name)
        self._world.network.isolate(name)
        self._schedule_recovery(self._faults.cut_ms, self._heal)
        return True

    def _one_way(self) -> bool:
        if len(self._world.names) < 2:
            return False
        source, target = self._rng.sample(self._world.names, 2)
        self._world.trace.add(self._world.clock.now_us, "CUT", source, "->", target)
        self._world.network.cut(source, target, one_way=True)
        self._schedule_recovery(self._faults.cut_ms, self._heal)
        return True

    def _vanish(self) -> bool:
        victim = self._pick_victim()
        if victim is not None:
            self._world.crash(victim, power=True, silent=True)
            self._schedule_recovery(self._faults.down_ms, self._world.start, victim)
        return victim is not None

    def _blackhole(self) -> bool:
        world = self._world
        name = self._rng.choice(world.names)
        direction = self._rng.choice(("both", "both", "inbound", "outbound"))
        world.trace.add(world.clock.now_us, "BLACKHOLE", name, direction)
        for peer in self._peers_of(name):
            source, target = (peer, name) if direction == "inbound" else (name, peer)
            world.network.blackhole(source, target, one_way=direction != "both")
        self._schedule_recovery(self._faults.cut_ms, self._heal)
        return True

    def _partial(self) -> bool:
        if len(self._world.names) < 2:
            return False
        source, target = self._rng.sample(self._world.names, 2)
        self._world.trace.add(self._world.clock.now_us, "CUT", source, "<->", target)
        self._world.network.cut(source, target)
        self._schedule_recovery(self._faults.cut_ms, self._heal)
        return True

    def _loss(self) -> bool:
        name = self._rng.choice(self._world.names)
        probability = self._rng.choice((0.1, 0.3, 0.6))
        self._world.trace.add(self._world.clock.now_us, "LOSS", name, probability)
        for peer in self._peers_of(name):
            self._world.network.lose(name, peer, probability)
        self._schedule_recovery(self._faults.cut_ms, self._heal)
        return True

    def _peers_of(self, name: str) -> list[str]:
        return [peer for peer in self._world.names if peer != name]

    def _wall_jump(self) -> bool:
        name = self._rng.choice(self._world.names)
        offset_ms = self._rng.choice((-3_600_000, -5_000, -500, 500, 5_000, 3_600_000))
        self._world.trace.add(self._world.clock.now_us, "WALL_JUMP", name, offset_ms)
        self._world.wall_offset_ms[name] += offset_ms
        return True

    def _heal(self) -> None:
        self._world.trace.add(self._world.clock.now_us, "HEAL")
        self._world.network.heal_all()
