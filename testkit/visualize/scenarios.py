"""Visualize scenario files, which are JSON scripts of steps to run on a service's protocol code.

This module implements `--step` and `--html` for each service's scenario runner,
tests/scenarios/run.py. The `show.py` next to the runner must define `record(scenario, recording)`,
which plays one scenario and returns the reason for its failure, if any. A scenario with a
`subject`, such as "ring", is not about the service's cluster, and is played by `show_SUBJECT.py`.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from testkit.sim.loading import ROOT, SERVICES, load
from testkit.visualize import options
from testkit.visualize.recording import Recording

type Scenario = dict[str, Any]
MAX_STORY_FRAMES: Final = 20_000  # A story from the playground can be long.


def runner_directory(service: str) -> Path:
    """Return the directory of the scenario runner of a service, such as "lock"."""
    return ROOT / SERVICES[service] / "tests" / "scenarios"


def read(path: Path) -> list[Scenario]:
    """Return the scenarios in a JSON file, or raise ValueError if the file is invalid."""
    try:
        document = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise ValueError(f"{path}: {error}") from error
    scenarios = document if isinstance(document, list) else [document]
    if not all(isinstance(item, dict) and {"id", "steps"} <= item.keys() for item in scenarios):
        raise ValueError(f"{path}: every scenario needs the keys id and steps")
    return scenarios


def record(runner_dir: Path, scenario: Scenario, args: argparse.Namespace) -> Recording:
    """Play a scenario with the runner in `runner_dir` and return its recording."""
    title, source = scenario.get("title", scenario["id"]), scenario.get("source", "")
    recording = options.new_recording(args, str(title), str(source))
    recording.name = str(scenario["id"])
    players = {file.stem.removeprefix("show_"): file for file in runner_dir.glob("show_*.py")}
    subject = scenario.get("subject")
    if subject not in (None, *players):
        available = ", ".join(sorted(players)) or "none"
        recording.failure = f"at step 0: unknown subject {subject!r}; available: {available}"
        return recording
    play = load(str(runner_dir / "show.py" if subject is None else players[subject])).record
    try:
        with options.tracing(args, recording):
            recording.failure = play(scenario, recording) or ""
    except (LookupError, TypeError, ValueError, AttributeError) as error:  # A malformed step.
        recording.failure = f"error after the last step shown: {type(error).__name__}: {error}"
    return recording


def main(runner_dir: Path, argv: Sequence[str]) -> int:
    """Run the command line of the runner in `runner_dir` and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="run.py",
        description="Run scenario files. By default, print the result of each scenario.",
    )
    parser.add_argument(
        "paths", nargs="+", type=Path, metavar="PATH", help="scenario file or directory"
    )
    parser.add_argument("--only", metavar="ID", help="show only the scenario with this ID")
    options.add_arguments(parser)
    args = parser.parse_intermixed_args(argv)
    files = [
        file
        for path in args.paths
        for file in (sorted(path.rglob("*.json")) if path.is_dir() else [path])
    ]
    try:
        scenarios = [scenario for file in files for scenario in read(file)]
    except ValueError as error:
        parser.error(str(error))
    selected = [scenario for scenario in scenarios if args.only in (None, scenario["id"])]
    if not selected:
        available = ", ".join(str(scenario["id"]) for scenario in scenarios) or "none"
        parser.error(f"no such scenario; available: {available}")
    return options.present(args, [record(runner_dir, scenario, args) for scenario in selected])
