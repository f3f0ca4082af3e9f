"""Processing of large JSON documents in a worker process.

Parsing 1 MiB of small objects takes 50 ms or more in a single call that holds the GIL, so a thread
would block the event loop just as long. The worker process starts on first use and never receives
encryption keys. It exits when its standard input closes, so it cannot outlive the node.
"""

import asyncio
import logging
import pickle  # noqa: S403, RUF100 - only used with the node's own child (S403 is for bandit)
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

from .process import tune_garbage_collector

log = logging.getLogger(__name__)

# A document with fewer JSON tokens than this is parsed in the node's own process. Parsing takes at
# most a microsecond per token.
MIN_OFFLOAD_TOKENS = 4096
_WORKER_SCRIPT = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__} import serve; serve()"


async def run_offloaded[T](work: Callable[..., T], text: bytes, *args: object) -> T:
    """Return `work(text, *args)`, computed in the worker process if `text` is expensive to parse.

    `work` must be a module-level function without side effects. Its exceptions are raised here.
    """
    if not is_expensive_to_parse(text):
        return work(text, *args)
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(_worker.thread, _worker.run, partial(work, text, *args))


def is_expensive_to_parse(text: bytes) -> bool:
    """Return whether parsing `text` might block the event loop for more than a few milliseconds."""
    if len(text) < MIN_OFFLOAD_TOKENS:
        return False
    # Estimate the number of JSON tokens by removing delimiters. replace() skips from match to match
    # and stops at the limit, whereas count() reads every byte.
    delimiters = (b",", b"[", b"{", b"\\")
    token_count = sum(
        len(text) - len(text.replace(delimiter, b"", MIN_OFFLOAD_TOKENS))
        for delimiter in delimiters
    )
    return token_count >= MIN_OFFLOAD_TOKENS


class Worker:
    """The worker process and the thread that waits for its results."""

    def __init__(self) -> None:
        self.thread = ThreadPoolExecutor(1, "json")
        self.process: subprocess.Popen[bytes] | None = None

    def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the worker process.

        If the process fails, run `work` in this process instead. The next call starts a new worker.
        """
        try:
            outcome: T | Exception = self._run_in_worker(work)
        except (OSError, EOFError, pickle.UnpicklingError) as exc:
            log.warning(
                "the JSON worker process failed, so the node parses this value itself and "
                "may stall: %r",
                exc,
            )
            self.stop()
            return work()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _run_in_worker(self, work: Callable[[], object]) -> Any:
        if self.process is None:
            self.process = subprocess.Popen(  # noqa: S603 - runs this interpreter with a constant script
                [sys.executable, "-c", _WORKER_SCRIPT, *sys.path],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
        requests, responses = self.process.stdin, self.process.stdout
        assert requests is not None and responses is not None  # noqa: S101, PT018 - both are pipes
        requests.write(pickle.dumps(work))
        requests.flush()
        return pickle.load(responses)  # noqa: S301 - written by `serve`

    def stop(self) -> None:
        """Kill the worker process if it is running."""
        process, self.process = self.process, None
        if process is not None:
            with suppress(OSError), process:  # Flushing stdin fails once the process is dead.
                process.kill()


_worker = Worker()


def serve() -> None:
    """Run the main loop of the worker process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The node handles Ctrl-C.
    tune_garbage_collector()
    with (
        suppress(EOFError, OSError, pickle.UnpicklingError),  # The node has exited.
        # With PYTHONUNBUFFERED, `sys.stdout.buffer` is a raw file. If the process is paused during
        # a write, that file drops the remaining data, and the node would wait for it forever.
        open(sys.stdout.fileno(), "wb", closefd=False) as responses,
    ):
        while True:
            work = pickle.load(sys.stdin.buffer)  # noqa: S301 - written by the node
            try:
                outcome = work()
            except Exception as exc:  # noqa: BLE001 - raised again in the node
                outcome = exc
            responses.write(pickle.dumps(outcome))
            responses.flush()
