"""Measure how the cost of each public operation grows, and print the worst growth first.

Each row runs through each of its interfaces, at a usual quantity and at ten times that quantity, on
four axes:

  size     the bytes of the call's value
  count    the items of the call, or of the queue, lock or folder that it uses
  entries  the number of unrelated small entries on the node
  bulk     the bytes of each unrelated large value on the node

The excess is the cost at the larger quantity, divided by what the row's job needs. Bold figures
exceed that need beyond the noise. The exit code is 1 if a call has failed.
docs/speed.md explains the figures.
"""

import argparse
import asyncio
import itertools
import math
import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from typing import Final

from testkit.bench.report import describe_machine, format_header, format_row
from testkit.bench.servers import HAS_PROC
from testkit.bench.wide.growth import MAX_EXCESS, format_table
from testkit.bench.wide.runner import Runner
from testkit.bench.wide.services import SERVICES
from testkit.bench.wide.session import PACKAGES
from testkit.bench.wide.table import Axis, Row, Service

INTERFACES: Final = sorted({name for each in SERVICES for row in each.rows for name in row.calls})
IDLE_COLUMNS: Final = ("Idle node", "Unrelated data", "Share of a core", "Resident memory, MiB")


def matches(pattern: str, service: Service, row: Row) -> bool:
    """Return whether a pattern is the name of the service, or the full name of the row."""
    return pattern in (service.name, f"{service.name}.{row.name}")


def parse_pattern(pattern: str) -> str:
    """Check that a pattern selects a row."""
    if not any(matches(pattern, service, row) for service in SERVICES for row in service.rows):
        raise argparse.ArgumentTypeError(f"there is no service or row {pattern}. --help lists them")
    return pattern


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments after `wide`."""
    names = (f"{each.name}: {', '.join(row.name for row in each.rows)}" for each in SERVICES)
    lines = map(textwrap.TextWrapper(100, "  ", "    ", break_on_hyphens=False).fill, names)
    parser = argparse.ArgumentParser(
        prog="python -m testkit.bench wide",
        description=__doc__,
        epilog="\n".join(["services and their rows:", *lines]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "patterns",
        nargs="*",
        type=parse_pattern,
        metavar="ROW",
        help="a service such as queue, or a row such as queue.publish (default: all)",
    )
    parser.add_argument(
        "--axis",
        action="append",
        choices=[axis.value for axis in Axis],
        help="measure only this axis (can be repeated)",
    )
    parser.add_argument(
        "--interface",
        action="append",
        choices=INTERFACES,
        help="measure only this interface (can be repeated)",
    )
    parser.add_argument(
        "--scale",
        type=float,
        default=1,
        help="multiply all sizes and counts by this fraction (default: %(default)s)",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=0.05,
        help="time for which the calls of one line are repeated, or 0 to check only that they work "
        "(default: %(default)s)",
    )
    arguments = parser.parse_args(argv)
    if not 0 < arguments.scale <= 1:  # Larger batches and values would exceed the nodes' limits.
        parser.error(f"--scale expects a number above 0 and at most 1, got {arguments.scale:g}")
    if not 0 <= arguments.seconds < math.inf:
        parser.error(f"--seconds expects 0 or a positive number, got {arguments.seconds:g}")
    return arguments


def find_usable_interfaces(interfaces: Sequence[str]) -> set[str]:
    """Return the interfaces whose packages are installed, and report the others."""
    missing = [name for name in interfaces if name in PACKAGES and not find_spec(PACKAGES[name])]
    if missing:
        remedy = "pip install -r testkit/requirements-full.txt"
        print(f"Skipping {', '.join(missing)}. To measure them, run: {remedy}", file=sys.stderr)
    return set(interfaces) - set(missing)


def plan(
    patterns: Sequence[str], axes: Sequence[Axis], interfaces: set[str]
) -> Iterator[tuple[Service, list[Row], Axis]]:
    """Yield the selected rows for each service and axis that has any."""
    for service, axis in itertools.product(SERVICES, axes):
        rows = [
            row
            for row in service.rows
            if axis in row.needs
            and interfaces & {*row.list_interfaces(axis)}
            and any(matches(pattern, service, row) for pattern in patterns or [service.name])
        ]
        if rows:
            yield service, rows, axis


def main(argv: Sequence[str]) -> int:
    """Run the benchmark, and return the exit code."""
    arguments = parse_arguments(argv)
    if not HAS_PROC:
        sys.exit("wide reads the nodes' CPU clocks and /proc, so it runs only on Linux.")
    interfaces = find_usable_interfaces(arguments.interface or INTERFACES)
    axes = list(map(Axis, arguments.axis or Axis))
    if not (parts := list(plan(arguments.patterns, axes, interfaces))):
        sys.exit("None of the selected rows has one of the selected axes and interfaces.")
    print(describe_machine(0))
    runner = Runner(interfaces, arguments.scale, arguments.seconds)
    for service, rows, axis in parts:
        start_s = time.monotonic()
        try:
            asyncio.run(runner.measure_axis(service, rows, axis))
        except Exception as error:  # noqa: BLE001 - reported below, after the other results
            runner.failures.append(f"{service.name}, {axis.value}: {error!r}")
        print(f"{service.name}, {axis.value}: {time.monotonic() - start_s:.0f} s", file=sys.stderr)
    print(f"\n{format_table(runner.growths)}")
    if runner.idle_nodes:
        print(f"\n{format_header(IDLE_COLUMNS)}")
    for name, axis, quantity, share, memory_mib in runner.idle_nodes:
        print(format_row([name, f"{axis.value} {quantity:,}", f"{share:.1%}", f"{memory_mib:.0f}"]))
    marked = sum(growth.excess > MAX_EXCESS for growth in runner.growths)
    print(f"\n{marked} of {len(runner.growths)} lines grow faster than their job needs.")
    for failure in runner.failures:
        print(f"FAILED {failure}", file=sys.stderr)
    return 1 if runner.failures else 0
