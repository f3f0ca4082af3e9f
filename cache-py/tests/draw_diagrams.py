"""Print the Mermaid state diagrams for DESIGN.md, generated from the transition tables."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from mesi_cache.core.cache.table import TABLE as LINE_TABLE
from mesi_cache.core.directory.table import TABLE as ENTRY_TABLE


def _mermaid(table: dict[Any, Any]) -> str:
    arrows: dict[tuple[str, str], list[str]] = {}
    for (state, event), (after, _) in table.items():
        arrows.setdefault((str(state), str(after)), []).append(str(event))
    rows = [
        f"    {before} --> {after}: {', '.join(events)}"
        for (before, after), events in arrows.items()
        if before != after
    ]
    return "\n".join(["```mermaid", "stateDiagram-v2", *rows, "```"])


def diagrams() -> dict[str, str]:
    """Return the diagrams for cache lines and directory entries, omitting self-transitions."""
    return {"line": _mermaid(LINE_TABLE), "entry": _mermaid(ENTRY_TABLE)}


if __name__ == "__main__":
    for name, diagram in diagrams().items():
        print(f"{name}\n\n{diagram}\n")
