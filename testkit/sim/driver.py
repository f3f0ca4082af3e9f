"""Run a simulation scenario for one seed or for many.

A run has these phases:

1. Start all nodes and call `harness.begin()`.
2. Inject faults for `duration_ms`.
3. Heal all faults, restart all nodes, and run undisturbed for `settle_ms`.
4. Call `harness.finish()`.

Throughout the run, `harness.check(name)` is called after every event that node `name` handles. A
failure reports the command that replays it.
"""

import os
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from multiprocessing import get_all_start_methods, get_context
from pathlib import Path
from random import Random
from typing import Any, Protocol

from testkit.sim.coverage import Coverage
from testkit.sim.disk import DiskSettings
from testkit.sim.faults import NO_FAULTS, FaultPlan, Faults
from testkit.sim.network import LinkSettings
from testkit.sim.trace import Trace
from testkit.sim.world import Host, Node, World

MIN_PARALLEL_SEEDS = 8  # With fewer seeds, starting the workers takes longer than it saves.


class Harness[N: Node]:
    """The service-specific part of a simulation. Each run creates one instance.

    Subclasses must override `build()`. The other methods are optional.
    """

    def __init__(self, world: World[N]) -> None:
        self.world = world

    def build(self, host: Host) -> N:
        """Create the node object for one incarnation. Its `start()` method is called next."""
        raise NotImplementedError

    def begin(self) -> None:
        """Spawn clients and schedule scripted faults."""

    def check(self, name: str) -> None:
        """Check invariants after an event at node `name`, and raise AssertionError if one fails.

        The node may be down if the event made it halt.
        """

    def finish(self) -> None:
        """Check the whole run, such as its history and convergence, after the settle period."""


@dataclass(frozen=True, slots=True)
class Scenario[N: Node]:
    """The definition of a simulation.

    Attributes:
        name: Name used in reports and on the command line.
        nodes: Names of the nodes.
        harness: Factory for the harness.
        duration_ms: Length of the period with faults.
        settle_ms: Length of the fault-free period at the end.
        faults: Which faults to inject.
        links: Candidate network settings. Each run picks one at random.
        disk: Settings for every node's disk.
        wire: Function applied to every message, typically to pass it through the real codec.
        reset_hints: Whether the peers of a crashed node see their connection reset.
        max_events: Number of events after which the run fails as a livelock.
    """

    name: str
    nodes: tuple[str, ...]
    harness: Callable[[World[N]], Harness[N]]
    duration_ms: float = 5_000
    settle_ms: float = 3_000
    faults: Faults = NO_FAULTS
    links: Sequence[LinkSettings] = (LinkSettings(),)
    disk: DiskSettings = field(default_factory=DiskSettings)
    wire: Callable[[Any], Any] | None = None
    reset_hints: bool = True
    max_events: int = 500_000


@dataclass(frozen=True, slots=True)
class Result:
    """The statistics of a successful run."""

    seed: int
    events: int
    coverage: Coverage
    fingerprint: int


class SimFailure(AssertionError):
    """A run that violated an invariant. `seed` replays it, and `report` holds its last events."""

    def __init__(
        self, scenario: str, seed: int, reason: str, report: str, where: str = "SERVICE"
    ) -> None:
        super().__init__(scenario, seed, reason, report, where)
        self.scenario = scenario
        self.where = where  # The target to pass to `python -m testkit.sim`.
        self.seed = seed
        self.reason = reason
        self.report = report

    def __str__(self) -> str:
        # Print the headline twice: summaries show the first line, and people read the end of a log.
        headline = f"{self.scenario} seed {self.seed}: {self.reason}"
        replay = (
            f"replay: python -m testkit.sim {self.where}:{self.scenario}"
            f" --seed {self.seed} --verbose"
        )
        return f"{headline}\n{self.report}\n{headline}\n{replay}"


class Watcher(Protocol):
    """An observer of a run. It must not modify the world."""

    def begin(self, world: World[Any]) -> None:
        """Handle the start of a run, before the first node starts."""

    def after_step(self) -> None:
        """Handle a step of the clock, including a step that violated an invariant."""


def run[N: Node](
    scenario: Scenario[N],
    seed: int,
    *,
    verbose: bool = False,
    fingerprint: bool = False,
    watcher: Watcher | None = None,
) -> Result:
    """Run a scenario with one seed.

    Args:
        scenario: The scenario to run.
        seed: The seed that determines the run.
        verbose: Print every event.
        fingerprint: Compute a checksum of all events, which slows the run down.
        watcher: An observer to call after every step.

    Raises:
        SimFailure: An invariant was violated or a node raised an exception.
    """
    trace = Trace(verbose=verbose, fingerprint=fingerprint)
    rng = Random(f"{seed}/run")
    harness: Harness[N]
    world: World[N] = World(
        seed,
        scenario.nodes,
        lambda host: harness.build(host),
        check=lambda name: harness.check(name),
        link=rng.choice(scenario.links),
        disk=scenario.disk,
        wire=scenario.wire,
        drift_ppm=scenario.faults.drift_ppm,
        reset_hints=scenario.reset_hints,
        trace=trace,
    )
    harness = scenario.harness(world)
    plan = FaultPlan(world, scenario.faults)
    if watcher is not None:
        watcher.begin(world)
    try:
        for name in scenario.nodes:
            world.start(name)
        harness.begin()
        plan.begin()
        _run_until(world, scenario.duration_ms, scenario.max_events, watcher)
        plan.stop()
        world.network.configure(LinkSettings(slow=0.0))
        world.heal_everything()
        _run_until(world, scenario.duration_ms + scenario.settle_ms, scenario.max_events, watcher)
        harness.finish()
    except Exception as error:
        stack = traceback.format_exc(limit=-4) if not _is_self_explanatory(error) else ""
        reason = str(error) or type(error).__name__
        summary = f"at {world.clock.now_ms:.3f} ms, event {world.events}: {reason}"
        report = f"{trace.tail()}\n{stack}"
        raise SimFailure(
            scenario.name, seed, summary, report, _find_defining_file(scenario)
        ) from error
    world.coverage.update({f"net_{key}": count for key, count in world.network.counters.items()})
    world.coverage.hit("runs")
    world.coverage.hit("events", world.events)
    return Result(seed, world.events, world.coverage, trace.fingerprint)


