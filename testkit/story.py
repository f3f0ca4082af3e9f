"""Play a story step by step. This command also implements `make story`.

A story is a scenario with captions, defined in a service's tests/scenarios/stories.json and run on
the real protocol code. Without a name, the command lists the stories. The name `all` selects every
story. In place of a name, you can pass a file that the playground has saved.

The HTML page shows the function that decided each step. A heuristic selects that function, so the
menu above the code lists all other functions of the step. For the cache, the page adds the rows of
the transition tables.
"""

import argparse
import sys
from pathlib import Path

from testkit.sim.loading import SERVICES
from testkit.visualize import options, scenarios


def load_stories() -> dict[str, tuple[Path, scenarios.Scenario]]:
    """Return every story by name, together with the directory of its scenario runner."""
    files = [scenarios.runner_directory(service) / "stories.json" for service in SERVICES]
    return {
        scenario["id"]: (file.parent, scenario)
        for file in files
        if file.is_file()
        for scenario in scenarios.read(file)
    }


def read_saved_stories(file: Path) -> list[tuple[Path, scenarios.Scenario]]:
    """Return the stories in a file with their runners' directories, or raise ValueError."""
    stories = scenarios.read(file)
    if not stories or any(story.get("service") not in tuple(SERVICES) for story in stories):
        raise ValueError(f'{file}: expected a story whose "service" is {" or ".join(SERVICES)}')
    return [(scenarios.runner_directory(story["service"]), story) for story in stories]


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    stories = load_stories()
    parser = argparse.ArgumentParser(prog="python -m testkit.story", description=__doc__)
    parser.add_argument("name", nargs="?", metavar="NAME|FILE")
    options.add_arguments(parser)
    parser.set_defaults(frames=scenarios.MAX_STORY_FRAMES)
    args = parser.parse_args(argv)
    if not (args.name or args.html):
        sys.stdout.write(
            "".join(f"{name:<22} {scenario['title']}\n" for name, (_, scenario) in stories.items())
        )
        return 0
    if args.name in (None, "all"):
        selected_stories = list(stories.values())
    elif args.name in stories:
        selected_stories = [stories[args.name]]
    elif Path(args.name).exists():
        try:
            selected_stories = read_saved_stories(Path(args.name))
        except ValueError as error:
            parser.error(str(error))
    else:
        parser.error(f"{args.name!r} is neither a file nor one of these: {', '.join(stories)}")
    return options.present(args, [scenarios.record(*story, args) for story in selected_stories])


if __name__ == "__main__":
    sys.exit(main())
