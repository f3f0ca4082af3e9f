"""The README's chart of the headline ratios, drawn from the tables of docs/speed.md.

`python -m testkit.bench.chart` rewrites the picture.
"""

import math
import re
from collections.abc import Iterator
from html import escape
from typing import Final

from testkit.bench.page import PageTable
from testkit.bench.report import COMPARISON_COLUMNS
from testkit.bench.workloads import select_workloads
from testkit.sim.loading import ROOT

PICTURE: Final = ROOT / "docs/pictures/speed.svg"
# The name of a table, the suffix of its rows' titles, and the workloads to draw from it.
HEADLINES: Final = (
    ("local disk", "", "lock-1 lock-32 lock-processes lock-contended"),
    ("local disk", "", "queue-produce-1q queue-cycle-16q"),
    ("one worker, local disk", "", "worker-asyncio"),
    ("one worker, 2 ms per sync", ", slow disk", "worker-asyncio"),
    ("local disk", "", "cache-get cache-set-32 cache-interval-32 cache-replica"),
    ("local disk", "", "store-set store-vault-set-8"),
)
TITLE: Final = "Our rate divided by the other system's: median and range, on a logarithmic scale"
TICKS: Final = (0.125, 0.25, 0.5, 1, 2, 4, 8, 16)
# In pixels.
WIDTH: Final = 980
ROW_HEIGHT: Final = 24
TOP: Final = 44
PEER_X: Final = 350
VALUE_X: Final = 520
EQUAL_X: Final = 735
DOUBLING: Final = 54


def draw() -> str:
    """Return the chart as SVG."""
    rows = list(_read_rows())
    bottom = TOP + ROW_HEIGHT * len(rows)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 30}" role="img" '
        'font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#1f2328">',
        f"<title>{TITLE}</title>",
        '<rect width="100%" height="100%" rx="6" fill="#fff"/>',
        f'<text x="12" y="26" font-weight="bold">{TITLE}</text>',
    ]
    for tick in TICKS:
        color = "#1f2328" if tick == 1 else "#d8dee4"
        parts += [
            f'<path d="M{_x(tick)} {TOP}V{bottom}" stroke="{color}"/>',
            f'<text x="{_x(tick)}" y="{bottom + 18}" text-anchor="middle">{tick:g}</text>',
        ]
    for index, row in enumerate(rows):
        parts += _draw_row(row, TOP + ROW_HEIGHT * index + ROW_HEIGHT // 2)
    return "\n".join([*parts, "</svg>", ""])


def _read_rows() -> Iterator[dict[str, str]]:
    for table_name, suffix, names in HEADLINES:
        table = PageTable(ROOT / "docs/speed.md", table_name, COMPARISON_COLUMNS, ())
        for workload in (each for name in names.split() for each in select_workloads(name)):
            row = table.read_row([workload.title, workload.baseline_title])
            yield row | {"Workload": workload.title + suffix}


def _draw_row(row: dict[str, str], y: int) -> Iterator[str]:
    median, low, high = map(float, re.findall(r"[\d.]+", row["Ratio"]))
    color = "#54aeff" if median >= 1 else "#fb8f44"
    for x, column in ((12, "Workload"), (PEER_X, "Compared with")):
        yield f'<text x="{x}" y="{y + 4}">{escape(row[column].replace("`", ""))}</text>'
    yield f'<text x="{VALUE_X}" y="{y + 4}" text-anchor="end">{median:.2f}</text>'
    yield f'<path d="M{EQUAL_X} {y}H{_x(median)}" stroke="{color}" stroke-width="15"/>'
    yield f'<path d="M{_x(low)} {y - 4}v8m0 -4H{_x(high)}m0 -4v8" stroke="#1f2328"/>'


def _x(ratio: float) -> int:
    return round(EQUAL_X + DOUBLING * math.log2(ratio))


if __name__ == "__main__":
    PICTURE.write_bytes(draw().encode())
