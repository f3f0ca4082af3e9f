"""Limits on the running time and the output of a student's code during one check."""

from __future__ import annotations

import io
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from typing import Final

from testkit.cluster.waiting import TIMEOUT_SCALE

CHECK_TIMEOUT_S: Final = 15.0 * TIMEOUT_SCALE  # A correct solution needs under a second per check.
MAX_OUTPUT_CHARACTERS: Final = 1_500
SLOW_MACHINE_ADVICE: Final = (
    "If this machine is slow or busy, set the environment variable "
    f"TEST_TIMEOUT_SCALE={3 * TIMEOUT_SCALE:g} and try again."
)


class CheckTimeout(BaseException):
    """A check ran for too long. An `except Exception` in the student's code does not catch this."""


class _OutputTail(io.StringIO):
    """A stream that keeps only the end of its text."""

    text = ""

    def write(self, text: str) -> int:
        self.text = (self.text + text)[-MAX_OUTPUT_CHARACTERS:]
        return len(text)


def _interrupt(*_: object) -> None:
    raise CheckTimeout(
        f"no result after {CHECK_TIMEOUT_S:g} s. Look for an endless loop. {SLOW_MACHINE_ADVICE}"
    )


@contextmanager
def limit_check() -> Iterator[None]:
    """Hide what a passing check prints, and attach the last output to a failure.

    Raises:
        CheckTimeout: The time is up. The traceback shows the line that was running.
    """
    # Windows has no SIGALRM, but can raise and handle SIGABRT within a process.
    signal.signal(signal.SIGABRT, _interrupt)
    timer = threading.Timer(CHECK_TIMEOUT_S, signal.raise_signal, [signal.SIGABRT])
    output = _OutputTail()
    timer.start()
    try:
        with redirect_stdout(output):
            yield
    except BaseException as error:
        if output.text:
            error.add_note(f"Your last output:\n{output.text.rstrip()}")
        raise
    finally:
        timer.cancel()
