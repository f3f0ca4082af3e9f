"""Mutation testing: apply known bugs one at a time and verify that the tests catch each one.

The mutations are listed in the service's `tests/mutations.toml`. For each one, this command copies
the service and testkit to a temporary directory, replaces `old` with `new` in `file`, and runs the
tests listed in `catch`. At least one of them must fail. The same tests are first run on an
unmodified copy, because a test that always fails would prove nothing.

Each `[[bug]]` entry has these keys:

* `id` and `why`: the mutation's name, and the guarantee that it breaks.
* `file`, `old` and `new`: the change. `old` must occur exactly once in the file.
* `catch` and `env`: the tests that must fail, and optional environment variables for them.

A run that hangs or is stopped by pytest-timeout counts as caught, but is marked HUNG and counted
separately, because it does not identify the problem. Mutations that take longer than a minute are
listed at the end, because they need a more specific test.

The exit code is 0 if every mutation was caught, and 1 if one survived or no longer applies.
"""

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
from importlib.util import cache_from_source
from pathlib import Path
from random import Random
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
TIMEOUT_S: Final = 300.0
BASELINE_TIMEOUT_S: Final = 3_600.0
"""Long enough to run the tests of all mutations together on a busy machine."""
SLOW_THRESHOLD_S: Final = 60.0
# A copy includes Python's bytecode, so that only the mutated file is compiled again. pytest's own
# bytecode is left out, because tracebacks would show the paths of the original files.
IGNORED_FILES: Final = shutil.ignore_patterns("*-pytest-*", "data", ".*", "*.log", "node_modules")
_FAILURE_LINE: Final = re.compile(r"^(?:FAILED|ERROR) (\S+)(?: - (.*))?", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Mutation:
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
class MutationResult:
    """The result of testing one mutation. `caught_by` names the failing test and its message."""

    mutation: Mutation
    caught: bool
    caught_by: str
    seconds: float
    output: str = ""
    hung: bool = False
    """Whether the mutation was caught only by a timeout."""

    @property
    def verdict(self) -> str:
        """The text for the last column of the report."""
        if not self.caught:
            return "SURVIVED"
        return f"HUNG: {self.caught_by}" if self.hung else self.caught_by


class MutationError(Exception):
    """A mutations file is invalid, or a mutation does not apply to its file."""


def load(service: Path) -> list[Mutation]:
    """Return the mutations of a service, or raise MutationError if a table is invalid."""
    tests = service / "tests"
    mutations: list[Mutation] = []
    for table in sorted(tests.glob("mutations*.toml")):
        try:
            entries: list[dict[str, Any]] = tomllib.loads(table.read_text(encoding="utf-8"))["bug"]
            mutations += [
                Mutation(**{**entry, "catch": tuple(entry["catch"])}) for entry in entries
            ]
        except (OSError, KeyError, TypeError, tomllib.TOMLDecodeError) as error:
            raise MutationError(f"{table}: {type(error).__name__}: {error}") from error
    ids = [mutation.id for mutation in mutations]
    duplicates = {mutation_id for mutation_id in ids if ids.count(mutation_id) > 1}
    if duplicates:
        raise MutationError(f"{tests}: duplicate mutation IDs: {', '.join(sorted(duplicates))}")
    return mutations


def sample_ids(service: Path, count: int, seed: str) -> list[str]:
    """Return the IDs of up to `count` mutations. The same seed selects the same ones."""
    ids = [mutation.id for mutation in load(service)]
    return Random(f"{service.name} {seed}").sample(ids, min(count, len(ids)))


def select_changed(mutations: Sequence[Mutation], service: Path, commit: str) -> list[Mutation]:
    """Return the mutations whose file or tests differ from `commit`, or raise MutationError."""
    command = ["git", "diff", "--name-only", "--relative", "-z", commit, "--"]
    result = subprocess.run(command, cwd=service, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise MutationError(f"cannot compare with {commit}: {result.stderr.strip()}")
    changed_files = set(result.stdout.split("\0"))
    return [
        mutation
        for mutation in mutations
        if changed_files & {mutation.file, *(test.partition("::")[0] for test in mutation.catch)}
    ]


def mutated_source(mutation: Mutation, directory: Path) -> str:
    """Return the text of the mutation's file with the mutation applied.

    Raises:
        MutationError: The file is missing, or `old` does not occur in it exactly once.
    """
    path = directory / mutation.file
    if not path.is_file():
        raise MutationError(f"{mutation.id}: {mutation.file} does not exist")
    text = path.read_text(encoding="utf-8")
    occurrences = text.count(mutation.old)
    if occurrences != 1 or mutation.old == mutation.new:
        raise MutationError(
            f"{mutation.id}: `old` occurs {occurrences} times in {mutation.file}, expected once"
        )
    return text.replace(mutation.old, mutation.new)


def apply(mutation: Mutation, directory: Path) -> None:
    """Apply a mutation to a copy of a service, or raise MutationError."""
    path = directory / mutation.file
    path.write_text(mutated_source(mutation, directory), encoding="utf-8")
    # Python would use the old bytecode if the file kept its size and changed within one second.
    Path(cache_from_source(str(path))).unlink(missing_ok=True)


def copy_service(service: Path, destination: Path) -> Path:
    """Copy a service, testkit and the pytest configuration. Return the service's new path."""
    directory = destination / service.name
    shutil.copytree(service, directory, ignore=IGNORED_FILES)
    shutil.copytree(ROOT / "testkit", destination / "testkit", ignore=IGNORED_FILES)
    shutil.copy(ROOT / "pyproject.toml", destination)
    return directory


def run_tests(
    directory: Path, tests: Sequence[str], env: dict[str, str], timeout_s: float
) -> tuple[int, str]:
    """Run tests in a copy of a service and return pytest's exit code and output.

    The exit code is -1 if the run timed out.
    """
    command = [sys.executable, "-m", "pytest", "-q", "-x", "--tb=line", "--no-header"]
    command += [f"{directory.name}/{test}" for test in tests]
    inherited_env = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTEST_", "PYTHONPATH"))
    }
    # Without --basetemp, pytest deletes the files of earlier runs before it exits. That can take
    # minutes, and the run would then count as hung.
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temp_dir,
        tempfile.TemporaryFile() as output_file,
    ):
        child = subprocess.Popen(
            [*command, f"--basetemp={temp_dir}"],
            cwd=directory.parent,
            env={**inherited_env, "PYTHONDONTWRITEBYTECODE": "1", **env},
            stdin=subprocess.DEVNULL,
            stdout=output_file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            exit_code = child.wait(timeout_s)
        except subprocess.TimeoutExpired:
            exit_code = -1
        finally:
            _kill_process_group(child)
        output_file.seek(0)
        return exit_code, output_file.read().decode(errors="replace")


def _kill_process_group(child: subprocess.Popen[bytes]) -> None:
    """Kill a hung or interrupted pytest run, including the nodes in its process group."""
    if child.poll() is not None:
        return
    if sys.platform == "win32":
        child.kill()
    else:
        os.killpg(child.pid, signal.SIGKILL)
    child.wait()


def run_mutation(service: Path, mutation: Mutation) -> MutationResult:
    """Apply one mutation and run its tests.

    A run that hangs counts as caught. A run that fails to collect its tests does not.
    """
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="mutation-") as temp_dir:
        directory = copy_service(service, Path(temp_dir))
        apply(mutation, directory)
        exit_code, output = run_tests(directory, mutation.catch, mutation.env, TIMEOUT_S)
    elapsed_s = time.monotonic() - started
    if exit_code == -1:  # run_tests() timed out.
        return MutationResult(
            mutation, True, f"did not finish within {TIMEOUT_S:.0f} s", elapsed_s, output, hung=True
        )
    failure = _FAILURE_LINE.search(output)
    caught_by = ""
    if failure is not None:
        test_id, message = failure.groups()
        caught_by = test_id.removeprefix(service.name + "/").replace("::", " ", 1)
        if message:
            without_exception_name = message.partition(": ")[2] or message
            caught_by += f": {without_exception_name}"[:100]
    # Windows has no SIGALRM, so pytest-timeout dumps the stacks and exits without naming a test.
    was_aborted = "+ Timeout +" in output
    caught_by = caught_by or (" ".join(mutation.catch).replace("::", " ") if was_aborted else "")
    hung = was_aborted or "from pytest-timeout" in output
    # Exit code 1 means that a test failed. Higher codes are errors in pytest itself, such as an
    # unknown test or a broken import.
    return MutationResult(mutation, exit_code == 1, caught_by, elapsed_s, output, hung=hung)


