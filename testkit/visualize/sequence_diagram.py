"""Render a recording as a Mermaid sequence diagram."""

import re
import textwrap
from collections.abc import Collection, Iterator
from dataclasses import replace

from testkit.visualize.recording import CLIENT, Message, Recording

# Mermaid widens a diagram to fit its longest lines, and the browser then shrinks all of its text.
LABEL_COLUMNS = 24
CAPTION_COLUMNS_PER_GAP = 27


def render(recording: Recording, parts: Collection[int]) -> str:
    """Return a diagram of the selected parts of a story.

    Each caption starts a part, and the first part is number 1.

    Raises:
        ValueError: The story has no such part.
    """
    lanes = [CLIENT, *recording.frames[0].rows]
    lines = [f"participant {lane}" for lane in lanes]
    part = 0
    for index, frame in enumerate(recording.frames):
        if not frame.event:
            part += 1
        if part not in parts:
            continue
        if not frame.event:
            caption = _format_text(frame.caption, CAPTION_COLUMNS_PER_GAP * (len(lanes) - 1))
            lines.append(f"Note over {lanes[0]},{lanes[-1]}: {caption}")
        lines += _draw_frame(recording, index)
    if not all(1 <= number <= part for number in parts):
        raise ValueError(f"{recording.title!r} has the parts 1 to {part}, not {sorted(parts)}")
    return "sequenceDiagram\n" + "".join(f"    {line}\n" for line in lines)


def _draw_frame(recording: Recording, index: int) -> Iterator[str]:
    """Draw a frame's requests, then the peer messages that end in it, and then its responses."""
    client_messages = [message for frame, message in recording.client_messages if frame == index]
    rows = recording.frames[index].rows
    for message in client_messages:
        if message.source == CLIENT:
            yield _draw_arrow(message, "->>")
    ended_arrows = [arrow for arrow in recording.arrows if arrow.ended == index]
    # The arrival is the event of the frame, so it precedes any loss.
    for arrow in sorted(ended_arrows, key=lambda arrow: arrow.lost):
        message = arrow.message
        if not message.label or rows[message.target].get("state") == "down":
            continue
        if arrow.lost:
            yield _draw_arrow(replace(message, label=f"{message.label.strip()} (lost)"), "--x")
        else:
            yield _draw_arrow(message, "->>")
    for message in client_messages:
        if message.target == CLIENT:
            yield _draw_arrow(message, "-->>")


def _draw_arrow(message: Message, style: str) -> str:
    return f"{message.source}{style}{message.target}: {_format_text(message.label, LABEL_COLUMNS)}"


def _format_text(text: str, columns: int) -> str:
    """Wrap text, and escape the characters that have a meaning in Mermaid."""
    return "<br/>".join(
        re.sub(r"[#;<>]", lambda match: f"#{ord(match[0])};", line)
        for paragraph in text.splitlines()
        for line in textwrap.wrap(paragraph, columns, break_on_hyphens=False)
    )
