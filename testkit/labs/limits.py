"""Limits on the running time, the memory and the output of a student's code during one check."""

import io
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from typing import Final

import psutil

from testkit.cluster.waiting import TIMEOUT_SCALE

CHECK_TIMEOUT_S: Final = 15.0 * TIMEOUT_SCALE  # A correct solution needs under a second per check.
MAX_MEMORY_GROWTH_MB: Final = 500  # A correct solution needs a few megabytes.
POLL_INTERVAL_S: Final = 0.02
MAX_OUTPUT_CHARACTERS: Final = 1_500
MAX_OUTPUT_LINES: Final = 20
SLOW_MACHINE_ADVICE: Final = (
    "If this machine is slow or busy, set the environment variable "
    f"TEST_TIMEOUT_SCALE={3 * TIMEOUT_SCALE:g} and try again."
)


class CheckTimeout(BaseException):
    """A check ran for too long. An `except Exception` in the student's code does not catch this."""


class CheckOutOfMemory(CheckTimeout):
    """A check used too much memory. Like a timeout, this usually indicates an endless loop."""


class _OutputTail(io.StringIO):
    """A stream that keeps only the end of its text."""

    text = ""

    def write(self, text: str) -> int:
        self.text = (self.text + text)[-MAX_OUTPUT_CHARACTERS:]
        return len(text)


class _Watchdog(threading.Thread):
    """A thread that interrupts the main thread when a check exceeds a limit.

    It polls the resident size, because Windows has no `RLIMIT_AS` and macOS does not enforce it.
    """

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.check_ended = threading.Event()
        self._process = psutil.Process()
        self._max_bytes = self._process.memory_info().rss + MAX_MEMORY_GROWTH_MB * 10**6
        self._error = CheckTimeout(
            f"no result after {CHECK_TIMEOUT_S:g} s. Look for an endless loop. "
            f"{SLOW_MACHINE_ADVICE}"
        )
        # Windows has no SIGALRM, but can raise and handle SIGABRT within a process.
        signal.signal(signal.SIGABRT, self._raise_error)

    def run(self) -> None:
        deadline_s = time.monotonic() + CHECK_TIMEOUT_S
        while time.monotonic() < deadline_s:
            if self.check_ended.wait(POLL_INTERVAL_S):
                return
            if self._process.memory_info().rss > self._max_bytes:
                self._error = CheckOutOfMemory(
                    f"more than {MAX_MEMORY_GROWTH_MB} MB in use. Look for an endless loop."
                )
                break
        signal.raise_signal(signal.SIGABRT)

    def _raise_error(self, *_: object) -> None:
        if not self.check_ended.is_set():
            raise self._error


@contextmanager
def limit_check() -> Iterator[None]:
    """Hide what a passing check prints, and attach the last output to a failure.

    Raises:
        CheckTimeout: A limit was exceeded. The traceback shows the line that was running.
    """
    watchdog, output = _Watchdog(), _OutputTail()
    watchdog.start()
    try:
        with redirect_stdout(output):
            yield
    except BaseException as error:
        if output.text:
            lines = output.text.rstrip().splitlines()[-MAX_OUTPUT_LINES:]
            error.add_note("\n".join(["Your last output:", *lines]))
        raise
    finally:
        watchdog.check_ended.set()
