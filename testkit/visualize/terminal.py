"""Show a recording in a terminal, one event and state table at a time."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Sequence
from typing import Final

from testkit.visualize.recording import Cell, Recording

WIDTH: Final = 100
PROMPT: Final = "Enter: next   n: next caption   b: back   q: quit > "


def _cell(cell: Cell) -> str:
    if isinstance(cell, str):
        return cell
    return " ".join(box.text if box.firm else f"({box.text})" for box in cell)


def _table(recording: Recording, at: int, columns: Sequence[str]) -> list[str]:
    before = recording.frames[max(at - 1, 0)].rows
    cells = [["", *columns]]
    for name, row in recording.frames[at].rows.items():
        mark = " " if row == before.get(name) else "*"
        cells.append([f"{mark} {name}", *(_cell(row.get(column, "")) for column in columns)])
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in cells]


def _frame(recording: Recording, at: int, columns: Sequence[str]) -> list[str]:
    frame = recording.frames[at]
    head = f"[{at + 1}/{len(recording.frames)}{', ' if frame.clock else ''}{frame.clock}]"
    lines = [f"{head} {frame.event}"]
    if not frame.event:
        lines = ["=" * WIDTH, *textwrap.wrap(f"{head} {frame.caption}", WIDTH), "=" * WIDTH]
    lines += [f"    {note}" for note in frame.notes]
    for arrow in recording.arrows:
        if arrow.lost and arrow.ended == at:
            lines.append(f"    lost: {arrow.message}")
        elif arrow.sent == at != arrow.ended:
            lines.append(f"    sent: {arrow.message}")
    return ["", *lines, "", *_table(recording, at, columns), ""]


def _print(*lines: str) -> None:
    """Print lines, escaping control characters and those that the terminal cannot encode."""
    encoding = sys.stdout.encoding or "utf-8"
    for line in lines:
        plain = "".join(c if c.isprintable() else ascii(c)[1:-1] for c in line)
        print(plain.encode(encoding, "backslashreplace").decode(encoding))


def step_through(recording: Recording) -> bool:
    """Show a recording interactively, and return False if the user quits.

    When stdin reaches end of file, the remaining frames are printed without prompting.
    """
    _print(recording.title, recording.source, *textwrap.wrap(recording.legend, WIDTH))
    _print("* marks a node that changed. Items in (parentheses) are not committed yet.")
    frames, columns = recording.frames, recording.columns
    at, waiting, skipping = 0, True, False
    while at < len(frames):
        _print(*_frame(recording, at, columns))
        answer = ""
        if waiting and at + 1 < len(frames) and not (skipping and frames[at].event):
            try:
                answer = input(PROMPT).strip().lower()
            except EOFError:
                waiting = False
            except KeyboardInterrupt:
                answer = "q"
            skipping = answer == "n"
        if answer == "q":
            return False
        at = max(at - 1, 0) if answer == "b" else at + 1
    _print(*recording.verdict.splitlines(), "")
    return True
