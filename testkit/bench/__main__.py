"""Compare the services with their peers, and print the results as a Markdown table.

Each cell shows the service's figure and then the baseline's. CPU times are per operation.
After a warm-up, the two sides take alternating turns. With several runs, the range of a ratio is
that of the single runs' ratios. Tasks run on asyncio's default event loop, and the services'
threads and processes use the blocking clients. docs/speed.md lists the peers and their guarantees.

With --sustained, a new client replaces the previous one every 2 s, and no node restarts. Every
10 s, a row shows the latencies and each node's memory, descriptors and disk use, without the audit
log.

Two kinds of workload make calls wait, and add a column with the number of failed calls. Their rate
counts only successful calls, whereas their p99 includes the failed ones.

* burst: 1,000 tasks start together on a new client, and each makes three calls. A turn is one such
  burst, regardless of --seconds.
* full-queue: Eight clients with `timeout=10` each produce in a loop. The queue has a `max_length`
  of 100, and its one consumer takes 20 ms for a message. A call can time out only in a turn of more
  than 10 s.

`python -m testkit.bench wide` instead measures how the cost of every public operation grows with
its input and with the stored data. It has its own --help.
"""

import argparse
import asyncio
import math
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from testkit.bench import report
from testkit.bench.page import END_MARKER, PageTable
from testkit.bench.peers import Peer
from testkit.bench.runs import run_comparisons, run_sustained
from testkit.bench.servers import HAS_PROC, Testbed
from testkit.bench.wide import cli as wide
from testkit.bench.workloads import (
    PUBLISHED,
    SUSTAINED_NAMES,
    WORKLOADS,
    Workload,
    select_workloads,
)
from testkit.releases import RELEASES, HistoryError

COMPARISON_S: Final = 5  # The default, and the minimum over all runs for published figures.
PUBLISHED_RUNS: Final = 3
SUSTAINED_S: Final = 300
MAX_SETTLE_S: Final = 3
COMPARABLE_RELEASES: Final = list(RELEASES)[list(RELEASES).index("0.4.0") :]


def positive_number(text: str) -> float:
    """Parse a finite number above zero."""
    if not 0 < (value := float(text)) < math.inf:
        raise argparse.ArgumentTypeError(f"expected a number above 0, got {text}")
    return value


def positive_integer(text: str) -> int:
    """Parse an integer above zero."""
    positive_number(text)
    return int(text)


def delay_ms(text: str) -> float:
    """Parse a delay, which may be zero."""
    return 0 if float(text) == 0 else positive_number(text)


def workload_group(prefix: str) -> list[Workload]:
    """Parse the name of a workload or a prefix of several names."""
    if not (workloads := select_workloads(prefix)):
        raise argparse.ArgumentTypeError(f"there is no workload {prefix}. --help lists them")
    return workloads


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    names = "\n".join(f"  {workload.name:32}{workload.title}" for workload in WORKLOADS)
    parser = argparse.ArgumentParser(
        prog="python -m testkit.bench",
        description=__doc__,
        epilog=f"workloads:\n{names}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "groups",
        nargs="*",
        type=workload_group,
        metavar="WORKLOAD",
        help="a name from the list below, or a prefix such as lock or store-set (default: the "
        "rows of docs/speed.md)",
    )
    parser.add_argument(
        "--seconds",
        type=positive_number,
        help=f"measured time for each side in each run (default: {COMPARISON_S}, "
        f"or {SUSTAINED_S} with --sustained)",
    )
    parser.add_argument(
        "--rounds",
        type=positive_integer,
        default=4,
        help="number of alternating turns that the time is split into (default: %(default)s)",
    )
    parser.add_argument(
        "--runs",
        type=positive_integer,
        help="number of runs on new clusters, of which the medians are printed "
        f"(default: 1, or {PUBLISHED_RUNS} with --update)",
    )
    parser.add_argument(
        "--sync_delay_ms",
        type=delay_ms,
        default=0,
        metavar="MS",
        help="delay every fsync and fdatasync of every server, using strace",
    )
    baseline = parser.add_mutually_exclusive_group()
    baseline.add_argument("--no_peers", action="store_true", help="measure only the services")
    baseline.add_argument(
        "--release",
        choices=COMPARABLE_RELEASES,
        help="compare with the nodes and the client of this release instead of the peers",
    )
    parser.add_argument(
        "--sustained",
        type=positive_number,
        metavar="FRACTION",
        help="instead of comparing, load each service at this fraction of its peak rate, such as "
        f"0.5 (default workloads: {', '.join(SUSTAINED_NAMES)})",
    )
    parser.add_argument(
        "--peak_rate",
        type=positive_number,
        metavar="PER_SECOND",
        help="with --sustained and one workload, use this peak instead of measuring it, so that "
        "other work on the machine does not lower the target",
    )
    parser.add_argument(
        "--update", type=Path, metavar="PAGE", help="also store the rows in this page's table"
    )
    arguments = parser.parse_args(argv)
    if arguments.sustained:
        default_groups, default_s = list(map(select_workloads, SUSTAINED_NAMES)), SUSTAINED_S
    else:
        default_groups, default_s = [list(PUBLISHED)], COMPARISON_S
    arguments.seconds = arguments.seconds or default_s
    groups = arguments.groups or default_groups
    arguments.workloads = [workload for group in groups for workload in group]
    if (arguments.sustained or arguments.update) and (
        arguments.release or any(workload.is_overload for workload in arguments.workloads)
    ):
        parser.error("--sustained and --update support neither --release, burst nor full-queue")
    if arguments.release:
        arguments.workloads = [
            each.against_release(arguments.release) for each in arguments.workloads
        ]
    if arguments.sustained and arguments.sustained > 1:
        parser.error(f"--sustained expects a fraction of at most 1, got {arguments.sustained:g}")
    if arguments.sustained and any(workload.blocking for workload in arguments.workloads):
        parser.error("--sustained supports only workloads with tasks. --help lists them")
    if arguments.peak_rate and not (arguments.sustained and len(arguments.workloads) == 1):
        parser.error("--peak_rate needs --sustained and exactly one workload")
    arguments.runs = arguments.runs or (PUBLISHED_RUNS if arguments.update else 1)
    if arguments.update and (arguments.no_peers or arguments.runs < PUBLISHED_RUNS):
        parser.error(f"--update needs the peers and at least --runs {PUBLISHED_RUNS}")
    if arguments.update and arguments.seconds * arguments.runs < COMPARISON_S:
        parser.error(f"--update needs at least --seconds {COMPARISON_S}, summed over its runs")
    return arguments