def _find_defining_file(scenario: Scenario[Any]) -> str:
    """Return the path of the file that defines `scenario`, for use in a replay command.

    Test modules rank last, because they usually only import the scenario. If no module contains the
    scenario, the result is the placeholder "SERVICE".
    """
    root = Path(__file__).resolve().parents[2]
    candidates = [
        Path(file).resolve()
        for module in list(sys.modules.values())
        if (file := getattr(module, "__file__", None))
        and any(value is scenario for value in vars(module).values())
    ]
    candidates.sort(key=lambda path: path.name.startswith("test_"))
    if not candidates:
        return "SERVICE"
    file = candidates[0]
    return file.relative_to(root).as_posix() if file.is_relative_to(root) else file.as_posix()


def _run_until(
    world: World[Any], until_ms: float, max_events: int, watcher: Watcher | None
) -> None:
    """Run the simulation until the virtual time `until_ms`, and fail if it is in a livelock."""
    until_us = round(until_ms * 1000)
    step = world.clock.step if watcher is None else _step_with_watcher(world, watcher)
    while step(until_us):
        if world.events > max_events:
            raise AssertionError(
                f"more than {max_events} events: either the cluster is in a livelock or "
                "max_events is too low"
            )


def _step_with_watcher(world: World[Any], watcher: Watcher) -> Callable[[int], bool]:
    """Return a replacement for `Clock.step()` that calls the watcher after every step."""

    def step(until_us: int) -> bool:
        try:
            return world.clock.step(until_us)
        finally:
            watcher.after_step()

    watcher.after_step()  # Report changes that were made to the world since the last step.
    return step


def _is_self_explanatory(error: Exception) -> bool:
    """Return whether `error` is an assertion with a message, which needs no traceback."""
    return isinstance(error, AssertionError) and bool(str(error))


def seeds(default: int) -> range:
    """Return the range of seeds that a test should run.

    The range starts at `SIM_SEED_FROM`, or 0. Its length is `SIM_SEEDS`, or `default`.
    """
    first_seed = int(os.environ.get("SIM_SEED_FROM", "0"))
    return range(first_seed, first_seed + int(os.environ.get("SIM_SEEDS", str(default))))


def run_many(scenario: Scenario[Any], numbers: Iterable[int], workers: int = 2) -> Coverage:
    """Run a scenario for each seed in `numbers`, in parallel, and return the total coverage.

    The workers are forked, so a scenario may contain closures. The seeds run in the current process
    if fork is unavailable, as on Windows, or if parallelism would not pay off.

    Raises:
        SimFailure: A run failed. If several fail, the one earliest in `numbers` is reported.
    """
    numbers = list(numbers)
    total = Coverage()
    if workers < 2 or len(numbers) < MIN_PARALLEL_SEEDS or "fork" not in get_all_start_methods():
        for seed in numbers:
            total.update(run(scenario, seed).coverage)
        return total
    chunk_size = max(1, min(50, len(numbers) // (workers * 4)))
    chunks = [numbers[start : start + chunk_size] for start in range(0, len(numbers), chunk_size)]
    with ProcessPoolExecutor(
        workers, mp_context=get_context("fork"), initializer=_init_worker, initargs=(scenario,)
    ) as pool:
        with warnings.catch_warnings():
            # A test process has other threads, but a simulation shares no lock with them.
            warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
            futures = [pool.submit(_run_chunk, chunk) for chunk in chunks]
        for future in futures:
            result = future.result()
            if isinstance(result, SimFailure):
                pool.shutdown(cancel_futures=True)
                raise result
            total.update(result)
    return total


# The scenario of a worker process. It is inherited through fork, since closures cannot be pickled.
_worker_scenario: list[Scenario[Any]] = []


def _init_worker(scenario: Scenario[Any]) -> None:
    _worker_scenario[:] = [scenario]


def _run_chunk(chunk: list[int]) -> Coverage | SimFailure:
    """Run a chunk of seeds in a worker process and return their total coverage.

    A failure is returned instead of raised, because raising it would print it twice.
    """
    total = Coverage()
    for seed in chunk:
        try:
            total.update(run(_worker_scenario[0], seed).coverage)
        except SimFailure as failure:
            return failure
    return total


def run_and_report(
    scenarios: Sequence[Scenario[Any]], first_seed: int, count: int, *, verbose: bool
) -> int:
    """Run scenarios for the command line, print the results and return the exit code."""
    for scenario in scenarios:
        started = time.perf_counter()
        try:
            if count == 1:
                coverage = run(scenario, first_seed, verbose=verbose).coverage
            else:
                coverage = run_many(scenario, range(first_seed, first_seed + count))
        except SimFailure as failure:
            print(failure, file=sys.stderr)
            return 1
        print(f"{scenario.name}: {count} seed(s) ok in {time.perf_counter() - started:.1f} s")
        print(coverage.table())
    return 0
