"""Output and temporary clusters for the lessons."""

import sys
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS

WIDTH = 96


def explain(text: str) -> None:
    """Print a paragraph."""
    print(f"\n{textwrap.fill(text, WIDTH)}", flush=True)


def step(text: str) -> None:
    """Introduce the next step. In a terminal, first wait until the student presses Enter."""
    if sys.stdin.isatty() and sys.stdout.isatty():
        try:
            reply = input("\n[Enter: next step, q: quit] ")
        except EOFError:
            reply = "q"
        if reply.strip().lower() == "q":
            raise KeyboardInterrupt
    explain(text)


def show(*lines: str) -> None:
    """Print observations as an indented block."""
    print("\n" + "\n".join(f"    {line}".rstrip() for line in lines), flush=True)


def show_table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table with aligned columns."""
    lines = [headers, *([str(cell) for cell in row] for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(headers))]
    lines.insert(1, ["-" * width for width in widths])
    show(*("  ".join(map(str.ljust, line, widths, strict=True)) for line in lines))


@contextmanager
def temporary_cluster(service: str) -> Iterator[tuple[LiveCluster, Path]]:
    """Start real nodes on free ports, and yield the cluster and its directory."""
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
        closing(LiveCluster(LAYOUTS[service], Path(directory))) as cluster,
    ):
        cluster.begin()
        yield cluster, Path(directory)
