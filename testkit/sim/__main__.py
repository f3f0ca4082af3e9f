"""`python -m testkit.sim WHAT [--seed N] [--seeds N] [--verbose]`: replay one seed, or run many.

WHAT is `lock`, `queue`, `cache` or `secure` (the service's tests/sim/harness.py), a path to a .py
file, or a module; each may end in `:NAME`, a scenario's name or variable (default: all of them).
`--step` and `--html FILE` show one seed of one scenario (default: the first) to people.
"""

from __future__ import annotations

import argparse
import re
import sys

from testkit.sim.driver import Scenario, main_run
from testkit.sim.loading import load, scenarios
from testkit.visualize import options, simulation


def split(text: str) -> tuple[str, str]:
    """WHAT and NAME (empty: all). The colon of a drive, `Z:\\sim.py`, is part of WHAT."""
    drive = 2 if re.match(r"[A-Za-z]:[\\/]", text) else 0
    what, _, name = text[drive:].partition(":")
    return text[:drive] + what, name


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m testkit.sim", description=__doc__)
    parser.add_argument("what")
    parser.add_argument("--seed", type=int, default=0, help="the first (or only) seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds")
    parser.add_argument("--verbose", action="store_true", help="print every event of one seed")
    options.add(parser)
    parser.add_argument("--from_ms", type=float, default=0, help="show the run from this time on")
    arguments = parser.parse_args()
    what, name = split(arguments.what)
    try:
        found = scenarios(what)
        chosen = list(found.values())
        if name:
            one = found.get(name) or getattr(load(what), name, None)
            if not isinstance(one, Scenario):
                parser.error(f"no scenario {name!r} in {what}; there are: {', '.join(found)}")
            chosen = [one]
    except (FileNotFoundError, ImportError) as error:
        parser.error(str(error))
    if not chosen:
        parser.error(f"no scenario in {what}")
    if arguments.step or arguments.html:
        if arguments.seeds != 1:
            parser.error("--step and --html show one seed: --seed N")
        title = f"Simulation {what}:{chosen[0].name}"
        recording = options.recording(arguments, title, f"seed {arguments.seed}")
        view = simulation.view_of(what)
        simulation.record(chosen[0], arguments.seed, recording, view, arguments.from_ms)
        if not recording.frames and not recording.failure:
            parser.error(f"the run is over before --from_ms={arguments.from_ms:g}")
        return options.present(arguments, [recording])
    return main_run(chosen, arguments.seed, arguments.seeds, verbose=arguments.verbose)


if __name__ == "__main__":
    sys.exit(main())
