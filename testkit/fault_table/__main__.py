"""Print for how long each service's operations fail or take more than 1 s under each fault.

A cell shows the worst result over all choices of nodes, clients and operations. The exit code is 1
if an operation did not recover while its fault lasted. After a disk fault, the node must also
repair itself, and all data must then survive the loss of another node.

`--table routine` instead takes preloaded clusters through routine events, and needs no root. Its
exit code is 1 if a call fails or takes more than 3 s, or if any of the data is lost.
"""

import argparse
import math
import multiprocessing
import os
import shutil
import sys
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Final

from testkit.cluster import namespaces_unavailable
from testkit.cluster.disks import disk_faults_unavailable
from testkit.cluster.namespace_network import stay_in_client_namespace
from testkit.fault_table.disk_faults import DISK_FAULTS
from testkit.fault_table.network_faults import NETWORK_FAULTS
from testkit.fault_table.routine_events import EVENTS, Report, run_events
from testkit.fault_table.runs import FAULTS, Result, Run, execute
from testkit.fault_table.workloads import ROOT, WITNESS, WORKLOADS
from testkit.preload import add_preload_option

TABLES: Final = {"network": NETWORK_FAULTS, "disk": DISK_FAULTS}
GOAL_S: Final = 3.0
MAX_ERRORS_SHOWN: Final = 3


def parse_arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(prog="python -m testkit.fault_table", description=__doc__)
    parser.add_argument("--services", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--table", choices=[*TABLES, "routine"], default="network")
    add_preload_option(parser)
    parser.add_argument(
        "--faults", nargs="+", choices=FAULTS, help="rows to run instead of a table"
    )
    parser.add_argument(
        "--sample", action="store_true", help="run each fault only once, for one of the services"
    )
    parser.add_argument(
        "--jobs",
        type=int,
        default=min(8, 2 * (os.cpu_count() or 1)),
        help="number of clusters that run at the same time (default: %(default)s)",
    )
    parser.add_argument(
        "--strict",
        action="store_true",
        help=f"also fail if an outage exceeds {GOAL_S:g} s, which needs an otherwise idle machine",
    )
    routine = parser.add_argument_group("--table routine, which implies --preload")
    routine.add_argument("--events", nargs="+", choices=EVENTS, help="rows to run (default: all)")
    routine.add_argument(
        "--checkout",
        type=lambda text: Path(text).resolve(),
        help="source tree of the nodes and clients, of release 0.5.0 or later (default: this one)",
    )
    arguments = parser.parse_args()
    if arguments.table != "routine" and (arguments.events or arguments.checkout):
        parser.error("--events and --checkout need --table routine")
    if arguments.table == "routine" and (arguments.faults or arguments.sample):
        parser.error("--faults and --sample do not apply to --table routine: use --events")
    return arguments


def format_outage(outage_s: float) -> str:
    """Return the text of a cell."""
    if math.isinf(outage_s):
        return "no recovery"
    return f"{outage_s:.1f} s" if outage_s else "< 1 s"


def format_table(results: Mapping[Run, Result]) -> str:
    """Return a Markdown table with the worst outage for each fault and service."""
    services = list(dict.fromkeys(run.service for run in results))
    rows = [["Fault", *(WORKLOADS[service].title for service in services)]]
    for fault in dict.fromkeys(run.fault for run in results):
        rows.append([FAULTS[fault].title])
        for service in services:
            runs = [run for run in results if (run.service, run.fault) == (service, fault)]
            outages = [results[run].outage_s for run in runs]
            rows[-1].append(format_outage(max(outages)) if outages else "not run")
    return _format_markdown(rows)


def format_routine_table(reports: Mapping[str, Report]) -> str:
    """Return a Markdown table with a row for each service and event."""
    rows = [["Service", "Event", "Failed calls", "Longest call", "Next node safe to stop"]]
    rows += [
        [
            WORKLOADS[service].title,
            EVENTS[row.event].title,
            f"{len(row.errors)} of {row.calls}",
            f"{row.longest_call_s:.1f} s",
            format_outage(row.recovery_s),
        ]
        for service, report in reports.items()
        for row in report.rows
    ]
    return _format_markdown(rows)


def _format_markdown(rows: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths, strict=True))} |" for row in rows)


