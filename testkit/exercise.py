"""Debugging exercises. Each one is a copy of a service that contains a single bug.

`python -m testkit.exercise 7` copies a service to `.run/exercise-7` and introduces the bug without
revealing it. An action may follow the exercise number: `check` runs the tests that detect the bug,
`solution` shows the bug, and `again` discards the copy and starts over. The `sheet` action needs no
number and prints the answers to all exercises.

`make exercise`, scripts/exercise.sh and scripts/exercise.ps1 take the same arguments. Each action
can also be written as a flag, such as `--check`. With make, a flag must follow `--`, as in
`make exercise 7 -- --solution`.

The bugs come from the services' mutation tables (see mutations.py). exercises.toml holds the bug
reports, questions and answers.
"""

import argparse
import difflib
import os
import shutil
import sys
import textwrap
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from testkit import mutations

EXERCISES_FILE: Final = Path(__file__).with_name("exercises.toml")
SERVICE_DIRS: Final = {
    "lock": "distributed-lock-py",
    "queue": "queue-py",
    "cache": "cache-py",
    "secure": "secure-app-py",
}
TIMEOUT_S: Final = 600.0
DEFAULT_COMMAND: Final = "make exercise"
ACTIONS: Final = ("check", "solution", "sheet", "again")


@dataclass(frozen=True, slots=True)
class Exercise:
    """One entry of exercises.toml.

    Attributes:
        service: Short name of the service.
        bug: ID of a mutation in that service's mutations.toml.
        level: "easy", "medium" or "hard".
        bug_report: The bug report, written from a user's point of view.
        where: Glob for the tests to start with, relative to the service's tests directory.
        question: A follow-up question for an examiner to ask.
        answer: The expected answer.
        replacement: Code to use instead of the mutation's `new` text if that is too obvious.
    """

    service: str
    bug: str
    level: str
    bug_report: str
    where: str
    question: str
    answer: str
    replacement: str = ""

    @property
    def directory(self) -> str:
        """The name of the service's directory."""
        return SERVICE_DIRS[self.service]

    def find_mutation(self) -> mutations.Mutation:
        """Return the mutation that introduces this exercise's bug."""
        table = mutations.load(mutations.ROOT / self.directory)
        mutation = next(entry for entry in table if entry.id == self.bug)
        return replace(mutation, new=self.replacement) if self.replacement else mutation


def load() -> list[Exercise]:
    """Return all exercises in order. Exercise 1 is at index 0."""
    return [
        Exercise(**entry)
        for entry in tomllib.loads(EXERCISES_FILE.read_text(encoding="utf-8"))["exercise"]
    ]


def _print(text: str) -> None:
    """Print text, tolerating a closed pipe and characters that the output encoding lacks."""
    encoding = sys.stdout.encoding or "utf-8"
    try:
        print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)
    except OSError:  # EPIPE, or EINVAL on Windows. Avoid a second error when Python exits.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def workspace_dir(number: int) -> Path:
    """Return the directory in which a student works on an exercise."""
    return mutations.ROOT / ".run" / f"exercise-{number}"


def create(number: int, exercise: Exercise, command: str = DEFAULT_COMMAND) -> None:
    """Create a copy of the service with the bug, remove the answers, and print instructions."""
    workspace = workspace_dir(number)
    if workspace.exists():
        raise SystemExit(
            f"{workspace} already exists. Continue there, or run: {command} {number} again"
        )
    service_dir = mutations.copy_service(mutations.ROOT / exercise.directory, workspace)
    for table in service_dir.glob("tests/mutations*.toml"):
        table.unlink()
    (workspace / "testkit" / EXERCISES_FILE.name).unlink()
    try:
        mutations.apply(exercise.find_mutation(), service_dir)
    except mutations.MutationError:
        shutil.rmtree(workspace)
        raise SystemExit(
            f"cannot create exercise {number}: the code in {exercise.directory} has changed"
        ) from None
    python = sys.executable if sys.prefix != sys.base_prefix else "python"
    if Path(python).anchor == workspace.anchor:  # There is no relative path to another drive.
        python = os.path.relpath(python, workspace)
    # Expand the pattern here, because PowerShell on Windows does not.
    test_paths = sorted((service_dir / "tests").glob(exercise.where))
    tests = " ".join(path.relative_to(workspace).as_posix() for path in test_paths)
    _print(
        f"Exercise {number} ({exercise.level}), {exercise.directory}\n\n"
        f"{exercise.bug_report.strip()}\n\n"
        f"There is one bug in the copy of the service in {workspace}.\n"
        "Find a failing test, identify the rule that is violated, and fix the code:\n\n"
        f'  cd "{workspace}"\n  {python} -m pytest -q -x {tests}\n\n'
        f"Then run this in {mutations.ROOT}: {command} {number} check"
    )


