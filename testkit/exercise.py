"""Debugging exercises. Each one is a copy of a service that contains a single bug.

`python -m testkit.exercise 7` copies a service to `.run/exercise-7` and applies a mutation without
revealing which one. `7 check` runs the tests that must pass again, `7 solution` shows the bug, and
`7 again` starts over. `sheet` prints the answers to all exercises.

`make exercise`, scripts/exercise.sh and scripts/exercise.ps1 take the same arguments. Each action
can also be written as a flag, such as `--check`. With make, a flag must follow `--`, as in
`make exercise 7 -- --solution`.

The bugs come from the services' mutation tables (see mutations.py). exercises.toml holds the bug
reports, questions and answers.
"""

from __future__ import annotations

import argparse
import difflib
import os
import shutil
import sys
import tomllib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from testkit import mutations

TABLE: Final = Path(__file__).with_name("exercises.toml")
FOLDERS: Final = {
    "lock": "distributed-lock-py",
    "queue": "queue-py",
    "cache": "cache-py",
    "secure": "secure-app-py",
}
TIMEOUT_S: Final = 600.0
MAKE: Final = "make exercise"
WORDS: Final = ("check", "solution", "sheet", "again")


@dataclass(frozen=True, slots=True)
class Exercise:
    """One entry of exercises.toml.

    Attributes:
        service: Short name of the service.
        bug: ID of a mutation in that service's mutations.toml.
        level: "easy", "medium" or "hard".
        story: The bug report, written from a user's point of view.
        where: The tests to start with, relative to the service's tests directory.
        question: A follow-up question for an examiner to ask.
        answer: The expected answer.
        wrong: Code to use instead of the mutation's `new` text, if that would be too obvious.
    """

    service: str
    bug: str
    level: str
    story: str
    where: str
    question: str
    answer: str
    wrong: str = ""

    @property
    def folder(self) -> str:
        """The name of the service's directory."""
        return FOLDERS[self.service]

    def planted(self) -> mutations.Bug:
        """Return the mutation that this exercise applies."""
        bugs = mutations.load(mutations.ROOT / self.folder)
        bug = next(each for each in bugs if each.id == self.bug)
        return replace(bug, new=self.wrong) if self.wrong else bug


def load() -> list[Exercise]:
    """Return all exercises in order. Exercise 1 is at index 0."""
    return [
        Exercise(**each) for each in tomllib.loads(TABLE.read_text(encoding="utf-8"))["exercise"]
    ]


def _say(text: str) -> None:
    """Print text, tolerating a closed pipe and characters that the output encoding lacks."""
    encoding = sys.stdout.encoding or "utf-8"
    try:
        print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)
    except OSError:  # EPIPE, or EINVAL on Windows. Avoid a second error when Python exits.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def copy_of(number: int) -> Path:
    """Return the directory in which a student works on an exercise."""
    return mutations.ROOT / ".run" / f"exercise-{number}"


def plant(number: int, exercise: Exercise, called: str = MAKE) -> None:
    """Create a copy of the service with the bug, remove the answers, and print instructions."""
    place = copy_of(number)
    if place.exists():
        raise SystemExit(f"{place} already exists. Continue there, or run: {called} {number} again")
    folder = mutations.copy_service(mutations.ROOT / exercise.folder, place)
    for table in folder.glob("tests/mutations*.toml"):
        table.unlink()
    (place / "testkit" / TABLE.name).unlink()
    bug = exercise.planted()
    right = (folder / bug.file).read_text(encoding="utf-8")  # Windows has another default.
    if right.count(bug.old) != 1:
        shutil.rmtree(place)
        raise SystemExit(
            f"cannot create exercise {number}: the code in {exercise.folder} has changed"
        )
    (folder / bug.file).write_text(right.replace(bug.old, bug.new), encoding="utf-8")
    python = sys.executable if sys.prefix != sys.base_prefix else "python"
    if Path(python).anchor == place.anchor:  # There is no relative path to another drive.
        python = os.path.relpath(python, place)
    # Expand the pattern here, because PowerShell on Windows does not.
    found = sorted((folder / "tests").glob(exercise.where))
    tests = " ".join(each.relative_to(place).as_posix() for each in found)
    _say(
        f"Exercise {number} ({exercise.level}), {exercise.folder}\n\n{exercise.story.strip()}\n\n"
        f"There is one bug in the copy of the service in {place}.\n"
        "Find a failing test, identify the rule that is violated, and fix the code:\n\n"
        f'  cd "{place}"\n  {python} -m pytest -q -x {tests}\n\n'
        f"Then run this in {mutations.ROOT}: {called} {number} check"
    )


def check(number: int, exercise: Exercise, called: str = MAKE) -> int:
    """Run the tests that catch the bug in the student's copy, and return the exit code."""
    folder = copy_of(number) / exercise.folder
    if not folder.is_dir():
        raise SystemExit(f"exercise {number} has not been started. Run: {called} {number}")
    bug = exercise.planted()
    code, output = mutations.run_tests(folder, bug.catch, bug.env, TIMEOUT_S)
    _say(output if code else f"Fixed. Follow-up question: {exercise.question.strip()}")
    return 1 if code else 0


def solution(exercise: Exercise) -> str:
    """Return the bug as a diff, followed by its explanation, the question and the answer."""
    bug = exercise.planted()
    change = difflib.unified_diff(
        bug.old.splitlines(), bug.new.splitlines(), "correct", "buggy", n=9, lineterm=""
    )
    return "\n".join(
        [
            f"{exercise.folder}/{bug.file}",
            *change,
            "",
            bug.why,
            f"Caught by: {', '.join(bug.catch)}",
            "",
            exercise.question.strip(),
            exercise.answer.strip(),
        ]
    )


def sheet() -> str:
    """Return the instructor's answer sheet as a Markdown table."""
    lines = ["| | Level | Service | Bug | File | Question | Answer |", "|" + " --- |" * 7]
    for number, each in enumerate(load(), 1):
        bug = each.planted()
        cells = (
            str(number),
            each.level,
            each.service,
            bug.why,
            f"`{Path(bug.file).name}`",
            each.question,
            each.answer,
        )
        lines.append(
            "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |"
        )
    return "\n".join(lines)


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog=MAKE, description=__doc__)
    parser.add_argument("arguments", nargs="*", help="an exercise number and an optional action")
    parser.add_argument("--called", default=MAKE, help=argparse.SUPPRESS)  # Shown in hints.
    for word in WORDS:
        parser.add_argument(f"--{word}", action="store_true")
    given = parser.parse_intermixed_args(argv)
    for word in given.arguments:
        if word not in WORDS and not word.isdecimal():
            raise SystemExit(
                f"unknown argument {word!r}: expected a number or one of {', '.join(WORDS)}"
            )
    words = {*given.arguments, *(name for name, chosen in vars(given).items() if chosen is True)}
    exercises = load()
    if "sheet" in words:
        _say(sheet())
        return 0
    numbers = [int(word) for word in words if word.isdecimal()]
    if len(numbers) != 1 or not 1 <= numbers[0] <= len(exercises):
        raise SystemExit(
            f"usage: {given.called} N, where N is 1 to {len(exercises)} (easy to hard)"
        )
    (number,) = numbers
    exercise = exercises[number - 1]
    if "solution" in words:
        _say(solution(exercise))
        return 0
    if "check" in words:
        return check(number, exercise, given.called)
    if "again" in words:
        shutil.rmtree(copy_of(number), ignore_errors=True)
    plant(number, exercise, given.called)
    return 0


if __name__ == "__main__":
    sys.exit(main())
