"""Print the Mermaid state diagrams for DESIGN.md, generated from the transition tables."""

import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from mesi_cache.core.cache.table import TABLE as LINE_TABLE
from mesi_cache.core.cache.table import Event, State
from mesi_cache.core.directory.table import TABLE as ENTRY_TABLE

MESI_NAMES = {State.M: "Modified", State.E: "Exclusive", State.S: "Shared", State.I: "Invalid"}
# The arrows of the four-state diagram: the first state, the label, and the events that follow.
# The transition table determines where each arrow ends.
MESI_ARROWS = [
    (State.I, "read alone", [Event.LOAD, Event.DATA_E]),
    (State.I, "read with others", [Event.LOAD, Event.DATA_S]),
    (State.I, "write", [Event.STORE, Event.DATA_M]),
    (State.E, "write", [Event.COMMIT]),
    (State.E, "remote read", [Event.FETCH_KEEP]),
    (State.E, "remote write", [Event.FETCH_DROP]),
    (State.M, "remote read", [Event.FETCH_KEEP]),
    (State.M, "remote write", [Event.FETCH_DROP]),
    (State.S, "write", [Event.STORE, Event.DATA_M]),
    (State.S, "remote write", [Event.INV]),
]


def _build_stable_table() -> dict[Any, Any]:
    """Return the transitions among the four MESI states, without the states in between."""
    table = {}
    for first_state, label, events in MESI_ARROWS:
        state = first_state
        for event in events:
            state, _ = LINE_TABLE[state, event]
        table[MESI_NAMES[first_state], label] = (MESI_NAMES[state], ())
    return table


def _render_mermaid(table: dict[Any, Any], *settings: str) -> str:
    arrows: dict[tuple[str, str], list[str]] = {}
    for (state, event), (next_state, _) in table.items():
        arrows.setdefault((str(state), str(next_state)), []).append(str(event))
    rows = [
        f"    {source_state} --> {next_state}: {', '.join(events)}"
        for (source_state, next_state), events in arrows.items()
        if source_state != next_state
    ]
    return "\n".join(["```mermaid", "stateDiagram-v2", *settings, *rows, "```"])


def diagrams() -> dict[str, str]:
    """Return the diagrams for cache lines and directory entries, omitting self-transitions."""
    return {
        "MESI": _render_mermaid(_build_stable_table(), "    direction LR"),
        "line": _render_mermaid(LINE_TABLE),
        "entry": _render_mermaid(ENTRY_TABLE),
    }


if __name__ == "__main__":
    for name, diagram in diagrams().items():
        print(f"{name}\n\n{diagram}\n")
