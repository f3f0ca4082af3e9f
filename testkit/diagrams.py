"""Redraw the sequence diagrams of the design pages by playing their stories.

A diagram follows a comment such as `<!-- story: election 3 4 -->`, which names a story and the
parts to draw. Each caption of the story starts a part. To add a diagram, write only the comment and
run this command.

After a redraw, check the text around each changed diagram.

The documentation site loads Mermaid from the internet. Without a connection, it shows the diagrams
as text.
"""

import argparse
import re
from functools import cache

from testkit.sim.loading import ROOT, SERVICES
from testkit.story import load_stories
from testkit.visualize import scenarios, sequence_diagram
from testkit.visualize.recording import MAX_FRAMES, Recording

PAGES = [ROOT / service / "DESIGN.md" for service in SERVICES.values()]
DIAGRAM = re.compile(
    r"^(?P<comment><!-- story: (?P<name>\S+) (?P<parts>[\d ]+) -->\n)(\n```mermaid\n.*?^```\n)?",
    re.MULTILINE | re.DOTALL,
)


def redraw(text: str) -> str:
    """Return the text of a page with current diagrams.

    Raises:
        ValueError: A comment names an unknown story or part, or the story has failed.
    """
    stories = load_stories()
    options = argparse.Namespace(heartbeats=False, frames=MAX_FRAMES)

    @cache
    def record(name: str) -> Recording:
        if name not in stories:
            raise ValueError(f"unknown story {name!r}: `make story` lists the stories")
        recording = scenarios.record(*stories[name], options)
        if recording.failure or recording.is_truncated:
            raise ValueError(f"cannot draw the story {name!r}: {recording.verdict}")
        return recording

    def draw(match: re.Match[str]) -> str:
        parts = [int(part) for part in match["parts"].split()]
        diagram = sequence_diagram.render(record(match["name"]), parts)
        return f"{match['comment']}\n```mermaid\n{diagram}```\n"

    return DIAGRAM.sub(draw, text)


def main() -> None:
    """Rewrite each page that has an outdated diagram."""
    argparse.ArgumentParser(prog="python -m testkit.diagrams", description=__doc__).parse_args()
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        if (new_text := redraw(text)) != text:
            page.write_text(new_text, encoding="utf-8", newline="\n")
            print(f"Updated {page.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
