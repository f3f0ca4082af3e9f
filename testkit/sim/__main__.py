"""Replay one seed of a simulation, or run many seeds.

The target is a service (`lock`, `queue`, `cache` or `secure`), the path of a Python file, or a
module name. A service name selects that service's tests/sim/harness.py. Append `:NAME` to select
one scenario by its name or its variable name. By default, all scenarios run.

`--step` and `--html` visualize one seed of the first selected scenario.
"""

import argparse
import re
import sys

from testkit.sim.driver import Scenario, run_and_report
from testkit.sim.loading import load, scenarios
from testkit.visualize import options, simulation


def split_target(text: str) -> tuple[str, str]:
    """Split `TARGET:NAME` into the target and the scenario name, which may be empty.

    The colon after a Windows drive letter belongs to the target.
    """
    drive_length = 2 if re.match(r"[A-Za-z]:[\\/]", text) else 0
    target, _, name = text[drive_length:].partition(":")
    return text[:drive_length] + target, name


def main() -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m testkit.sim", description=__doc__)
    parser.add_argument("target", help="service, file or module, optionally followed by :NAME")
    parser.add_argument("--seed", type=int, default=0, help="first (or only) seed to run")
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds to run")
    parser.add_argument("--verbose", action="store_true", help="print every event of a single seed")
    options.add_arguments(parser)
    parser.add_argument(
        "--from_ms", type=float, default=0, help="start the visualization at this virtual time"
    )
    arguments = parser.parse_args()
    target, name = split_target(arguments.target)
    try:
        available_scenarios = scenarios(target)
        selected_scenarios = list(available_scenarios.values())
        if name:
            scenario = available_scenarios.get(name) or getattr(load(target), name, None)
            if not isinstance(scenario, Scenario):
                parser.error(
                    f"no scenario {name!r} in {target}; available: {', '.join(available_scenarios)}"
                )
            selected_scenarios = [scenario]
    except (FileNotFoundError, ImportError) as error:
        parser.error(str(error))
    if not selected_scenarios:
        parser.error(f"{target} defines no scenarios")
    if arguments.step or arguments.html:
        if arguments.seeds != 1:
            parser.error("--step and --html show a single seed; use --seed N instead of --seeds")
        title = f"Simulation {target}:{selected_scenarios[0].name}"
        recording = options.new_recording(arguments, title, f"seed {arguments.seed}")
        view = simulation.load_view(target)
        with options.tracing(arguments, recording):
            simulation.record(
                selected_scenarios[0], arguments.seed, recording, view, arguments.from_ms
            )
        if not recording.frames and not recording.failure:
            parser.error(f"the run ends before --from_ms={arguments.from_ms:g}")
        return options.present(arguments, [recording])
    return run_and_report(
        selected_scenarios, arguments.seed, arguments.seeds, verbose=arguments.verbose
    )


if __name__ == "__main__":
    sys.exit(main())
