"""Run the grader on each submission, in a new copy of the lab."""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.labs import workspace
from testkit.labs.catalog import Lab
from testkit.labs.grader import FAILURE_PAGE, Grade
from testkit.labs.limits import SLOW_MACHINE_ADVICE
from testkit.labs.submissions.entries import SubmissionError, find_entry
from testkit.labs.submissions.results import Report, choose_page_name, write_table
from testkit.labs.submissions.selection import Selection, select_files
from testkit.labs.submissions.students import Submission, open_submissions

TIMEOUT_S: Final = 180.0 * TIMEOUT_SCALE  # For code that the grader's own limits cannot interrupt.
_MAX_ERROR_BYTES: Final = 500


def _encode_files(selection: Selection) -> dict[str, bytes]:
    if selection.problem:
        raise SubmissionError(selection.problem)
    return {
        path: (file.text or "").encode(errors="replace") for path, file in selection.files.items()
    }


def read_submission(lab: Lab, path: Path) -> dict[str, bytes]:
    """Return the lab's files from a directory, an archive or a Python file, as UTF-8 and by path.

    Raises:
        SubmissionError: The submission cannot be used.
    """
    return _encode_files(select_files(lab, [find_entry(path)]))


def _run_check(directory: Path) -> Grade:
    result_file = directory / "grade.json"
    # With a pipe, a process that the student's code leaves behind would delay the result.
    with tempfile.TemporaryFile() as errors:
        try:
            process = subprocess.run(
                [sys.executable, "check.py", f"--json={result_file}"],
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=errors,
                timeout=TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise SubmissionError(
                f"it ran for more than {TIMEOUT_S:g} s. {SLOW_MACHINE_ADVICE}"
            ) from error
        if not result_file.exists():
            errors.seek(max(0, errors.seek(0, 2) - _MAX_ERROR_BYTES))
            output = errors.read().decode(errors="replace")
            raise SubmissionError(f"the check exited with {process.returncode}\n{output}")
    return msgspec.json.decode(result_file.read_bytes(), type=Grade)


def _grade(lab: Lab, submission: Submission, failure_page: Path) -> Report:
    failure_page.unlink(missing_ok=True)
    report = Report(remarks=list(submission.remarks))
    try:
        selection = select_files(lab, submission.entries)
        report.graded = [str(file.path) for file in selection.files.values()]
        report.missing, report.ignored = selection.missing, selection.ignored
        report.remarks += selection.remarks
        files = _encode_files(selection)
        with tempfile.TemporaryDirectory(prefix="lab-", ignore_cleanup_errors=True) as name:
            directory = Path(name)
            workspace.write_files(workspace.build_files(lab) | files, directory)
            result = _run_check(directory)
            report.stages, report.failure = result.stages, result.failure
            if (directory / FAILURE_PAGE).exists():
                shutil.copyfile(directory / FAILURE_PAGE, failure_page)
                report.replay = failure_page.name
    except SubmissionError as error:
        report.failure = f"Not graded, because {error}"
    except Exception as error:  # noqa: BLE001 - the row reports it, and the other students follow
        report.failure = f"Not graded, because grading raised {type(error).__name__}: {error}"
    return report


def grade(lab: Lab, submission: Path, failure_page: Path) -> Report:
    """Grade one submission, and write its first failure to `failure_page`."""
    return _grade(lab, Submission(submission.name, [find_entry(submission)]), failure_page)


def grade_all(lab: Lab, path: Path, results: Path) -> Iterator[tuple[str, Report]]:
    """Grade each submission in a directory or an archive, and yield its name and its report.

    The directory `results` receives the replays and grades.csv. The table is written after each
    submission, so that an interrupt keeps the finished rows.

    Raises:
        SubmissionError: `path` cannot be read, or contains no submissions.
    """
    reports: dict[str, Report] = {}
    page_names: list[str] = []
    with open_submissions(lab, path) as submissions:
        results.mkdir(parents=True, exist_ok=True)
        for submission in submissions:
            page_names.append(choose_page_name(submission.name, page_names))
            reports[submission.name] = _grade(lab, submission, results / page_names[-1])
            write_table(reports, results / "grades.csv")
            yield submission.name, reports[submission.name]
