"""Run generated scenarios of operators' mistakes on one service, and print those that fail."""

import argparse
import gc
import logging
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from dataclasses import replace
from pathlib import Path
from typing import Final

from testkit.mistakes.adapter import Adapter
from testkit.mistakes.generator import generate
from testkit.mistakes.runner import run_scenario
from testkit.mistakes.steps import Scenario
from testkit.sim.loading import IMPORT_ROOTS, ROOT, SERVICES, add_import_roots, load
from testkit.sim.virtual_loop import current_process

ADAPTERS: Final = {
    "lock": ("lock_support.mistakes", "LockAdapter"),
    "queue": ("queue_support.sim.mistakes", "QueueAdapter"),
    "cache": ("cache_support.mistakes", "CacheAdapter"),
    "secure": ("store_support.mistakes", "StoreAdapter"),
}


class _NodeFormatter(logging.Formatter):
    """A log format with the virtual time and the simulated process."""

    def format(self, record: logging.LogRecord) -> str:
        process = current_process()
        origin = f"{process.now_ms() / 1000:8.3f} {process.name}" if process else "operator"
        return f"{origin} {record.levelname} {super().format(record)}"


def use_release(service: str, commit: str, root: Path) -> None:
    """Make later imports find the service's source as of `commit`."""
    archive = root / "release.zip"
    subprocess.run(
        ["git", "archive", "-o", archive, commit, SERVICES[service]], cwd=ROOT, check=True
    )
    shutil.unpack_archive(archive, root)
    add_import_roots()  # Otherwise `load` would put this source tree before the release.
    sys.path[:0] = [str(root / path) for path in IMPORT_ROOTS]


def find_failure(adapter_class: type[Adapter], scenario: Scenario) -> Exception | None:
    """Run a scenario, and return its exception, if any."""
    gc.collect()  # This closes the files of the previous run's killed processes.
    with tempfile.TemporaryDirectory(prefix="mistakes-") as root:
        try:
            run_scenario(adapter_class, scenario, Path(root))
        except Exception as error:  # noqa: BLE001 - the caller reports it
            return error
    return None


def shrink(adapter_class: type[Adapter], scenario: Scenario, failure: Exception) -> Exception:
    """Remove each step without which the same check still fails, and return the last failure."""
    for index in reversed(range(len(scenario.steps))):
        shorter = replace(scenario, steps=scenario.steps[:index] + scenario.steps[index + 1 :])
        error = find_failure(adapter_class, shorter)
        if error is not None and str(error).partition(":")[0] == str(failure).partition(":")[0]:
            scenario, failure = shorter, error
    return failure


def sweep(arguments: argparse.Namespace) -> int:
    """Run seeds until the time is over, and return the number of failures."""
    module, name = ADAPTERS[arguments.service]
    adapter_class = getattr(load(module), name)
    deadline_s = time.monotonic() + 60 * arguments.minutes
    seed, failed_seeds = arguments.seed, []
    while seed == arguments.seed or time.monotonic() < deadline_s:
        scenario = generate(adapter_class, seed)
        if failure := find_failure(adapter_class, scenario):
            failed_seeds.append(seed)
            if arguments.shrink:
                failure = shrink(adapter_class, scenario, failure)
            limit = 0 if isinstance(failure, AssertionError) and failure.args else None
            report = "".join(traceback.format_exception(failure, limit=limit))
            print(f"seed {seed}: {report}", flush=True)
        seed += 1
    print(f"seeds {arguments.seed} to {seed - 1}: {len(failed_seeds)} failed {failed_seeds}")
    return len(failed_seeds)


def main() -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m testkit.mistakes", description=__doc__)
    parser.add_argument("service", choices=ADAPTERS)
    parser.add_argument("--seed", type=int, default=0, help="first (or only) seed to run")
    parser.add_argument("--minutes", type=float, default=0, help="run more seeds for this long")
    parser.add_argument("--release", metavar="COMMIT", help="run the service's source of a commit")
    parser.add_argument("--shrink", action="store_true", help="remove steps that do not matter")
    parser.add_argument("--verbose", action="store_true", help="print the nodes' logs")
    arguments = parser.parse_args()
    handler = logging.StreamHandler(sys.stdout) if arguments.verbose else logging.NullHandler()
    handler.setFormatter(_NodeFormatter())
    logging.basicConfig(level="INFO" if arguments.verbose else "WARNING", handlers=[handler])
    with tempfile.TemporaryDirectory(prefix="release-") as root:
        if arguments.release:
            use_release(arguments.service, arguments.release, Path(root))
        return 1 if sweep(arguments) else 0


if __name__ == "__main__":
    sys.exit(main())
