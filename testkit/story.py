"""Play a story step by step. This command also implements `make story`.

A story is a scenario with captions, defined in a service's tests/scenarios/stories.json and run on
the real protocol code. Without a name, the command lists the stories. The name `all` selects every
story.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from testkit.sim.loading import ROOT, SERVICES
from testkit.visualize import options, scenarios


def load_stories() -> dict[str, tuple[Path, scenarios.Scenario]]:
    """Return every story by name, together with the directory of its scenario runner."""
    files = [ROOT / each / "tests" / "scenarios" / "stories.json" for each in SERVICES.values()]
    return {
        scenario["id"]: (file.parent, scenario)
        for file in files
        if file.is_file()
        for scenario in scenarios.read(file)
    }


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    known = load_stories()
    parser = argparse.ArgumentParser(prog="python -m testkit.story", description=__doc__)
    parser.add_argument("name", nargs="?", choices=[*known, "all"], metavar="NAME")
    options.add_arguments(parser)
    given = parser.parse_args(argv)
    if not (given.name or given.html):
        sys.stdout.write(
            "".join(f"{name:<22} {one['title']}\n" for name, (_, one) in known.items())
        )
        return 0
    chosen = [known[given.name]] if given.name in known else known.values()
    return options.present(given, [scenarios.record(*story, given) for story in chosen])


if __name__ == "__main__":
    sys.exit(main())