def execute_all(runs: Sequence[Run], jobs: int, directory: Path) -> dict[Run, Result]:
    """Carry out the runs in worker processes, and describe those with errors or long outages."""
    results = {}
    # The clients' background threads outlive a run, so each worker stays in one namespace.
    pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), stay_in_client_namespace)
    try:
        futures = {run: pool.submit(execute, run, directory) for run in runs}
        for run, future in futures.items():
            result = results[run] = future.result()
            if result.outage_s > GOAL_S or result.errors:
                summary = f"{run}: {format_outage(result.outage_s)} for {result.worst_probe}"
                errors = result.errors[:MAX_ERRORS_SHOWN]
                print(summary, *errors, sep="\n    ", file=sys.stderr, flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    return results


def plan_runs(faults: Sequence[str], services: Sequence[str], *, is_sample: bool) -> list[Run]:
    """Return the runs for the given rows and columns."""
    runs = []
    for number, fault in enumerate(faults):
        for service in [services[number % len(services)]] if is_sample else services:
            pairs = WORKLOADS[service].node_pairs
            # Unlike links, disks are all alike. Only the store has a third role, the witness.
            has_witness_role = FAULTS[fault].disk == "other" and (0, WITNESS) in pairs
            if is_sample or (FAULTS[fault].disk and not has_witness_role):
                pairs = pairs[:1]
            runs += [Run(service, fault, *pair) for pair in pairs]
    return runs


def find_problems(report: Report) -> list[str]:
    """Return the reasons for which a service fails the table of routine events."""
    problems = []
    for row in report.rows:
        problems += [f"{row.event}: {error}" for error in row.errors[:MAX_ERRORS_SHOWN]]
        if row.longest_call_s > GOAL_S:
            problems.append(f"{row.event}: {row.longest_probe} took {row.longest_call_s:.1f} s")
    return [*problems, report.failure] if report.failure else problems


def run_routine_table(arguments: argparse.Namespace) -> int:
    """Measure one service at a time, so that they do not compete. Return the exit code."""
    directory = Path(tempfile.mkdtemp(prefix="fault-table-"))
    print(f"The logs are kept in {directory} if a service fails.", file=sys.stderr)
    events, scale = list(dict.fromkeys(arguments.events or EVENTS)), arguments.preload or 1.0
    reports = {}
    for service in dict.fromkeys(arguments.services):
        root = directory / service
        reports[service] = run_events(service, events, scale, root, arguments.checkout or ROOT)
        for problem in find_problems(reports[service]):
            print(f"{service}: {problem}", file=sys.stderr, flush=True)
    print(format_routine_table(reports))
    if any(map(find_problems, reports.values())):
        return 1
    shutil.rmtree(directory)
    return 0


def main() -> int:
    """Measure and print the table, and return the exit code."""
    arguments = parse_arguments()
    if arguments.table == "routine":
        return run_routine_table(arguments)
    faults = list(dict.fromkeys(arguments.faults or TABLES[arguments.table]))
    uses_disks = any(FAULTS[fault].disk for fault in faults)
    if reason := namespaces_unavailable() or (uses_disks and disk_faults_unavailable()):
        print(f"Skipped the fault table: {reason}.")
        return 0
    runs = plan_runs(faults, list(dict.fromkeys(arguments.services)), is_sample=arguments.sample)
    runs = [replace(run, scale=arguments.preload) for run in runs]
    directory = Path(tempfile.mkdtemp(prefix="fault-table-"))
    print(f"{len(runs)} runs. Their logs are kept in {directory} if one fails.", file=sys.stderr)
    results = execute_all(runs, arguments.jobs, directory)
    print(format_table(results))
    worst_s = max(result.outage_s for result in results.values())
    if math.isinf(worst_s) or (arguments.strict and worst_s > GOAL_S):
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
