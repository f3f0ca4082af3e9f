"""`--step` and `--html FILE`, the same for every program that shows a run."""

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
        raise argparse.ArgumentTypeError(f"a number from 1 on is needed, not {text!r}")
    return int(text)


def add(parser: argparse.ArgumentParser) -> None:
    """Give a command line these options."""
    option = parser.add_argument_group("a run for people").add_argument
    option("--step", action="store_true", help="each message and what every node knows; Enter")
    option("--html", type=Path, metavar="FILE", help="the same as one page with a slider")
    option("--heartbeats", action="store_true", help="also heartbeats and renewals of leases")
    option("--frames", type=_count, default=MAX_FRAMES, help="steps at most (%(default)s)")


def recording(given: argparse.Namespace, title: str, source: str) -> Recording:
    """An empty one, as the options want it."""
    return Recording(title, source, heartbeats=given.heartbeats, max_frames=given.frames)


def present(given: argparse.Namespace, recordings: Sequence[Recording]) -> int:
    """Show them. The exit code: 1 if a run failed, 2 if the page cannot be written."""
    if given.html:
        try:
            given.html.write_text(page.render(recordings), encoding="utf-8")
        except OSError as error:
            print(f"error: {given.html} cannot be written: {error.strerror}", file=sys.stderr)
            return 2
        print(f"Open {given.html.resolve().as_uri()}")
    if given.step or not given.html:
        try:
            for each in recordings:
                if not terminal.step_through(each):
                    break
            sys.stdout.flush()
        except BrokenPipeError:  # `| head`: Python would complain once more when it ends
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    failed = [each for each in recordings if each.failure]
    for each in failed:
        print(f"{each.title} FAILED {each.failure}", file=sys.stderr)
    return 1 if failed else 0
