"""The command-line options, such as `--step` and `--html`, shared by all visualizing commands."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from testkit.visualize import page, terminal
from testkit.visualize.recording import MAX_FRAMES, Recording


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a positive integer, got {text!r}")
    return int(text)


def add(parser: argparse.ArgumentParser) -> None:
    """Add the visualization options to `parser`."""
    option = parser.add_argument_group("visualization").add_argument
    option("--step", action="store_true", help="step through the run in the terminal")
    option("--html", type=Path, metavar="FILE", help="write the run to an HTML page")
    option("--heartbeats", action="store_true", help="include heartbeats and lease renewals")
    option(
        "--frames", type=_count, default=MAX_FRAMES, help="maximum number of steps (%(default)s)"
    )


def recording(given: argparse.Namespace, title: str, source: str) -> Recording:
    """Create an empty recording that is configured by the parsed options."""
    return Recording(title, source, heartbeats=given.heartbeats, max_frames=given.frames)


def present(given: argparse.Namespace, recordings: Sequence[Recording]) -> int:
    """Show recordings as the options request, and return the exit code.

    The exit code is 1 if a run failed, and 2 if the HTML page cannot be written.
    """
    if given.html:
        try:
            given.html.write_text(page.render(recordings), encoding="utf-8")
        except OSError as error:
            print(f"error: cannot write {given.html}: {error.strerror}", file=sys.stderr)
            return 2
        print(f"Open {given.html.resolve().as_uri()}")
    if given.step or not given.html:
        try:
            for each in recordings:
                if not terminal.step_through(each):
                    break
            sys.stdout.flush()
        except BrokenPipeError:  # For example `| head`. Avoid a second error when Python exits.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    failed = [each for each in recordings if each.failure]
    for each in failed:
        print(f"{each.title} FAILED {each.failure}", file=sys.stderr)
    return 1 if failed else 0
