"""Run litmus tests, which check that outcomes forbidden by sequential consistency never occur.

Usage: python litmus.py FILE.json... [--runs 10000] [--seed N] [--cluster | --failover]

Each test runs `--runs` times in a simulation, whose seed determines the delays, reordering, losses,
evictions and lease expiries. With `--cluster`, each test runs 200 times on three real processes.
With `--failover`, each test runs 200 times in a simulation with backups in which one node fails.

The output is `NAME ok` or `NAME FAILED seed N: OUTCOME` for each test, and then a summary. The exit
status is 0 if all tests passed, 1 if any failed, and 2 for an invalid file.

A file is a JSON list of tests like this one:

    {"name": "SB",
     "threads": [[["w", "x", 1], ["r", "y", "r0"]], [["w", "y", 1], ["r", "x", "r1"]]],
     "forbidden": {"r0": 0, "r1": 0}}

Every key starts at 0. Each thread is a client that waits for a response before it sends its next
request. Threads are assigned to nodes in round-robin order. A read stores its result in a register
such as `r0`. In `forbidden`, a key such as `x` stands for that key's final value.

A test fails if one run matches all entries of `forbidden`. A test without forbidden outcomes only
has to terminate.

With `--failover`, the failing node is killed, frozen or cut off, and its threads continue on the
next node. In half of those runs, a client holds a copy in a near cache, and can fail too.
"""

import argparse
import asyncio
import gc
import json
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import quote

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))  # testkit
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # mesi_cache
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # cache_support

from cache_support.litmus_failover import FailoverRun
from cache_support.litmus_simulation import (
    InconclusiveError,
    InstrumentedRun,
    LitmusRun,
    LitmusTest,
)

MAIN = Path(__file__).resolve().parents[2] / "main.py"
SEEDS_PER_JOB = 500
CLUSTER_RUNS = FAILOVER_RUNS = 200


class InvalidFileError(Exception):
    """The file is not a valid litmus file."""


@dataclass
class Verdict:
    """The result of one test.

    `violation` describes the forbidden outcome, and `seed` is the seed or run number that produced
    it. They are "" and -1 if there was no violation. `inconclusive` counts the runs in which a
    request failed.
    """

    runs: int = 0
    inconclusive: int = 0
    seed: int = -1
    violation: str = ""


def load(path: str) -> list[LitmusTest]:
    """Read and validate the tests in one file, or raise `InvalidFileError`."""
    try:
        tests = json.loads(Path(path).read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError) as error:
        raise InvalidFileError(f"{path}: {error}") from error
    if not isinstance(tests, list):
        raise InvalidFileError(f"{path}: expected a list of tests")
    for test in tests:
        _validate_test(path, test)
    return tests


def _validate_test(path: str, test: Any) -> None:
    if not isinstance(test, dict) or not {"name", "threads", "forbidden"} <= test.keys():
        raise InvalidFileError(f"{path}: a test needs name, threads and forbidden")
    name, threads, forbidden = test["name"], test["threads"], test["forbidden"]
    if not isinstance(name, str) or not name or not name.isprintable():
        raise InvalidFileError(f"{path}: a test's name must be a printable string, not {name!r}")
    location = f"{path}: {name}"
    if not isinstance(threads, list) or not all(isinstance(thread, list) for thread in threads):
        raise InvalidFileError(f"{location}: threads must be a list of lists")
    keys: set[str] = set()
    registers: set[str] = set()
    for operation in (operation for thread in threads for operation in thread):
        match operation:
            case ["w", str(key), int(value)] if _is_value(value):
                keys.add(key)
            case ["r", str(key), str(register)]:
                keys.add(key)
                registers.add(register)
            case _:
                raise InvalidFileError(
                    f'{location}: expected ["w",key,integer] or ["r",key,register], '
                    f"not {operation!r}"
                )
    if not isinstance(forbidden, dict) or not all(map(_is_value, forbidden.values())):
        raise InvalidFileError(f"{location}: forbidden must map names to integers")
    if unknown := forbidden.keys() - keys - registers:
        raise InvalidFileError(f"{location}: unknown names in forbidden: {sorted(unknown)}")
    if ambiguous := forbidden.keys() & keys & registers:
        raise InvalidFileError(
            f"{location}: used both as a key and as a register: {sorted(ambiguous)}"
        )


