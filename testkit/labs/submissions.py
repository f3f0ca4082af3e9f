"""Grade a directory of submissions, each in a new copy of the lab.

Only the lab's own files are taken from a submission, so changes to the grader have no effect. The
submitted code still runs with the lecturer's permissions, and inside the grader's process.
"""

from __future__ import annotations

import csv
import shutil
import subprocess
import sys
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec

from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.labs import workspace
from testkit.labs.catalog import Lab
from testkit.labs.grader import FAILURE_PAGE, Grade

TIMEOUT_S: Final = 180.0 * TIMEOUT_SCALE  # For code that the grader's own limits cannot interrupt.


class SubmissionError(Exception):
    """A submission has none of the lab's files, or several versions of one."""


def find_submissions(directory: Path) -> list[Path]:
    """Return the entries of `directory`, except those that an operating system adds."""
    ignored = (".", "__MACOSX", "desktop.ini", "Thumbs.db")
    return [path for path in sorted(directory.iterdir()) if not path.name.startswith(ignored)]


def _select(lab: Lab, names: Iterable[str], read: Callable[[str], bytes]) -> dict[str, bytes]:
    """Read the best match for each of the lab's files, comparing the paths from their ends."""
    paths = {name: name.lower().replace("\\", "/").split("/")[::-1] for name in names}
    files = {}
    for file in lab.files:
        ending = file.path.split("/")[::-1]
        scores = {
            name: sum(parts[:length] == ending[:length] for length in range(1, len(ending) + 1))
            for name, parts in paths.items()
            if "site-packages" not in parts
        }
        best_score = max([1, *scores.values()])
        candidates = sorted(name for name, score in scores.items() if score == best_score)
        versions = set(map(read, candidates))
        if len(versions) > 1:
            raise SubmissionError(
                f"it has several versions of {ending[0]}: {', '.join(candidates)}"
            )
        if versions:
            files[file.path] = versions.pop()
    return files


def _read_files(lab: Lab, path: Path) -> dict[str, bytes]:
    if path.is_dir():
        entries = find_submissions(path)
        if len(entries) == 1 and entries[0].is_file():  # Course sites add a directory per student.
            return _read_files(lab, entries[0])
        names = [file.relative_to(path).as_posix() for file in path.rglob("*") if file.is_file()]
        return _select(lab, names, lambda name: (path / name).read_bytes())
    if path.suffix.lower() == ".zip":
        with zipfile.ZipFile(path) as archive:
            return _select(lab, archive.namelist(), archive.read)
    if path.suffix.lower() == ".py" and len(lab.files) == 1:
        return {lab.files[0].path: path.read_bytes()}
    return _select(lab, [path.name], lambda _: path.read_bytes())


def read_submission(lab: Lab, path: Path) -> dict[str, bytes]:
    """Return the lab's files from a directory, a ZIP file or a Python file, by path.

    Raises:
        SubmissionError: The submission cannot be used.
    """
    try:
        files = _read_files(lab, path)
    except (OSError, RuntimeError, zipfile.BadZipFile, zlib.error) as error:
        # zipfile raises RuntimeError for a password and for an unknown compression method.
        raise SubmissionError(f"it cannot be read: {error}") from error
    if not files:
        names = ", ".join(Path(file.path).name for file in lab.files)
        raise SubmissionError(f"it is not a directory or a ZIP file that contains {names}")
    return files


def grade(lab: Lab, submission: Path, failure_page: Path) -> Grade:
    """Grade one submission, and write its first failure to `failure_page`."""
    failure_page.unlink(missing_ok=True)
    try:
        files = read_submission(lab, submission)
    except SubmissionError as error:
        return Grade(failure=f"Not graded, because {error}")
    with tempfile.TemporaryDirectory(prefix="lab-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        workspace.write_files(workspace.build_files(lab) | files, directory)
        result_file = directory / "grade.json"
        try:
            process = subprocess.run(
                [sys.executable, "check.py", f"--json={result_file}"],
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                timeout=TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return Grade(failure=f"Not graded, because it ran for more than {TIMEOUT_S:g} s")
        if not result_file.exists():
            output = process.stderr.decode(errors="replace")[-500:]
            return Grade(
                failure=f"Not graded, because the check exited with {process.returncode}\n{output}"
            )
        if (directory / FAILURE_PAGE).exists():
            shutil.copyfile(directory / FAILURE_PAGE, failure_page)
        return msgspec.json.decode(result_file.read_bytes(), type=Grade)


def write_table(grades: dict[str, Grade], path: Path) -> None:
    """Write one row for each submission to a CSV file that spreadsheets can open."""
    titles = list(dict.fromkeys(title for result in grades.values() for title in result.stages))
    with path.open("w", encoding="utf-8-sig", errors="backslashreplace", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["Submission", "Stages passed", *titles, "First failure"])
        for name, result in grades.items():
            # A spreadsheet would run a name such as "=1+1" as a formula.
            label = f"'{name}" if name.lstrip().startswith(("=", "+", "-", "@")) else name
            stages = [result.stages.get(title, "skipped") for title in titles]
            writer.writerow([label, result.passed_count, *stages, result.failure])
