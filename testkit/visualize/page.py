"""Render recordings as a self-contained HTML page that works offline."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from string import Template

import msgspec

from testkit.visualize.recording import Recording

_EXPORTED_FIELDS = (
    "title",
    "source",
    "legend",
    "failure",
    "verdict",
    "columns",
    "frames",
    "arrows",
)


def _read_asset(name: str) -> str:
    return Path(__file__).with_name(name).read_text(encoding="utf-8")


def render(recordings: Sequence[Recording]) -> str:
    """Return the HTML of the page. With several recordings, the page has a selection menu."""
    runs = [
        {name: getattr(recording, name) for name in _EXPORTED_FIELDS} for recording in recordings
    ]
    # Escape "<" so that recorded text cannot close the <script> element.
    data = msgspec.json.encode(runs).decode().replace("<", "\\u003c")
    return Template(_read_asset("page.html")).substitute(
        style=_read_asset("page.css"), script=_read_asset("page.js"), data=data
    )
