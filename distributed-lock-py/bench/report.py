"""Formatting of medians, ratios and Markdown tables."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence


def format_number(value: float) -> str:
    """Format a measurement with about three significant digits."""
    if not math.isfinite(value):
        return "none"
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def format_median(values: Sequence[float]) -> str:
    """Format the median, followed by the range."""
    low, high = format_number(min(values)), format_number(max(values))
    median = format_number(statistics.median(values))
    return median if low == high else f"{median} ({low}–{high})"


def format_ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Format the ratio of the medians, followed by the range of the per-round ratios."""
    rounds = [own / other for own, other in zip(ours, theirs, strict=True)]
    median = statistics.median(ours) / statistics.median(theirs)
    return f"{median:.2f}× ({min(rounds):.2f}–{max(rounds):.2f})"


def format_table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table with aligned columns."""
    widths = [max(len(row[i]) for row in (headers, *rows)) for i in range(len(headers))]
    lines = [headers, ["-" * width for width in widths], *rows]
    return "\n".join(
        "| "
        + " | ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        + " |"
        for line in lines
    )