def check(number: int, exercise: Exercise, command: str = DEFAULT_COMMAND) -> int:
    """Run the tests that catch the bug in the student's copy, and return the exit code."""
    service_dir = workspace_dir(number) / exercise.directory
    if not service_dir.is_dir():
        raise SystemExit(f"exercise {number} has not been started. Run: {command} {number}")
    mutation = exercise.find_mutation()
    exit_code, output = mutations.run_tests(service_dir, mutation.catch, mutation.env, TIMEOUT_S)
    _print(output if exit_code else f"Fixed. Follow-up question: {exercise.question.strip()}")
    return 1 if exit_code else 0


def format_solution(exercise: Exercise) -> str:
    """Return the fix as a diff, followed by its explanation, the question and the answer."""
    mutation = exercise.find_mutation()
    correct = (mutations.ROOT / exercise.directory / mutation.file).read_text(encoding="utf-8")
    buggy = correct.replace(mutation.old, mutation.new)
    diff = difflib.unified_diff(
        buggy.splitlines(), correct.splitlines(), "buggy", "fixed", n=5, lineterm=""
    )
    return "\n".join(
        [
            f"{exercise.directory}/{mutation.file}",
            *diff,
            "",
            mutation.why,
            f"Caught by: {', '.join(mutation.catch)}",
            "",
            exercise.question.strip(),
            exercise.answer.strip(),
        ]
    )


def format_list(exercises: Sequence[Exercise], command: str) -> str:
    """Return one line for each exercise, with the start of its bug report."""
    lines = [
        f"{number:>2}  {exercise.level:<8} {exercise.service:<7} "
        + textwrap.shorten(exercise.bug_report, 78, placeholder=" ...")
        for number, exercise in enumerate(exercises, 1)
    ]
    return "\n".join([*lines, "", f"To start one, run: {command} N"])


def format_sheet() -> str:
    """Return the instructor's answer sheet as a Markdown table."""
    lines = ["| | Level | Service | Bug | File | Question | Answer |", "|" + " --- |" * 7]
    for number, exercise in enumerate(load(), 1):
        mutation = exercise.find_mutation()
        cells = (
            str(number),
            exercise.level,
            exercise.service,
            mutation.why,
            f"`{Path(mutation.file).name}`",
            exercise.question,
            exercise.answer,
        )
        lines.append(
            "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |"
        )
    return "\n".join(lines)


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog=DEFAULT_COMMAND, description=__doc__)
    parser.add_argument("arguments", nargs="*", help="an exercise number and an optional action")
    # The wrapper scripts pass their own name, so that hints show the command that the user typed.
    parser.add_argument("--called", default=DEFAULT_COMMAND, help=argparse.SUPPRESS)
    for action in ACTIONS:
        parser.add_argument(f"--{action}", action="store_true")
    args = parser.parse_intermixed_args(argv)
    for argument in args.arguments:
        if argument not in ACTIONS and not argument.isdecimal():
            raise SystemExit(
                f"unknown argument {argument!r}: expected a number or one of {', '.join(ACTIONS)}"
            )
    actions_from_flags = [action for action in ACTIONS if getattr(args, action)]
    requested_arguments = {*args.arguments, *actions_from_flags}
    exercises = load()
    if "sheet" in requested_arguments:
        _print(format_sheet())
        return 0
    if not requested_arguments:
        _print(format_list(exercises, args.called))
        return 0
    numbers = [int(argument) for argument in requested_arguments if argument.isdecimal()]
    if len(numbers) != 1 or not 1 <= numbers[0] <= len(exercises):
        raise SystemExit(f"usage: {args.called} N, where N is 1 to {len(exercises)} (easy to hard)")
    (number,) = numbers
    exercise = exercises[number - 1]
    if "solution" in requested_arguments:
        _print(format_solution(exercise))
        return 0
    if "check" in requested_arguments:
        return check(number, exercise, args.called)
    if "again" in requested_arguments:
        shutil.rmtree(workspace_dir(number), ignore_errors=True)
    create(number, exercise, args.called)
    return 0


if __name__ == "__main__":
    sys.exit(main())