def run_baseline(service: Path, mutations: Sequence[Mutation]) -> str:
    """Run the mutations' tests on unmodified code. Return the output if one fails, else ""."""
    tests_by_env: dict[tuple[tuple[str, str], ...], set[str]] = {}
    for mutation in mutations:
        tests_by_env.setdefault(tuple(sorted(mutation.env.items())), set()).update(mutation.catch)
    with tempfile.TemporaryDirectory(prefix="mutation-") as temp_dir:
        directory = copy_service(service, Path(temp_dir))
        for env, tests in tests_by_env.items():
            exit_code, output = run_tests(directory, sorted(tests), dict(env), BASELINE_TIMEOUT_S)
            if exit_code != 0:
                return output
    return ""


def run(
    service: Path,
    only: Sequence[str] = (),
    workers: int = 2,
    *,
    baseline: bool = True,
    since: str = "",
) -> int:
    """Test a service's mutations, print each result as it arrives, and return the exit code.

    Args:
        service: Directory of the service.
        only: IDs of the mutations to test. By default, all are tested.
        workers: Number of mutations to test in parallel.
        baseline: Whether to verify first that the tests pass without any mutation.
        since: If this is a commit, test only the mutations whose file or tests differ from it.
    """
    mutations = load(service)
    unknown_ids = set(only) - {mutation.id for mutation in mutations}
    if unknown_ids:
        raise MutationError(f"no such mutation: {', '.join(sorted(unknown_ids))}")
    mutations = [mutation for mutation in mutations if not only or mutation.id in only]
    for mutation in mutations:  # Report a stale mutation before any slow test runs.
        mutated_source(mutation, service)
    if since:
        mutations = select_changed(mutations, service, since)
    baseline_failure = run_baseline(service, mutations) if baseline else ""
    if baseline_failure:
        print(f"the tests fail without any mutation:\n{baseline_failure}")
        return 1
    results = []
    width = max((len(mutation.id) for mutation in mutations), default=0)
    print(f"{'mutation':<{width}}  seconds  caught by")
    with ThreadPoolExecutor(workers) as pool:
        for result in pool.map(lambda mutation: run_mutation(service, mutation), mutations):
            results.append(result)
            print(
                f"{result.mutation.id:<{width}}  {result.seconds:5.1f} s  {result.verdict}",
                flush=True,
            )
    return _print_summary(results)


