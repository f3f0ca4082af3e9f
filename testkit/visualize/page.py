"""Render recordings as a self-contained HTML page that works offline."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from string import Template

import msgspec

from testkit.visualize.recording import Recording

_SHOWN = ("title", "source", "legend", "failure", "verdict", "columns", "frames", "arrows")


def _part(name: str) -> str:
    return Path(__file__).with_name(name).read_text(encoding="utf-8")


def render(recordings: Sequence[Recording]) -> str:
    """Return the HTML of the page. With several recordings, the page has a selection menu."""
    runs = [{name: getattr(each, name) for name in _SHOWN} for each in recordings]
    # Escape "<" so that recorded text cannot close the <script> element.
    data = msgspec.json.encode(runs).decode().replace("<", "\\u003c")
    return Template(_part("page.html")).substitute(
        style=_part("page.css"), script=_part("page.js"), data=data
    )
