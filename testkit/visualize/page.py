"""Render recordings as a self-contained HTML page that works offline."""

from collections.abc import Sequence
from pathlib import Path
from string import Template

import msgspec

from testkit.visualize.recording import Recording

_EXPORTED_FIELDS = (
    "name",
    "title",
    "source",
    "legend",
    "failure",
    "verdict",
    "columns",
    "frames",
    "arrows",
    "sources",
)
_HERE = Path(__file__).parent
_VIEWER_ASSETS = (
    "page.css",
    "figures.css",
    "elements.js",
    "diagram.js",
    "wait_graph.js",
    "ring.js",
    "code.js",
    "page.js",
)


def render(recordings: Sequence[Recording]) -> str:
    """Return the HTML of the page. With several recordings, the page has a selection menu."""
    runs = [
        {name: getattr(recording, name) for name in _EXPORTED_FIELDS} for recording in recordings
    ]
    return assemble(runs, [_HERE / "stories.js"])


def assemble(data: object, assets: Sequence[Path]) -> str:
    """Return the viewer with additional scripts, styles and HTML, and with `data` as `pageData`."""
    files = [*(_HERE / name for name in _VIEWER_ASSETS), *assets]

    def join(suffix: str) -> str:
        return "\n".join(file.read_text("utf-8") for file in files if file.suffix == suffix)

    return Template((_HERE / "page.html").read_text("utf-8")).substitute(
        style=join(".css"),
        script=join(".js"),
        controls=join(".html"),
        # Escape "<" so that recorded text cannot close the <script> element.
        data=msgspec.json.encode(data).decode().replace("<", "\\u003c"),
    )