def _print_summary(results: Sequence[MutationResult]) -> int:
    """Print the totals and the surviving mutations, and return the exit code."""
    survivors = [result for result in results if not result.caught]
    for result in survivors:
        print(f"\n{result.mutation.id} survived: {result.mutation.why}\n{result.output[-2000:]}")
    print(f"\n{len(results) - len(survivors)} of {len(results)} mutations caught")
    if hung_ids := [result.mutation.id for result in results if result.caught and result.hung]:
        print(f"{len(hung_ids)} of these only by a timeout: {', '.join(hung_ids)}")
    if slow_ids := [result.mutation.id for result in results if result.seconds > SLOW_THRESHOLD_S]:
        print(f"slower than {SLOW_THRESHOLD_S:.0f} s: {', '.join(slow_ids)}")
    return 1 if survivors else 0


def main() -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m testkit.mutations", description=__doc__)
    parser.add_argument("service", type=Path, help="service directory, such as queue-py")
    parser.add_argument("ids", nargs="*", help="test only the mutations with these IDs")
    parser.add_argument("--workers", type=int, default=2, help="mutations to test in parallel")
    parser.add_argument(
        "--known_clean",
        action="store_true",
        help="skip the run without mutations, because the tests have just passed",
    )
    parser.add_argument(
        "--since",
        default="",
        metavar="COMMIT",
        help="test only the mutations whose file or tests have changed since this commit",
    )
    arguments = parser.parse_args()
    try:
        return run(
            (ROOT / arguments.service).resolve(),
            arguments.ids,
            arguments.workers,
            baseline=not arguments.known_clean,
            since=arguments.since,
        )
    except MutationError as error:
        print(error, file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
