"""Replays scenario files against the replication core: ``python tests/scenarios/run.py PATH…``.

The format is in README.md beside this file. Prints ``ID ok`` or ``ID FAILED at step N: why``, then
``N passed, M failed``; exits 0 only if all passed. The invariants run after every step.

`--step` or `--html FILE` shows each message and what every node knows; `--only ID` picks one.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
for folder in (HERE.parent, HERE.parents[1]):
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))

from queue_support.scenarios.steps import STEPS, ScenarioError, Steps  # noqa: E402 - the path comes first


def play(scenario: dict[str, Any], cluster_of: Callable[[Any], Steps] = Steps) -> str | None:
    """None if it passed, else ``at step N: why`` (steps count from 1)."""
    cluster = cluster_of(scenario.get("config", {}))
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


def files(paths: Sequence[str]) -> list[Path]:
    """The scenario files under these paths, in order of name."""
    found: list[Path] = []
    for path in map(Path, paths):
        found.extend(sorted(path.rglob("*.json")) if path.is_dir() else [path])
    return found


def show(argv: Sequence[str]) -> int:
    """`--step` and `--html FILE`; only they need the test kit."""
    sys.path.append(str(HERE.parents[2]))
    from testkit.visualize.scenarios import main as show_main

    return show_main(HERE, argv)


def main(argv: Sequence[str]) -> int:
    if any(word.startswith("-") for word in argv):
        return show(argv)
    passed = failed = 0
    for path in files(argv or [str(Path(__file__).parent)]):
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
