"""Replay scenario files against the replication core.

Usage: `python tests/scenarios/run.py PATH...`

The README.md in this directory describes the format. The invariants are checked after every step.
The script prints `ID ok` or `ID FAILED at step N: reason` for each scenario, then the totals, and
exits with 0 only if all passed.

`--step` or `--html FILE` shows every message and the state of every node. `--only ID` selects one
scenario.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
for directory in (HERE.parent, HERE.parents[1]):
    if str(directory) not in sys.path:
        sys.path.insert(0, str(directory))

from queue_support.scenarios.steps import STEPS, ScenarioError, Steps  # noqa: E402 - Needs the path above.


def play(scenario: dict[str, Any], cluster_factory: Callable[[Any], Steps] = Steps) -> str | None:
    """Run a scenario. Return None if it passed, or `at step N: reason`, counting from 1."""
    if scenario.get("subject"):
        return "at step 0: a scenario with a subject runs only with --step or --html"
    cluster = cluster_factory(scenario.get("config", {}))
    for number, step in enumerate(scenario["steps"], 1):
        name, *arguments = step
        if name not in STEPS:
            return f"at step {number}: unknown step {name!r}"
        try:
            cluster.step(name, *arguments)
            cluster.check()
        except (ScenarioError, AssertionError) as error:
            return f"at step {number} {json.dumps(step)}: {error}"
    return None


def find_scenario_files(paths: Sequence[str]) -> list[Path]:
    """Return the scenario files under the given paths, sorted by name within each directory."""
    scenario_files: list[Path] = []
    for path in map(Path, paths):
        scenario_files.extend(sorted(path.rglob("*.json")) if path.is_dir() else [path])
    return scenario_files


def show(argv: Sequence[str]) -> int:
    """Handle `--step` and `--html FILE`, the only options that need testkit."""
    sys.path.append(str(HERE.parents[2]))
    from testkit.visualize.scenarios import main as show_main

    return show_main(HERE, argv)


def main(argv: Sequence[str]) -> int:
    """Run the command line and return the exit code."""
    if any(argument.startswith("-") for argument in argv):
        return show(argv)
    passed = failed = 0
    for path in find_scenario_files(argv or [str(Path(__file__).parent)]):
        document = json.loads(path.read_text("utf-8"))
        for scenario in document if isinstance(document, list) else [document]:
            problem = play(scenario)
            print(f"{scenario['id']} " + ("ok" if problem is None else f"FAILED {problem}"))
            passed += problem is None
            failed += problem is not None
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
