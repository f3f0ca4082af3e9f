"""Mutation testing: apply known bugs one at a time and verify that the tests catch each one.

The mutations are listed in the service's `tests/mutations.toml`. For each one, this command copies
the service and testkit to a temporary directory, replaces `old` with `new` in `file`, and runs the
tests listed in `catch`. At least one of them must fail. The same tests are first run on an
unmodified copy, because a test that always fails would prove nothing.

A run that hangs or is stopped by pytest-timeout counts as caught, but is marked HUNG and counted
separately, because it does not identify the problem. Mutations that take longer than a minute are
listed at the end, because they need a more specific test.

The exit code is 0 if every mutation was caught, and 1 if one survived or no longer applies.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
TIMEOUT_S: Final = 300.0
CLEAN_TIMEOUT_S: Final = 3_600.0
"""Long enough to run the tests of all mutations together on a busy machine."""
SLOW_S: Final = 60.0
IGNORED: Final = shutil.ignore_patterns("__pycache__", "data", ".*", "*.log", "node_modules")
_FAILED: Final = re.compile(r"^(?:FAILED|ERROR) (\S+)(?: - (.*))?", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Bug:
    """One `[[bug]]` entry of mutations.toml.

    Attributes:
        id: Unique name of the mutation.
        file: Path of the file to modify, relative to the service directory.
        old: Text to replace. It must occur exactly once in the file.
        new: The replacement text.
        catch: pytest IDs of the tests that should detect the mutation.
        why: The guarantee that the mutation violates.
        env: Extra environment variables for the tests.
    """

    id: str
    file: str
    old: str
    new: str
    catch: tuple[str, ...]
    why: str
    env: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Bite:
    """The result of testing one mutation. `caught_by` names the failing test and its message."""

    bug: Bug
    caught: bool
    by: str
    seconds: float
    output: str = ""
    hung: bool = False
    """Whether the mutation was caught only by a timeout."""

    @property
    def verdict(self) -> str:
        """The text for the last column of the report."""
        if not self.caught:
            return "SURVIVED"
        return f"HUNG: {self.by}" if self.hung else self.by


class TeethError(Exception):
    """A mutation table is invalid, or a mutation does not apply to its file."""


def load(service: Path) -> list[Bug]:
    """Return the mutations of a service, or raise MutationError if a table is invalid."""
    tests = service / "tests"
    bugs: list[Bug] = []
    for table in sorted(tests.glob("mutations*.toml")):
        try:
            entries: list[dict[str, Any]] = tomllib.loads(table.read_text(encoding="utf-8"))["bug"]
            bugs += [Bug(**{**entry, "catch": tuple(entry["catch"])}) for entry in entries]
        except (OSError, KeyError, TypeError, tomllib.TOMLDecodeError) as error:
            raise TeethError(f"{table}: {type(error).__name__}: {error}") from error
    ids = [bug.id for bug in bugs]
    twice = {each for each in ids if ids.count(each) > 1}
    if twice:
        raise TeethError(f"{tests}: duplicate mutation IDs: {', '.join(sorted(twice))}")
    return bugs


def planted(bug: Bug, folder: Path) -> str:
    """Return the text of the mutation's file with the mutation applied.

    Raises:
        MutationError: The file is missing, or `old` does not occur in it exactly once.
    """
    path = folder / bug.file
    if not path.is_file():
        raise TeethError(f"{bug.id}: {bug.file} does not exist")
    text = path.read_text(encoding="utf-8")
    found = text.count(bug.old)
    if found != 1 or bug.old == bug.new:
        raise TeethError(f"{bug.id}: `old` occurs {found} times in {bug.file}, expected once")
    return text.replace(bug.old, bug.new)


def apply(bug: Bug, folder: Path) -> None:
    """Apply a mutation to a copy of a service, or raise MutationError."""
    (folder / bug.file).write_text(planted(bug, folder), encoding="utf-8")


def copy_service(service: Path, to: Path) -> Path:
    """Copy a service, testkit and the pytest configuration. Return the service's new path."""
    folder = to / service.name
    shutil.copytree(service, folder, ignore=IGNORED)
    shutil.copytree(ROOT / "testkit", to / "testkit", ignore=IGNORED)
    shutil.copy(ROOT / "pyproject.toml", to)
    return folder


