"""A node's child process, with a log file and guaranteed cleanup."""

import asyncio
import atexit
import functools
import os
import shutil
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import IO, Final

from testkit.cluster import forked, windows
from testkit.cluster.http import HttpClient, Reply
from testkit.cluster.namespaces import Namespace
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.vendor import process_control

DEFAULT_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.02

_live_children: set[subprocess.Popen[bytes] | forked.ForkedProcess] = set()


@functools.cache
def _parent_death_prefix() -> tuple[str, ...]:
    """Return a command prefix that makes the kernel kill the child when this process dies.

    atexit handlers do not run if the test runner is killed or times out, and an orphaned node keeps
    its port and uses CPU. setpriv only sets a flag and calls exec, so the PID stays the same. The
    prefix is empty where setpriv is unavailable, which includes every system but Linux.
    """
    prefix = ("setpriv", "--pdeathsig", "KILL")
    if sys.platform != "linux" or shutil.which("setpriv") is None:
        return ()
    result = subprocess.run([*prefix, "true"], capture_output=True, check=False)
    return prefix if result.returncode == 0 else ()


@atexit.register
def _kill_live_children() -> None:
    for child in list(_live_children):
        _kill(child)


def _kill(child: subprocess.Popen[bytes] | forked.ForkedProcess) -> None:
    if child.poll() is None:
        if sys.platform == "win32":
            windows.kill(child.pid)
        else:
            child.kill()


class ProcessFailure(AssertionError):
    """A node did not behave as expected. The message includes the end of its log."""