def select_table(arguments: argparse.Namespace) -> PageTable:
    """Return the table that `--update` writes to."""
    disk = f"{arguments.sync_delay_ms:g} ms per sync" if arguments.sync_delay_ms else "local disk"
    if arguments.sustained:
        name = f"{arguments.sustained:.0%} of the peak, {disk}"
        keys = [[workload.title] for workload in WORKLOADS]
        return PageTable(arguments.update, name, report.SUSTAINED_COLUMNS, keys)
    name, workloads = f"one worker, {disk}", select_workloads("worker")
    if not {each.name for each in arguments.workloads} <= {each.name for each in workloads}:
        name, workloads = disk, list(PUBLISHED)
    keys = [[workload.title, workload.baseline_title] for workload in workloads]
    return PageTable(arguments.update, name, report.COMPARISON_COLUMNS, keys)


def find_installed_peers(workloads: Sequence[Workload]) -> tuple[set[Peer], list[str]]:
    """Return the workloads' peers that are installed, and instructions to install the others."""
    problems_by_peer = {
        workload.peer: workload.peer.find_problems()
        for workload in workloads
        if isinstance(workload.peer, Peer)
    }
    installed = {peer for peer, problems in problems_by_peer.items() if not problems}
    return installed, sorted({text for texts in problems_by_peer.values() for text in texts})


def main(argv: Sequence[str] | None = None) -> None:
    """Run the benchmark."""
    argv = sys.argv[1:] if argv is None else argv
    if argv and argv[0] == "wide":
        sys.exit(wide.main(argv[1:]))
    arguments = parse_arguments(argv)
    workloads, seconds = arguments.workloads, arguments.seconds
    if arguments.sustained and not HAS_PROC:
        sys.exit("--sustained reads /proc, so it runs only on Linux.")
    if arguments.sync_delay_ms and shutil.which("strace") is None:
        sys.exit("--sync_delay_ms needs strace. On Debian, run: apt-get install strace")
    table = select_table(arguments) if arguments.update else None
    if table and not table.exists():
        sys.exit(f"{table.path} has no table for this run. Add {table.marker} and {END_MARKER}.")
    needs_peers = not (arguments.no_peers or arguments.sustained)
    peers, problems = find_installed_peers(workloads if needs_peers else [])
    if problems:
        print(*problems, sep="\n", file=sys.stderr)
        if table:
            sys.exit("--update needs the peers of all selected workloads.")
        print("Workloads without their peer measure only the service.", file=sys.stderr)

    testbed = Testbed(arguments.sync_delay_ms, settle_s=min(seconds, MAX_SETTLE_S))
    machine = report.describe_machine(testbed.sync_delay_ms)
    print(machine)

    def store_row(row: Sequence[str]) -> None:
        if table:
            table.store(machine, row)

    if arguments.sustained:
        run = run_sustained(
            workloads,
            testbed,
            store_row,
            seconds=seconds,
            fraction=arguments.sustained,
            peak_rate=arguments.peak_rate,
        )
    else:
        run = run_comparisons(
            workloads,
            testbed,
            store_row,
            seconds=seconds,
            rounds=arguments.rounds,
            runs=arguments.runs,
            peers=peers,
        )
    try:
        asyncio.run(run)
    except HistoryError as error:
        sys.exit(f"--release needs a clone of the repository: {error}")


if __name__ == "__main__":
    # Treat SIGTERM like Ctrl-C, so that the servers' data directories are deleted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
