"""Run a lab's stages inside its copy, and show the first failure. Its check.py calls this."""

import argparse
import io
import os
import sys
import traceback
import webbrowser
from contextlib import nullcontext
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final

import msgspec

from testkit.labs import live_cluster
from testkit.labs.catalog import LABS, Lab
from testkit.labs.checks import Check, Stage
from testkit.labs.limits import CheckOutOfMemory, CheckTimeout, limit_check
from testkit.sim.loading import ROOT, load
from testkit.visualize import Recording, page, trace_code

FAILURE_PAGE: Final = "failure.html"
CHECK_OPTIONS: Final = {
    "--no_browser": "do not open the failure",
    "--debug": "show all prints, and set no time or memory limit",
}


class Grade(msgspec.Struct):
    """The result of a run.

    Attributes:
        stages: "passed", "failed" or "skipped" by title. It is empty if the import failed.
        failure: The first broken rule and its details, or "" if all stages passed.
    """

    stages: dict[str, str] = {}
    failure: str = ""

    @property
    def passed_count(self) -> int:
        """The number of stages that passed."""
        return list(self.stages.values()).count("passed")


class _Grader:
    """One run of a lab's stages."""

    def __init__(self, lab: Lab, *, is_debugging: bool) -> None:
        self._lab = lab
        self._is_debugging = is_debugging
        self._files = [ROOT / file.path for file in lab.files]
        self._has_timed_out = False  # If so, later stages are skipped, to stay within a minute.
        self.grade = Grade()
        self.recording: Recording | None = None  # The replay of the first failure.

    def run(self) -> None:
        """Run all stages, and print the result of each."""
        stages: list[Stage] = []
        rule = f"Python {sys.version_info.major}.{sys.version_info.minor} can import your files."
        imports = Check(rule, lambda _: stages.extend(self._load()))
        if failure := self._attempt(imports).failure:
            self.grade.failure = failure
            return
        for stage in stages:
            is_skipped = self._has_timed_out or (stage.needs_all and self.recording)
            self._report(stage.title, "skipped" if is_skipped else self._run_stage(stage))
        self._report("A real cluster", "skipped" if self.recording else self._run_cluster())
        self.grade.failure = self.recording.failure if self.recording else ""

    def _load(self) -> list[Stage]:
        for file in self._files:
            # Python would use the old bytecode if a file kept its size and its modification time.
            Path(cache_from_source(str(file))).unlink(missing_ok=True)
            if b"\0" in file.read_bytes():
                raise AssertionError(f"{file.name} is not UTF-8 text. Save it as UTF-8.")
        return list(load(f"testkit.labs.stages.{self._lab.name}").STAGES)

    def _report(self, title: str, result: str) -> None:
        self.grade.stages[title] = result
        print(f"  {len(self.grade.stages)}. {title:<32} {result}", flush=True)

    def _run_stage(self, stage: Stage) -> str:
        for check in stage.checks:
            recording = self._attempt(check)
            if recording.failure:
                self.recording = self.recording or self._replay(check, recording)
                return "failed"
        return "passed"

    def _replay(self, check: Check, first_run: Recording) -> Recording:
        """Repeat a failed check with the code trace, which is too slow to use for every check."""
        if self._has_timed_out or self._is_debugging:
            return first_run
        recording = self._attempt(check, is_traced=True)
        is_complete = recording.failure and not self._has_timed_out
        self._has_timed_out = False  # A slow trace is not the student's fault.
        return recording if is_complete else first_run

    def _run_cluster(self) -> str:
        recording = self._new_recording()
        try:
            live_cluster.run(self._lab, recording)
        except (AssertionError, CheckTimeout) as error:
            self._record_failure(recording, live_cluster.RULE, error)
            self.recording = recording
            return "failed"
        return "passed"

    def _new_recording(self) -> Recording:
        return Recording(f"Lab {self._lab.number}: {self._lab.title}")

    def _attempt(self, check: Check, *, is_traced: bool = False) -> Recording:
        recording = self._new_recording()
        with trace_code(recording, preferred=self._files) if is_traced else nullcontext():
            try:
                with nullcontext() if self._is_debugging else limit_check():
                    check.run(recording)
            except (Exception, SystemExit, CheckTimeout) as error:  # noqa: BLE001 - it is reported
                self._has_timed_out = isinstance(error, CheckTimeout)
                self._record_failure(recording, check.rule, error, check.functions)
        if not recording.frames:
            recording.frame("the check ends", {})
        return recording

    def _record_failure(
        self, recording: Recording, rule: str, error: BaseException, functions: tuple[str, ...] = ()
    ) -> None:
        """Describe the error, with the student's innermost line if the error passed through one."""
        frames = traceback.extract_tb(error.__traceback__)
        own_frames = [frame for frame in frames if Path(frame.filename) in self._files]
        # An InvariantViolation ends with advice for operators.
        problem = str(error).partition(" The node stops to protect its data.")[0]
        is_builtin = type(error).__module__ == "builtins"
        if not problem or (
            is_builtin and not isinstance(error, AssertionError | NotImplementedError)
        ):
            problem = f"{type(error).__name__}: {problem}"
            # A wrong return value raises the error in the caller.
            own_frames = own_frames or ([] if isinstance(error, SyntaxError) else frames)
        has_crashed = own_frames and not isinstance(error, AssertionError)
        if isinstance(error, CheckOutOfMemory):
            heading = "Memory limit reached while checking"
        elif isinstance(error, CheckTimeout):
            heading = "Time limit reached while checking"
        else:
            heading = "Stopped while checking" if has_crashed else "Broken rule"
        lines = [f"{heading}: {rule}", f"Observed: {problem}"]
        lines += [
            f"At {Path(frame.filename).name}, line {frame.lineno}, in {frame.name}: {frame.line}"
            for frame in own_frames[-1:]
        ]
        lab_functions = [name for file in self._lab.files for name in file.functions]
        if functions and not (own_frames and own_frames[-1].name in lab_functions):
            lines.append(f"Look at: {', '.join(functions)}")
        recording.failure = "\n".join([*lines, *getattr(error, "__notes__", ())])


def _has_browser() -> bool:
    """Return whether a person is watching. Without a display, a text browser would block."""
    has_display = any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))
    return sys.stdout.isatty() and (sys.platform != "linux" or has_display)


def main(number: int) -> int:
    """Grade lab `number`. Return 0 if all stages pass, and 1 otherwise."""
    parser = argparse.ArgumentParser(description="Grade this lab. README.md describes the task.")
    for option, description in CHECK_OPTIONS.items():
        parser.add_argument(option, action="store_true", help=description)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the result to FILE")
    args = parser.parse_args()
    lab = LABS[number - 1]
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    failure_page = ROOT / FAILURE_PAGE
    failure_page.unlink(missing_ok=True)
    print(f"Lab {lab.number}: {lab.title}", flush=True)
    grader = _Grader(lab, is_debugging=args.debug)
    try:
        grader.run()
    except KeyboardInterrupt:
        return 130
    print(f"\n{grader.grade.failure or 'All stages passed.'}")
    if args.json:
        args.json.write_bytes(msgspec.json.encode(grader.grade))
    if grader.recording:
        failure_page.write_text(page.render([grader.recording]), encoding="utf-8")
        print(f"\nSee the failure in the viewer: {failure_page.as_uri()}")
        if not args.no_browser and _has_browser():
            webbrowser.open(failure_page.as_uri())
    return 1 if grader.grade.failure else 0
