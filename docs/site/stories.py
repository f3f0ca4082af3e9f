"""Generate the site's stories by playing them: a viewer for each service, and an index."""

import argparse

from mkdocs.exceptions import PluginError

from testkit.visualize import page, scenarios
from testkit.visualize.recording import MAX_FRAMES

HEADINGS = {"lock": "Raft", "queue": "Queue", "cache": "Cache", "secure": "Secure store"}
INTRODUCTION = """\
# Stories

Each story replays a scenario on the real protocol code. It shows every message, the state of every
node, and the function that decided each step. Press the right arrow key to advance. To choose the
steps yourself, use the [playground](../docs/classroom.md#playground).
"""


def generate_files() -> dict[str, str]:
    """Return the content of each file by its path in the site."""
    options = argparse.Namespace(heartbeats=False, frames=MAX_FRAMES, html=True)
    files, index = {}, INTRODUCTION
    for service, heading in HEADINGS.items():
        directory = scenarios.runner_directory(service)
        stories = scenarios.read(directory / "stories.json")
        recordings = [scenarios.record(directory, story, options) for story in stories]
        files[f"stories/{service}.html"] = page.render(recordings)
        index += f"\n## {heading}\n\n| Story | Topic | Steps |\n| --- | --- | ---: |\n"
        for recording in recordings:
            if recording.failure:
                raise PluginError(f"the story {recording.name} failed {recording.failure}")
            link = f"[{recording.title}]({service}.html#{recording.name})"
            index += f"| {link} | {recording.source} | {len(recording.frames)} |\n"
    return files | {"stories/index.md": index}
