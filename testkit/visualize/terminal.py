"""Show a recording in a terminal, one event and state table at a time."""

import sys
import textwrap
from collections.abc import Sequence
from typing import Final

from testkit.visualize.recording import Cell, Recording

WIDTH: Final = 100
PROMPT: Final = "Enter: next   n: next caption   b: back   q: quit > "


def _format_cell(cell: Cell) -> str:
    if isinstance(cell, str):
        return cell
    return " ".join(box.text if box.solid else f"({box.text})" for box in cell)


def _format_table(recording: Recording, index: int, columns: Sequence[str]) -> list[str]:
    previous_rows = recording.frames[max(index - 1, 0)].rows
    cells = [["", *columns]]
    for name, row in recording.frames[index].rows.items():
        mark = " " if row == previous_rows.get(name) else "*"
        cells.append([f"{mark} {name}", *(_format_cell(row.get(column, "")) for column in columns)])
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  " + "  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in cells]


def _format_frame(recording: Recording, index: int, columns: Sequence[str]) -> list[str]:
    frame = recording.frames[index]
    prefix = f"[{index + 1}/{len(recording.frames)}{', ' if frame.clock else ''}{frame.clock}]"
    lines = [f"{prefix} {frame.event}"]
    if not frame.event:  # A frame without an event introduces a new caption.
        lines = ["=" * WIDTH, *textwrap.wrap(f"{prefix} {frame.caption}", WIDTH), "=" * WIDTH]
    lines += [f"    {note}" for note in frame.notes]
    for arrow in recording.arrows:
        if arrow.lost and arrow.ended == index:
            lines.append(f"    lost: {arrow.message}")
        elif arrow.sent == index and arrow.ended != index:
            lines.append(f"    sent: {arrow.message}")
    return ["", *lines, "", *_format_table(recording, index, columns), ""]


def _print_escaped(*lines: str) -> None:
    """Print lines, escaping control characters and those that the terminal cannot encode."""
    encoding = sys.stdout.encoding or "utf-8"
    for line in lines:
        escaped = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line)
        print(escaped.encode(encoding, "backslashreplace").decode(encoding))


def step_through(recording: Recording) -> bool:
    """Show a recording interactively, and return False if the user quits.

    When stdin reaches end of file, the remaining frames are printed without prompting.
    """
    _print_escaped(recording.title, recording.source, *textwrap.wrap(recording.legend, WIDTH))
    meaning = "are not committed yet" if recording.arrows else "stand for dashed boxes"
    _print_escaped(f"* marks a node that changed. Items in (parentheses) {meaning}.")
    frames, columns = recording.frames, recording.columns
    index, interactive, skipping = 0, True, False
    while index < len(frames):
        _print_escaped(*_format_frame(recording, index, columns))
        command = ""
        is_last = index + 1 == len(frames)
        is_skipped = skipping and bool(frames[index].event)  # Skipping stops at the next caption.
        if interactive and not is_last and not is_skipped:
            try:
                command = input(PROMPT).strip().lower()
            except EOFError:
                interactive = False
            except KeyboardInterrupt:
                command = "q"
            skipping = command == "n"
        if command == "q":
            return False
        index = max(index - 1, 0) if command == "b" else index + 1
    _print_escaped(*recording.verdict.splitlines(), "")
    return True
