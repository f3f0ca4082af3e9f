"""Replay scenario files against the replication core.

A scenario is a JSON script that drives a small cluster of replication cores step by step. Use one
to reproduce an exact sequence of crashes, lost frames and slow disks.

Usage: `python tests/scenarios/run.py [PATH...]`

Each path is a JSON file or a directory, and the default is this directory. The invariants in
`tests/queue_support/replication_invariants.py` are checked after every step. The script prints
`ID ok` or `ID FAILED at step N: reason` for each scenario, then the totals, and exits with 0 only
if all passed.

`--step` or `--html FILE` shows every message and the state of every node. `--only ID` selects one
scenario.

A file contains one scenario or a list of scenarios:

    {"id": "acked-stays-gone", "source": "nats #6036", "config": {"nodes": 3, "founding_ms": 3000},
     "steps": [["wait", 500], ["produce", 0, "a"], ["settle"], ["ack", 0, "a"], ["settle"],
               ["crash", 0], ["wait", 1500], ["expect", {"owner": 1, "held": {"1": []}}]]}

The nodes start with empty disks and replicate one partition. Nodes with lower numbers are preferred
as the leader. Writes are durable immediately, and frames stay in flight until a step delivers them.

All keys of `config` are optional:

* `nodes`: The total number of nodes, including those that join later. Default: 3.
* `founders`: The number of nodes that bootstrap the cluster. Default: `nodes`.
* `ring`: Whether the ring can change. Default: `true` if `founders` is less than `nodes`.
* `copies`: The replication factor when the ring can change. Default: 3.
* `auto_heartbeats`: Whether heartbeats arrive after each step, unless they are queued behind
  another frame. Default: `false`.
* `founding_ms`: The time after which a majority of nodes may bootstrap. Default: 3000, or never
  with `ring`.

These are the steps and their arguments:

* `wait ms`: Advance time in ticks of 25 ms and deliver all frames.
* `timeout`: Advance time until a timer has an effect, for at most 2 s. Only heartbeats are
  delivered.
* `sleep ms`: Advance time while all nodes are paused.
* `tick n`: Run the timer of node `n`.
* `settle`: Deliver frames until none is in flight.
* `deliver a b`: Deliver all frames from `a` to `b`.
* `deliver_one a b`, `deliver_last a b`: Deliver the oldest or the newest frame from `a` to `b`.
* `duplicate a b`: Duplicate the oldest frame from `a` to `b`.
* `drop a b`, `drop_one a b`: Discard all frames, or the oldest frame, from `a` to `b`.
* `cut a b`, `heal a b`: Break or restore the link from `a` to `b`. A broken link loses frames.
* `cut_both a b`, `heal_both a b`: Break or restore both directions.
* `isolate n`, `heal_all`: Break all links to and from `n`, or restore all links.
* `crash n`: Cut the node's power. Its peers notice the lost connection.
* `restart n`: Start the node from its disk.
* `stop n`: Make the node hand over its leadership, as on SIGTERM.
* `wipe n`: Crash the node and erase its log.
* `forget_ring n`: Erase the stored ring of a stopped node.
* `corrupt n "AppendRecord"`: Make the first record of this type unreadable at the next restart.
* `damage n "a"`: Make the body of message `"a"` unreadable now.
* `hold_sync n`, `sync n`, `release_sync n`: Suspend syncing, sync once, or resume syncing.
* `produce n "a" …`: Produce the messages as one batch. The outcome is named `"a"`.
* `ack n "a"`: Acknowledge a message. The outcome is named `"ack a"`.
* `join at n`, `leave at n`: Ask node `at` to add or remove node `n`. The outcome, named `"join n"`
  or `"leave n"`, is `accepted` or `refused`.
* `say "text"`: Show a caption in the step-by-step viewer.

Joining nodes are numbered in order and start as soon as they are admitted. The last `copies`
members of the ring hold the partition.

The `expect` step takes an object with the expected values of any of these keys:

* `owner`: The node that may deliver messages, or `null`.
* `outcome`: For each named operation: `ok`, `pending`, `refused` or `unknown`.
* `held`: For each node, the names of its unacked messages. This also works while the node is down.
* `status`: For each node: `empty`, `voter` or `recovering`.
* `ring`: For each node, the committed ring version, or 0 while the node is down.
* `replicas`: For each node, the replicas named by its latest seal.
* `in_flight`: The number of frames on each link, such as `{"0>1": 2}`.
"""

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
    sys.path.insert(0, str(HERE.parents[2]))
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