class NodeProcess:
    """A node process that can be started, killed, paused and restarted.

    Each start creates a new *incarnation*, which appends its output to the same log file. Use the
    object as a context manager, or as part of a `Cluster`, so that a failing test leaves no process
    behind.

    If `fork` is true and the platform supports it, the node is forked from a process that has
    already imported the program, which is much faster. If `namespace` is given, the node runs in
    that network namespace instead of the caller's.
    """

    def __init__(
        self,
        name: str,
        argv: Sequence[str],
        *,
        log: Path,
        cwd: Path | str | None = None,
        env: Mapping[str, str] | None = None,
        fork: bool = False,
        namespace: Namespace | None = None,
    ) -> None:
        self.name = name
        self.argv = list(argv)
        self.log = log
        self._cwd = cwd
        self._env = dict(env or {})
        self._fork = fork
        self.namespace = namespace
        self._child: subprocess.Popen[bytes] | forked.ForkedProcess | None = None
        self._log_start = 0  # The log offset at which the current incarnation's output starts.

    # Lifecycle

    def start(self) -> None:
        """Start the process without waiting for it to become ready."""
        assert not self.running, f"{self.name} is already running"
        self.log.parent.mkdir(parents=True, exist_ok=True)
        env = {
            **os.environ,
            "PYTHONUNBUFFERED": "1",
            "PYTHONIOENCODING": "utf-8",  # Windows would default to the system code page.
            **self._env,
        }
        env = {name: value for name, value in env.items() if value}  # "" unsets a variable.
        in_namespace = nullcontext() if self.namespace is None else self.namespace.entered()
        with self.log.open("ab") as log_file, in_namespace:
            self._log_start = log_file.tell()
            forked_child = forked.start(self.argv, log_file, self._cwd, env) if self._fork else None
            self._child = forked_child or self._spawn(log_file, env)
        _live_children.add(self._child)

    def _spawn(self, log_file: IO[bytes], env: Mapping[str, str]) -> subprocess.Popen[bytes]:
        # The parent-death signal fires when the *thread* that started the child exits. Only the
        # main thread lives as long as the process, so other threads must not request the signal.
        prefix = (
            _parent_death_prefix() if threading.current_thread() is threading.main_thread() else ()
        )
        return subprocess.Popen(
            [*prefix, *self.argv],
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=subprocess.STDOUT,
            cwd=self._cwd,
            env=env,
            creationflags=process_control.OWN_CONSOLE,
        )

    @property
    def running(self) -> bool:
        """Whether the process exists. A paused process counts as running."""
        return self._child is not None and self._child.poll() is None

    @property
    def pid(self) -> int:
        """The process ID of the current incarnation."""
        assert self._child is not None, f"{self.name} was never started"
        return self._child.pid

    @property
    def returncode(self) -> int | None:
        """The exit code, or None if the process has not exited."""
        return None if self._child is None else self._child.poll()

    def kill(self) -> None:
        """Kill the process and wait until it has exited. Do nothing if it is not running.

        This sends SIGKILL, or calls TerminateProcess on Windows.
        """
        self.kill_nowait()
        self._reap()

    def kill_nowait(self) -> None:
        """Send SIGKILL without waiting, so that several nodes can be killed simultaneously.

        On Windows, this method does wait.
        """
        if self._child is not None:
            _kill(self._child)

    def stop_or_kill(self, grace_s: float = 10.0) -> None:
        """Send SIGTERM, and kill the process if it is still running after `grace_s`."""
        if self._child is not None and self.running:
            self._child.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._child.wait(grace_s)
        self.kill()

    def _reap(self) -> None:
        if self._child is not None:
            self._child.wait(DEFAULT_TIMEOUT_S)
            _live_children.discard(self._child)

    async def terminate(self, timeout_s: float = DEFAULT_TIMEOUT_S) -> int:
        """Send SIGTERM, or Ctrl-C on Windows, and return the exit code.

        Raises:
            ProcessFailure: The process did not exit in time and was killed.
        """
        assert self._child is not None, f"{self.name} was never started"
        if sys.platform == "win32":
            await asyncio.to_thread(process_control.terminate, self.pid)
        else:
            self._child.terminate()
        return await self.wait(timeout_s)

    async def wait(self, timeout_s: float = DEFAULT_TIMEOUT_S) -> int:
        """Wait for the process to exit and return its exit code, which is -N after signal N."""
        assert self._child is not None, f"{self.name} was never started"
        deadline = time.monotonic() + timeout_s * TIMEOUT_SCALE
        while (code := self._child.poll()) is None:
            if time.monotonic() > deadline:
                self.kill()
                raise ProcessFailure(self._failure_message(f"did not exit within {timeout_s} s"))
            await asyncio.sleep(POLL_INTERVAL_S)
        _live_children.discard(self._child)
        return code

    async def restart(self, ready_url: str | None = None) -> None:
        """Kill the process and start it again.

        If `ready_url` is given, wait until it returns 200.
        """
        self.kill()
        self.start()
        if ready_url is not None:
            await self.wait_url(ready_url)

    def pause(self) -> None:
        """Suspend the process with SIGSTOP or its Windows equivalent."""
        process_control.pause(self.pid)

    def resume(self) -> None:
        """Resume the process with SIGCONT or its Windows equivalent."""
        process_control.resume(self.pid)

    # Waiting for output

    async def wait_url(
        self,
        url: str,
        *,
        status: int = 200,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        tls: ssl.SSLContext | None = None,
    ) -> Reply:
        """Poll `url` until it responds with `status`. Fail immediately if the process exits."""
        deadline = time.monotonic() + timeout_s * TIMEOUT_SCALE
        last_outcome: object = "no request was sent"
        async with HttpClient.from_url(url, tls=tls) as client:
            while time.monotonic() < deadline:
                if not self.running:
                    raise ProcessFailure(
                        self._failure_message(
                            f"exited with code {self.returncode} before {url} was ready"
                        )
                    )
                outcome = await client.get(HttpClient.path_of(url), timeout_s=2.0)
                if isinstance(outcome, Reply) and outcome.status == status:
                    return outcome
                last_outcome = outcome
                await asyncio.sleep(POLL_INTERVAL_S)
        raise ProcessFailure(
            self._failure_message(
                f"did not return {status} for {url} within {timeout_s} s; "
                f"last outcome: {last_outcome}"
            )
        )

    async def wait_log(self, text: str, timeout_s: float = DEFAULT_TIMEOUT_S) -> str:
        """Wait until the current incarnation logs a line containing `text`, and return it."""
        deadline = time.monotonic() + timeout_s * TIMEOUT_SCALE
        while True:
            # Check before reading the log, so that a line written just before the exit is found.
            has_exited = not self.running
            for line in self.output().splitlines():
                if text in line:
                    return line
            if has_exited or time.monotonic() > deadline:
                raise ProcessFailure(self._failure_message(f"never logged {text!r}"))
            await asyncio.sleep(POLL_INTERVAL_S)

    def output(self) -> str:
        """Return what the current incarnation has written to stdout and stderr."""
        with self.log.open("rb") as source:
            source.seek(self._log_start)
            return source.read().decode(errors="replace")

    def _failure_message(self, problem: str) -> str:
        tail = "\n".join(self.output().splitlines()[-30:])
        return f"{self.name} {problem}\n--- {self.log}\n{tail}"

    def __enter__(self) -> NodeProcess:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
