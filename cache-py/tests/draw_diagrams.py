"""Print the Mermaid state diagrams for DESIGN.md, generated from the transition tables."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from mesi_cache.core.cache.table import TABLE as LINE_TABLE
from mesi_cache.core.directory.table import TABLE as ENTRY_TABLE


def _render_mermaid(table: dict[Any, Any]) -> str:
    arrows: dict[tuple[str, str], list[str]] = {}
    for (state, event), (next_state, _) in table.items():
        arrows.setdefault((str(state), str(next_state)), []).append(str(event))
    rows = [
        f"    {source_state} --> {next_state}: {', '.join(events)}"
        for (source_state, next_state), events in arrows.items()
        if source_state != next_state
    ]
    return "\n".join(["```mermaid", "stateDiagram-v2", *rows, "```"])


def diagrams() -> dict[str, str]:
    """Return the diagrams for cache lines and directory entries, omitting self-transitions."""
    return {"line": _render_mermaid(LINE_TABLE), "entry": _render_mermaid(ENTRY_TABLE)}


if __name__ == "__main__":
    for name, diagram in diagrams().items():
        print(f"{name}\n\n{diagram}\n")