def run_tests(
    folder: Path, tests: Sequence[str], env: dict[str, str], timeout_s: float
) -> tuple[int, str]:
    """Run tests in a copy of a service and return pytest's exit code and output.

    The exit code is -1 if the run timed out.
    """
    command = [sys.executable, "-m", "pytest", "-q", "-x", "--tb=line", "--no-header"]
    command += [f"{folder.name}/{test}" for test in tests]
    inherited = {k: v for k, v in os.environ.items() if not k.startswith(("PYTEST_", "PYTHONPATH"))}
    with tempfile.TemporaryFile() as sink:
        child = subprocess.Popen(
            command,
            cwd=folder.parent,
            env={**inherited, "PYTHONDONTWRITEBYTECODE": "1", **env},
            stdin=subprocess.DEVNULL,
            stdout=sink,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            code = child.wait(timeout_s)
        except subprocess.TimeoutExpired:
            code = -1
        finally:
            _end(child)
        sink.seek(0)
        return code, sink.read().decode(errors="replace")


def _end(child: subprocess.Popen[bytes]) -> None:
    """Kill a hung or interrupted pytest run, including the nodes in its process group."""
    if child.poll() is not None:
        return
    if sys.platform == "win32":
        child.kill()
    else:
        os.killpg(child.pid, signal.SIGKILL)
    child.wait()


def bite(service: Path, bug: Bug) -> Bite:
    """Apply one mutation and run its tests. A hang counts as caught, a collection error not."""
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="mutation-") as where:
        folder = copy_service(service, Path(where))
        apply(bug, folder)
        code, output = run_tests(folder, bug.catch, bug.env, TIMEOUT_S)
    took_s = time.monotonic() - began
    if code == -1:
        return Bite(
            bug, True, f"did not finish within {TIMEOUT_S:.0f} s", took_s, output, hung=True
        )
    failed = _FAILED.search(output)
    # Exit code 1 means that a test failed. Higher codes are errors in pytest itself, such as an
    # unknown test or a broken import.
    by = ""
    if failed is not None:
        by = failed[1].removeprefix(service.name + "/").replace("::", " ", 1)
        by += f": {failed[2].partition(': ')[2] or failed[2]}"[:100] if failed[2] else ""
    # Windows has no SIGALRM, so pytest-timeout dumps the stacks and exits without naming a test.
    ended = "+ Timeout +" in output
    by = by or (" ".join(bug.catch).replace("::", " ") if ended else "")
    hung = ended or "from pytest-timeout" in output
    return Bite(bug, code == 1, by, took_s, output, hung=hung)


def check_clean(service: Path, bugs: Sequence[Bug]) -> str:
    """Run the mutations' tests on unmodified code. Return the output if one fails, else ""."""
    groups: dict[tuple[tuple[str, str], ...], set[str]] = {}
    for bug in bugs:
        groups.setdefault(tuple(sorted(bug.env.items())), set()).update(bug.catch)
    with tempfile.TemporaryDirectory(prefix="mutation-") as where:
        folder = copy_service(service, Path(where))
        for env, tests in groups.items():
            code, output = run_tests(folder, sorted(tests), dict(env), CLEAN_TIMEOUT_S)
            if code != 0:
                return output
    return ""


def run(service: Path, only: Sequence[str] = (), workers: int = 2, *, clean: bool = True) -> int:
    """Test a service's mutations, print each result as it arrives, and return the exit code.

    Args:
        service: Directory of the service.
        only: IDs of the mutations to test. By default, all are tested.
        workers: Number of mutations to test in parallel.
        baseline: Whether to verify first that the tests pass without any mutation.
    """
    bugs = load(service)
    unknown = set(only) - {bug.id for bug in bugs}
    if unknown:
        raise TeethError(f"no such mutation: {', '.join(sorted(unknown))}")
    bugs = [bug for bug in bugs if not only or bug.id in only]
    for bug in bugs:  # Report a stale mutation before any slow test runs.
        planted(bug, service)
    broken = check_clean(service, bugs) if clean else ""
    if broken:
        print(f"the tests fail without any mutation:\n{broken}")
        return 1
    bites = []
    width = max((len(bug.id) for bug in bugs), default=0)
    print(f"{'mutation':<{width}}  seconds  caught by")
    with ThreadPoolExecutor(workers) as pool:
        for bitten in pool.map(lambda bug: bite(service, bug), bugs):
            bites.append(bitten)
            print(
                f"{bitten.bug.id:<{width}}  {bitten.seconds:5.1f} s  {bitten.verdict}", flush=True
            )
    return _summary(bites)


def _summary(bites: Sequence[Bite]) -> int:
    """Print the totals and the surviving mutations, and return the exit code."""
    survivors = [bitten for bitten in bites if not bitten.caught]
    for bitten in survivors:
        print(f"\n{bitten.bug.id} survived: {bitten.bug.why}\n{bitten.output[-2000:]}")
    print(f"\n{len(bites) - len(survivors)} of {len(bites)} mutations caught")
    if hung := [bitten.bug.id for bitten in bites if bitten.caught and bitten.hung]:
        print(f"{len(hung)} of these only by a timeout: {', '.join(hung)}")
    if slow := [bitten.bug.id for bitten in bites if bitten.seconds > SLOW_S]:
        print(f"slower than {SLOW_S:.0f} s: {', '.join(slow)}")
    return 1 if survivors else 0


def main() -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m testkit.mutations", description=__doc__)
    parser.add_argument("service", type=Path, help="service directory, such as queue-py")
    parser.add_argument("ids", nargs="*", help="test only the mutations with these IDs")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument(
        "--known_clean",
        action="store_true",
        help="skip the run without mutations, because the tests have just passed",
    )
    arguments = parser.parse_args()
    try:
        return run(
            (ROOT / arguments.service).resolve(),
            arguments.ids,
            arguments.workers,
            clean=not arguments.known_clean,
        )
    except TeethError as error:
        print(error, file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
