"""The command-line options, such as `--step` and `--html`, shared by all visualizing commands."""

import argparse
import os
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from testkit.visualize import page, terminal
from testkit.visualize.code_trace import trace_code
from testkit.visualize.recording import MAX_FRAMES, Recording


def _parse_positive_int(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a positive integer, got {text!r}")
    return int(text)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the visualization options to `parser`."""
    add_option = parser.add_argument_group("visualization").add_argument
    add_option("--step", action="store_true", help="step through the run in the terminal")
    add_option("--html", type=Path, metavar="FILE", help="write the run to an HTML page")
    add_option("--heartbeats", action="store_true", help="include heartbeats and lease renewals")
    add_option(
        "--frames",
        type=_parse_positive_int,
        default=MAX_FRAMES,
        help="maximum number of steps (default: %(default)s)",
    )


def new_recording(args: argparse.Namespace, title: str, source: str) -> Recording:
    """Create an empty recording that is configured by the parsed options."""
    return Recording(title, source, heartbeats=args.heartbeats, max_frames=args.frames)


def tracing(args: argparse.Namespace, recording: Recording) -> AbstractContextManager[None]:
    """Return a context that traces the code if the run is shown as a page. Tracing is slow."""
    return trace_code(recording) if getattr(args, "html", None) else nullcontext()


def present(args: argparse.Namespace, recordings: Sequence[Recording]) -> int:
    """Show recordings as the options request, and return the exit code.

    The exit code is 1 if a run failed, and 2 if the HTML page cannot be written.
    """
    if args.html:
        try:
            args.html.write_text(page.render(recordings), encoding="utf-8")
        except OSError as error:
            print(f"error: cannot write {args.html}: {error.strerror}", file=sys.stderr)
            return 2
        print(f"Open {args.html.resolve().as_uri()}")
    if args.step or not args.html:
        try:
            for recording in recordings:
                if not terminal.step_through(recording):
                    break
            sys.stdout.flush()
        except BrokenPipeError:  # For example `| head`. Avoid a second error when Python exits.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    failed_recordings = [recording for recording in recordings if recording.failure]
    for recording in failed_recordings:
        print(f"{recording.title} FAILED {recording.failure}", file=sys.stderr)
    return 1 if failed_recordings else 0
