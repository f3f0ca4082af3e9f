"""The parts from which each lab's stages are built: examples, scenarios and simulations."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from testkit.playground.protocol import load_protocol
from testkit.sim import SimFailure, loading, run
from testkit.visualize import Recording, Row, scenarios
from testkit.visualize.simulation import Recorder, load_view

REPLAY_MS: Final = 300  # How much of a failed simulation the viewer shows.


@dataclass(frozen=True, slots=True)
class Check:
    """One rule, and a test of it.

    Attributes:
        rule: The rule, as a sentence for the student.
        run: Records its events, and raises an exception if the rule is broken. The grader calls it
            a second time after a failure, in order to trace the code.
        functions: The student's functions that must be wrong if this check is the first to fail.
            It is empty if the rule or the failing call already names them.
    """

    rule: str
    run: Callable[[Recording], None]
    functions: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Stage:
    """A group of checks that needs only the functions of this stage and of the earlier ones.

    Only the first failure is shown. A check of one rule therefore precedes every scenario that
    depends on that rule, and a check of one function precedes those of its callers.

    With `needs_all`, it runs only if all earlier stages have passed.
    """

    title: str
    checks: Sequence[Check]
    needs_all: bool = False


def checks_of(functions: str | tuple[str, ...], *checks: Check) -> list[Check]:
    """Return the checks, marked so that a failure names the given function or functions."""
    names = (functions,) if isinstance(functions, str) else functions
    return [replace(check, functions=names) for check in checks]


def require(condition: object, problem: str) -> None:
    """Fail the check unless `condition` holds."""
    if not condition:
        raise AssertionError(problem)


def expect_call(
    recording: Recording,
    description: str,
    call: Callable[[], object],
    expected: object,
    rows: Mapping[str, Row],
) -> None:
    """Record one call, with its input as `rows`, and compare its result with `expected`."""
    recording.frames.clear()  # The calls are independent, so only a failing one is worth showing.
    try:
        actual = call()
        recording.note(f"result: {actual!r}")
    except BaseException as error:
        error.add_note(f"Call: {description}")
        raise
    finally:
        recording.frame(description, rows)
    is_correct = (bool(actual) if isinstance(expected, bool) else actual) == expected
    require(is_correct, f"{description} is {actual!r}, but must be {expected!r}")


class Scripts:
    """A factory for checks that play scenarios on one service's scripted cluster."""

    def __init__(self, service: str) -> None:
        self._start = load_protocol(service).start
        self._scenarios = {
            scenario.get("id"): scenario
            for file in scenarios.runner_directory(service).glob("*.json")
            for scenario in json.loads(file.read_text(encoding="utf-8"))
        }

    def existing(self, rule: str, *ids: str) -> list[Check]:
        """Return one check for each of the service's own scenarios with the given IDs."""
        return [self._check(rule, self._scenarios[name]) for name in ids]

    def new(self, rule: str, *steps: list[Any] | Callable[[Any], None], **setup: object) -> Check:
        """Return a check that plays `steps`. A step may be a function that takes the player."""
        return self._check(rule, {"id": "lab", "steps": steps, **setup})

    def _check(self, rule: str, scenario: scenarios.Scenario) -> Check:
        def play(recording: Recording) -> None:
            player = self._start({**scenario, "steps": []}, recording)
            for step in scenario["steps"]:
                if callable(step):
                    step(player)
                else:
                    player.play(step)

        return Check(rule, play)


class _Simulation:
    """One seed of a simulation. A second run records the time shortly before the failure."""

    def __init__(self, service: str, name: str, seed: int) -> None:
        self._view = load_view(service)
        self._scenario = loading.scenarios(service)[name]
        self._seed = seed
        self._from_ms = float("inf")

    def __call__(self, recording: Recording) -> None:
        recording.legend = self._view.LEGEND
        recorder = Recorder(recording, self._view, self._from_ms)
        try:
            run(self._scenario, self._seed, watcher=recorder)
        except SimFailure as failure:
            self._from_ms = recorder.now_ms - REPLAY_MS
            raise (failure.__cause__ or failure) from None


def random_faults(rule: str, service: str, **seed_counts: int) -> Stage:
    """Return the stage that runs the named simulations, each with the given number of seeds."""
    checks = [
        Check(rule, _Simulation(service, name, seed))
        for name, count in seed_counts.items()
        for seed in range(count)
    ]
    # A few seeds miss many bugs, so passing them proves nothing about code with a known failure.
    return Stage("Random faults", checks, needs_all=True)
