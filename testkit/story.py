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
    files = [
        ROOT / service / "tests" / "scenarios" / "stories.json" for service in SERVICES.values()
    ]
    return {
        scenario["id"]: (file.parent, scenario)
        for file in files
        if file.is_file()
        for scenario in scenarios.read(file)
    }


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    stories = load_stories()
    parser = argparse.ArgumentParser(prog="python -m testkit.story", description=__doc__)
    parser.add_argument("name", nargs="?", choices=[*stories, "all"], metavar="NAME")
    options.add_arguments(parser)
    args = parser.parse_args(argv)
    if not (args.name or args.html):
        sys.stdout.write(
            "".join(f"{name:<22} {scenario['title']}\n" for name, (_, scenario) in stories.items())
        )
        return 0
    selected_stories = [stories[args.name]] if args.name in stories else stories.values()
    return options.present(args, [scenarios.record(*story, args) for story in selected_stories])


if __name__ == "__main__":
    sys.exit(main())
