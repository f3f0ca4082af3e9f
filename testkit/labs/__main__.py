"""Write part of a protocol yourself, in a copy of the real service.

Without arguments, list the labs. With a number, create the copy in .run/lab-N. The action `check`
grades that copy. For lecturers, `export` writes a new copy to .run/lab-N.zip, and `grade` grades a
directory of submissions or a course site's download.
"""

import argparse
import io
import subprocess
import sys
from pathlib import Path

from testkit.labs import submissions, workspace
from testkit.labs.catalog import LABS, Lab
from testkit.labs.grader import CHECK_OPTIONS
from testkit.labs.skeleton import SkeletonError
from testkit.labs.submissions.results import escape
from testkit.sim.loading import ROOT

RUN_DIR = ROOT / ".run"


def _create(lab: Lab, directory: Path, command: str) -> None:
    if directory.exists():
        print(f"Your work in {directory} is unchanged. To start again, delete that directory.\n")
    else:
        workspace.write_files(workspace.build_files(lab), directory)
    print(f"Lab {lab.number}: {lab.title}\n\nRead the handout:\n  {directory / 'README.md'}")
    print("Complete each TODO in:", *(directory / file.path for file in lab.files), sep="\n  ")
    print(f"Check your work with:\n  {command} check")


def _check(directory: Path, command: str, options: list[str]) -> int:
    if not (directory / "check.py").exists():
        raise SystemExit(f"error: this lab has not been started. Run: {command}")
    check = [sys.executable, "check.py", *options]
    return subprocess.run(check, cwd=directory, check=False).returncode


def _grade(lab: Lab, path: Path) -> None:
    results = RUN_DIR / f"lab-{lab.number}-grades"
    try:
        for name, report in submissions.grade_all(lab, path, results):
            total = f" of {len(report.stages)}" if report.stages else ""
            summary = [f"{name}: {report.passed_count}{total} stages."]
            print(*map(escape, summary + report.failure.splitlines()[:1]), flush=True)
            missing = [f"Missing: {', '.join(report.missing)}"] if report.missing else []
            for remark in report.remarks + (missing if report.graded else []):
                print(f"  {escape(remark)}", flush=True)
    except submissions.SubmissionError as error:
        raise SystemExit(f"error: cannot grade {path}, because {error}") from error
    print(f"\ngrades.csv and the replay of each failure are in {results}")


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="lab", description=__doc__)
    parser.add_argument("number", nargs="?", type=int, choices=[lab.number for lab in LABS])
    parser.add_argument("action", nargs="?", type=str.lower, choices=["check", "export", "grade"])
    parser.add_argument(
        "directory", nargs="?", type=Path, help="the directory or ZIP file to grade"
    )
    for option, description in CHECK_OPTIONS.items():
        parser.add_argument(
            option,
            action="append_const",
            const=option,
            dest="options",
            default=[],
            help=f"with `check`, {description}",
        )
    # The wrapper scripts pass their own name for the hints, and the user's working directory.
    parser.add_argument("--called", default="python -m testkit.labs", help=argparse.SUPPRESS)
    parser.add_argument("--called_in", type=Path, default=Path(), help=argparse.SUPPRESS)
    args = parser.parse_intermixed_args(argv)
    if (args.action == "grade") != (args.directory is not None):
        parser.error("`grade` needs a directory or a ZIP file, and no other action takes one")
    if args.options and args.action != "check":
        parser.error(f"only `check` takes {args.options[0]}")
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    if args.number is None:
        print(*(f"{lab.number}  {lab.title}" for lab in LABS), sep="\n")
        print(f"\nTo start one, run: {args.called} N")
        return 0
    lab, command = LABS[args.number - 1], f"{args.called} {args.number}"
    directory = RUN_DIR / f"lab-{lab.number}"
    try:
        match args.action:
            case "check":
                return _check(directory, command, args.options)
            case "export":
                workspace.export(lab, archive := directory.with_suffix(".zip"))
                print(f"Give this file to your students: {archive}")
            case "grade":
                _grade(lab, args.called_in / args.directory.expanduser())
            case _:
                _create(lab, directory, command)
    except (OSError, SkeletonError) as error:
        raise SystemExit(f"error: {error}") from error
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