def _is_value(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and abs(value) < 1 << 63


def find_violation(test: LitmusTest, outcome: dict[str, int]) -> str:
    """Describe `outcome` if it is forbidden, or else return ""."""
    forbidden = test["forbidden"]
    if forbidden and all(outcome.get(name) == value for name, value in forbidden.items()):
        return " ".join(f"{name}={value}" for name, value in sorted(outcome.items()))
    return ""


def simulate(test: LitmusTest, seeds: range, with_failover: bool = False) -> Verdict:
    """Run `test` with each seed, and stop at the first forbidden outcome."""
    verdict = Verdict()
    gc.disable()  # One job creates little garbage, and automatic collection costs 10%.
    gc.collect()
    for seed in seeds:
        try:
            outcome = (FailoverRun if with_failover else LitmusRun)(test, seed).run()
        except InconclusiveError:
            verdict.inconclusive += 1
            continue
        except AssertionError as error:
            verdict.runs, verdict.seed, verdict.violation = verdict.runs + 1, seed, str(error)
            break
        verdict.runs += 1
        violation = find_violation(test, outcome)
        if violation:
            verdict.seed, verdict.violation = seed, violation
            break
    return verdict


def measure_coverage(test: LitmusTest, seeds: range) -> tuple[set[int], Counter[str]]:
    """Return the distinct event orders that `seeds` produce, and the event counts."""
    orders: set[int] = set()
    counts: Counter[str] = Counter()
    for seed in seeds:
        run = InstrumentedRun(test, seed)
        run.run()
        orders.add(run.order)
        counts.update(run.coverage)
    return orders, counts


def print_coverage(tests: list[LitmusTest], seeds: range) -> None:
    """Print the number of distinct event orders and the event counts of each test."""
    for test in tests:
        orders, counts = measure_coverage(test, seeds)
        counts = Counter({name: n for name, n in counts.items() if n})
        summary = " ".join(f"{name}={n}" for name, n in sorted(counts.items()))
        print(f"{test['name']} runs={len(seeds)} orders={len(orders)} {summary}")


def run_simulated(
    tests: list[LitmusTest], seeds: range, with_failover: bool = False
) -> list[Verdict]:
    """Run every test with all `seeds` in a process pool, and return one verdict per test."""
    chunks = [seeds[start : start + SEEDS_PER_JOB] for start in range(0, len(seeds), SEEDS_PER_JOB)]
    with ProcessPoolExecutor(os.cpu_count()) as pool:
        futures_by_test: list[list[Future[Verdict]]] = [
            [pool.submit(simulate, test, chunk, with_failover) for chunk in chunks]
            for test in tests
        ]
        return [_merge(future.result() for future in futures) for futures in futures_by_test]


def _merge(parts: Iterable[Verdict]) -> Verdict:
    """Add up the verdicts of one test's jobs, keeping the first violation."""
    total = Verdict()
    for part in parts:
        total.runs += part.runs
        total.inconclusive += part.inconclusive
        if part.violation and not total.violation:
            total.seed, total.violation = part.seed, part.violation
    return total


# --- Real processes ---


async def run_on_cluster(tests: list[LitmusTest], runs: int) -> list[Verdict]:
    """Run every test `runs` times on three real processes, and return one verdict per test."""
    from testkit.cluster import Cluster, NodeView

    def argv(view: NodeView) -> list[str]:
        members = ",".join(f"http://{view.real(peer)}" for peer in view.others())
        return [
            sys.executable,
            str(MAIN),
            f"--addr={view.bind()}",
            f"--peers={members}",
            f"--id=node{view.index}",
            "--capacity=4",
            f"--data_dir={view.data_dir}",
            "--log_level=warning",
        ]

    with tempfile.TemporaryDirectory() as root:
        async with Cluster(argv, 3, root=Path(root)) as cluster:
            return [await _run_test(cluster, index, test, runs) for index, test in enumerate(tests)]


async def _run_test(cluster: Any, index: int, test: LitmusTest, runs: int) -> Verdict:
    """Run one test with four concurrent workers. Each run uses its own keys."""
    verdict = Verdict()
    run_numbers = count()
    threads = test["threads"]
    keys = sorted({op[1] for thread in threads for op in thread})

    async def worker() -> None:
        clients = [cluster.client(number % cluster.size) for number in range(len(threads))]
        try:
            while (number := next(run_numbers)) < runs and not verdict.violation:
                outcome = await _run_once(clients, test, f".{index}.{number}", keys, number)
                if outcome is None:
                    verdict.inconclusive += 1
                    continue
                verdict.runs += 1
                violation = find_violation(test, outcome)
                if violation and not verdict.violation:
                    verdict.seed, verdict.violation = number, violation
        finally:
            for client in clients:
                client.close()

    await asyncio.gather(*(worker() for _ in range(4)))
    return verdict


async def _run_once(
    clients: list[Any], test: LitmusTest, suffix: str, keys: list[str], run_number: int
) -> dict[str, int] | None:
    """Run `test` once. Return the registers and final key values, or None if a request failed."""
    outcome: dict[str, int] = {}

    async def write(client: Any, key: str, value: int) -> None:
        reply = await client.post("/write", {"key": key + suffix, "value": value}, timeout_s=8.0)
        if getattr(reply, "status", 0) != 200:
            raise InconclusiveError(str(reply))

    async def read(client: Any, key: str) -> int:
        reply = await client.get(f"/read?key={quote(key + suffix)}", timeout_s=8.0)
        if getattr(reply, "status", 0) != 200:
            raise InconclusiveError(str(reply))
        return int(reply.json["value"])

    async def run_thread(client: Any, thread: list[list[Any]]) -> None:
        for kind, key, argument in thread:
            if kind == "w":
                await write(client, key, argument)
            else:
                outcome[argument] = await read(client, key)

    try:
        for offset, key in enumerate(keys):
            await write(clients[(run_number + offset) % len(clients)], key, 0)
            if run_number % 2:  # Leave a copy on another node, which could become stale.
                await read(clients[(run_number + offset + 1) % len(clients)], key)
        await asyncio.gather(*map(run_thread, clients, test["threads"], strict=False))
        for key in keys:
            outcome[key] = await read(clients[run_number % len(clients)], key)
    except InconclusiveError:
        return None
    return outcome


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("files", nargs="+", metavar="FILE.json")
    parser.add_argument(
        "--runs",
        type=int,
        default=0,
        help="runs per test (default: 10000, or 200 with --cluster or --failover)",
    )
    parser.add_argument(
        "--seed",
        type=int,
        default=None,
        help="run only this seed, or --runs seeds starting from it",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--cluster", action="store_true", help="run on three real processes")
    mode.add_argument("--failover", action="store_true", help="simulate the failure of one node")
    parser.add_argument(
        "--coverage", action="store_true", help="print which events the seeds produce"
    )
    args = parser.parse_args(argv)
    try:
        tests = [test for path in args.files for test in load(path)]
    except InvalidFileError as error:
        print(f"litmus.py: error: {error}", file=sys.stderr)
        return 2
    if args.coverage:
        print_coverage(tests, range(args.seed or 0, (args.seed or 0) + (args.runs or 1_000)))
        return 0
    if args.cluster:
        verdicts = asyncio.run(run_on_cluster(tests, args.runs or CLUSTER_RUNS))
    else:
        default_runs = FAILOVER_RUNS if args.failover else 10_000
        first_seed, runs = (
            (0, args.runs or default_runs) if args.seed is None else (args.seed, args.runs or 1)
        )
        verdicts = run_simulated(tests, range(first_seed, first_seed + runs), args.failover)
    failed = 0
    for test, verdict in zip(tests, verdicts, strict=True):
        if verdict.violation:
            print(f"{test['name']} FAILED seed {verdict.seed}: {verdict.violation}")
        elif verdict.runs == 0 or verdict.inconclusive > verdict.runs:
            print(f"{test['name']} FAILED seed 0: {verdict.inconclusive} runs were inconclusive")
        else:
            print(f"{test['name']} ok")
            continue
        failed += 1
    print(f"{len(tests) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
