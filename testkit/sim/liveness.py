"""The check that a cluster starts, serves and fails over at every supported time scale.

Each service implements `LivenessCheck` for its simulated cluster of real nodes.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random

from testkit.sim.machines import Machine
from testkit.sim.streams import StreamLoop
from testkit.sim.time_scale import FAST, TimeScale

FAULTS = ("kill", "freeze", "cut")
POLL_INTERVAL_S = 0.5
# A stage may take a fixed time and a multiple of `TimeScale.step_s`.
STAGE_BASE_S = 15.0
STAGE_STEPS = 200
PACE_STEPS = 10


async def pace_client(loop: StreamLoop, machine_count: int) -> None:
    """Pause a workload's client in proportion to the time scale.

    Clients with short timeouts would otherwise add so many unknown outcomes to the history that
    the linearizability checker could not finish.
    """
    if step_s := loop.time_scale.step_s(machine_count):
        await asyncio.sleep(PACE_STEPS * step_s)


class LivenessCheck(ABC):
    """A sequence of stages, each of which must end within `limit_s`.

    Attributes:
        machines: The machines that form the cluster.
        durations_s: How long each stage has taken, by its name.
    """

    def __init__(self, loop: StreamLoop, machines: Sequence[Machine]) -> None:
        self.loop = loop
        self.machines = machines
        self.durations_s: dict[str, float] = {}

    @abstractmethod
    async def is_ready(self) -> bool:
        """Return whether all nodes are ready, so that the cluster can afford to lose one."""

    @abstractmethod
    async def find_leader(self) -> Machine | None:
        """Return the machine on which `use` depends, or None if there is none at the moment."""

    @abstractmethod
    async def use(self) -> None:
        """Write with the shipped client, and check that the previous call's write is intact."""

    async def replace_leader(self, leader: Machine) -> None:  # noqa: B027 - optional
        """Do the operator's part of a failover, if there is one."""

    @property
    def limit_s(self) -> float:
        """The time that one stage may take at the current time scale."""
        return STAGE_BASE_S + STAGE_STEPS * self.loop.time_scale.step_s(len(self.machines))

    async def run_all(self, scale: TimeScale) -> None:
        """Start a new cluster, fail over after each kind of fault, and restart the cluster."""
        self.loop.time_scale = scale
        await self._start("start")
        for fault in FAULTS:
            await self._fail_over(fault)
        await self._restart()

    async def run_random(self, seed: int, *, can_fail_over: bool = True) -> None:
        """Slow a running cluster down to a random time scale, for one failover or restart."""
        # With the run's own generator, every change to a node would alter the scale, and with it
        # the cost of the run.
        rng = Random(f"{type(self).__name__} {seed}")
        await self._start("start")
        self.loop.time_scale = TimeScale.draw(rng)
        await self._start("slowdown")
        fault = rng.choice((*FAULTS, None)) if can_fail_over else None
        await (self._fail_over(fault) if fault else self._restart())
        async with self._stage("speedup"):
            self.loop.time_scale = FAST
            await self.use()
            await self._until_ready()

    async def _start(self, stage: str) -> None:
        async with self._stage(stage):
            for machine in self.machines:
                machine.start()
            await self._until_ready()
        async with self._stage(f"use after {stage}"):
            await self.use()

    async def _restart(self) -> None:
        for machine in self.machines:
            machine.kill()
        await self._start("restart")

    async def _fail_over(self, fault: str) -> None:
        async with self._stage(f"before {fault}"):
            while not (await self.is_ready() and (leader := await self.find_leader())):  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(POLL_INTERVAL_S)
        process = leader.process
        assert process is not None
        if fault == "kill":
            leader.kill()
        elif fault == "freeze":
            process.pause()
        else:
            for machine in self.machines:
                self.loop.net.blackhole_between(leader.name, machine.name)
        async with self._stage(fault):
            await self.replace_leader(leader)
            await self.use()
        process.resume()
        self.loop.net.heal()
        await self._start(f"end of {fault}")

    async def _until_ready(self) -> None:
        while not await self.is_ready():  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(POLL_INTERVAL_S)

    @asynccontextmanager
    async def _stage(self, name: str) -> AsyncIterator[None]:
        started_s, scale = self.loop.time(), self.loop.time_scale
        try:
            async with asyncio.timeout(self.limit_s):
                yield
        except Exception as error:
            error.add_note(
                f"stage {name!r} at {scale}, {started_s:.1f} to {self.loop.time():.1f} s"
            )
            raise
        self.durations_s[name] = self.loop.time() - started_s
