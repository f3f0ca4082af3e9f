"""Exercises: a service with one mistake in it, for those who want to find it.

`python -m testkit.exercise 7` copies a service to `.run/exercise-7` and plants a bug there, without
its name; `7 --check` runs the tests that must pass again; `7 --solution` tells; `--sheet` prints
all of them for a lecturer. `make exercise 7`, `7 check`, `7 solution` and `sheet` do the same,
and so do scripts/exercise.sh and .ps1. (make keeps words with dashes for itself, unless `--` comes
first: `make exercise 7 -- --solution`.)

The mistakes are planted bugs of the services (see mutations.py); `exercises.toml` has what a student is
told and what an examiner may ask.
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
    """One of `exercises.toml`, in its order.

    bug: the id of a planted bug of `service`. wrong: what stands in its place, if that would show
    at a glance. story: what goes wrong, as a user tells it.
    where: the tests to begin with. question, answer: for whoever examines.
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
        return FOLDERS[self.service]

    def planted(self) -> mutations.Bug:
        """The bug behind it."""
        bugs = mutations.load(mutations.ROOT / self.folder)
        bug = next(each for each in bugs if each.id == self.bug)
        return replace(bug, new=self.wrong) if self.wrong else bug


def load() -> list[Exercise]:
    """All exercises; number 1 is the first."""
    return [
        Exercise(**each) for each in tomllib.loads(TABLE.read_text(encoding="utf-8"))["exercise"]
    ]


def _say(text: str) -> None:
    """Also into `| head`, and into a file in Windows' code page, which may lack a character."""
    encoding = sys.stdout.encoding or "utf-8"
    try:
        print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)
    except OSError:  # EPIPE; EINVAL on Windows. Python would complain once more when it ends.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def copy_of(number: int) -> Path:
    """Where a student works on it."""
    return mutations.ROOT / ".run" / f"exercise-{number}"


def plant(number: int, exercise: Exercise, called: str = MAKE) -> None:
    """A fresh copy with the mistake in it, and nothing that names it."""
    place = copy_of(number)
    if place.exists():
        raise SystemExit(f"{place} is there already: go on in it, or: {called} {number} again")
    folder = mutations.copy_service(mutations.ROOT / exercise.folder, place)
    for table in folder.glob("tests/teeth*.toml"):
        table.unlink()
    (place / "testkit" / TABLE.name).unlink()
    bug = exercise.planted()
    right = (folder / bug.file).read_text(encoding="utf-8")  # not Windows' code page
    if right.count(bug.old) != 1:
        shutil.rmtree(place)
        raise SystemExit(
            f"exercise {number} does not fit: the code in {exercise.folder} was changed"
        )
    (folder / bug.file).write_text(right.replace(bug.old, bug.new), encoding="utf-8")
    python = sys.executable if sys.prefix != sys.base_prefix else "python"
    if Path(python).anchor == place.anchor:  # no relative path leads to another drive
        python = os.path.relpath(python, place)
    # Spelled out: PowerShell on Windows expands no pattern.
    found = sorted((folder / "tests").glob(exercise.where))
    tests = " ".join(each.relative_to(place).as_posix() for each in found)
    _say(
        f"Exercise {number} ({exercise.level}), {exercise.folder}\n\n{exercise.story.strip()}\n\n"
        f"There is one mistake in the copy of the service in {place}.\n"
        "Find a test that fails, say which rule is broken, and mend the code:\n\n"
        f'  cd "{place}"\n  {python} -m pytest -q -x {tests}\n\n'
        f"Then, from {mutations.ROOT}: {called} {number} check"
    )


def check(number: int, exercise: Exercise, called: str = MAKE) -> int:
    """Whether the tests that catch the bug pass in the student's copy."""
    folder = copy_of(number) / exercise.folder
    if not folder.is_dir():
        raise SystemExit(f"begin with: {called} {number}")
    bug = exercise.planted()
    code, output = mutations.run_tests(folder, bug.catch, bug.env, TIMEOUT_S)
    _say(output if code else f"Mended. An examiner may ask: {exercise.question.strip()}")
    return 1 if code else 0


def solution(exercise: Exercise) -> str:
    """The mistake, what it breaks, and the answer."""
    bug = exercise.planted()
    change = difflib.unified_diff(
        bug.old.splitlines(), bug.new.splitlines(), "right", "wrong", n=9, lineterm=""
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
    """All exercises for a lecturer, as Markdown."""
    lines = ["| | level | service | mistake | file | asks | expected |", "|" + " --- |" * 7]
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
    parser = argparse.ArgumentParser(prog=MAKE, description=__doc__)
    parser.add_argument("words", nargs="*", help="a number, then nothing, `check` or `solution`")
    parser.add_argument("--called", default=MAKE, help=argparse.SUPPRESS)  # for the hints
    for word in WORDS:
        parser.add_argument(f"--{word}", action="store_true")
    given = parser.parse_intermixed_args(argv)
    for word in given.words:
        if word not in WORDS and not word.isdecimal():
            raise SystemExit(f"{word!r} is none of: a number, {', '.join(WORDS)}")
    words = {*given.words, *(name for name, chosen in vars(given).items() if chosen is True)}
    exercises = load()
    if "sheet" in words:
        _say(sheet())
        return 0
    numbers = [int(word) for word in words if word.isdecimal()]
    if len(numbers) != 1 or not 1 <= numbers[0] <= len(exercises):
        raise SystemExit(f"{given.called} N: N is 1 to {len(exercises)}, from easy to hard")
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
