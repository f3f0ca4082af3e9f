"""Client for fork_server.py, which starts nodes without repeating their imports (Linux only)."""

import atexit
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from testkit.cluster.fork_server import open_pidfd
from testkit.cluster.namespaces import CURRENT_NAMESPACE

SERVER_SCRIPT: Final = Path(__file__).with_name("fork_server.py")


class ForkedProcess:
    """A child of the fork server, with a subset of the `subprocess.Popen` interface."""

    def __init__(self, pid: int, status_fd: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._status_fd = status_fd  # The fork server writes the exit code to this pipe.

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is still running."""
        return self._read_exit_code(0)

    def wait(self, timeout: float) -> int:
        """Wait for the process to exit and return its exit code."""
        code = self._read_exit_code(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return code

    def kill(self) -> None:
        """Send SIGKILL if the process is still running."""
        self._signal(signal.SIGKILL)

    def terminate(self) -> None:
        """Send SIGTERM if the process is still running."""
        self._signal(signal.SIGTERM)

    def _signal(self, signal_number: signal.Signals) -> None:
        if self.poll() is None:
            # The process may have exited even though its exit code has not arrived yet.
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal_number)

    def _read_exit_code(self, timeout: float) -> int | None:
        if self.returncode is None:
            poller = select.poll()
            poller.register(self._status_fd, select.POLLIN)
            if poller.poll(timeout * 1000):
                data = os.read(self._status_fd, 16)
                # End of file means that the server was killed, which kills its children too.
                self.returncode = int(data) if data else -signal.SIGKILL
                os.close(self._status_fd)
        return self.returncode


class _ForkServer:
    """A running fork server. There is one for each program."""

    def __init__(self, programs: Sequence[str], env: Mapping[str, str]) -> None:
        self._control, server_end = socket.socketpair()
        with server_end:
            self._process = subprocess.Popen(
                [sys.executable, "-P", str(SERVER_SCRIPT), str(server_end.fileno()), *programs],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=env,
                pass_fds=[server_end.fileno()],
            )

    def start(
        self,
        argv: Sequence[str],
        output: IO[bytes],
        errors: IO[bytes],
        cwd: str,
        env: Mapping[str, str],
    ) -> ForkedProcess:
        """Send a fork request, and wait until the server reports the PID of the child."""
        request = json.dumps({"argv": argv, "cwd": cwd, "env": env}).encode()
        read_fd, write_fd = os.pipe()
        namespace_fd = os.open(CURRENT_NAMESPACE, os.O_RDONLY)
        try:
            length_prefix = len(request).to_bytes(4, "big")
            descriptors = [output.fileno(), errors.fileno(), write_fd, namespace_fd]
            socket.send_fds(self._control, [length_prefix], descriptors)
            self._control.sendall(request)
        finally:
            os.close(write_fd)
            os.close(namespace_fd)
        pid_line = b""
        while not pid_line.endswith(b"\n"):
            # At end of file, substitute the invalid PID 0.
            pid_line += os.read(read_fd, 1) or b"0\n"
        if int(pid_line) == 0:
            raise RuntimeError("the fork server exited unexpectedly")
        return ForkedProcess(int(pid_line), read_fd)

    def close(self) -> None:
        self._control.close()
        self._process.wait()


_servers: dict[tuple[str, ...], _ForkServer] = {}
_start_lock = threading.Lock()


def start(
    argv: Sequence[str],
    output: IO[bytes],
    cwd: Path | str | None,
    env: Mapping[str, str],
    errors: IO[bytes] | None = None,
) -> ForkedProcess | None:
    """Start a command of the form `python FILE.py ARGUMENT...` through a fork server.

    The process writes its stdout to `output`. Its stderr goes to `errors` if that is given, and to
    `output` otherwise.

    Returns:
        The process, or None if the command has another form or the platform lacks support.
    """
    # In `python proxy_launcher.py ROUTES main.py`, the server must preload both Python files.
    programs = [
        argument for argument in argv[1:4] if argument.endswith(".py") and Path(argument).is_file()
    ]
    if not _is_supported() or argv[0] != sys.executable or argv[1:2] != programs[:1]:
        return None
    # The interpreter reads PYTHON* variables at startup, so each setting needs its own server.
    python_env = {name: value for name, value in env.items() if name.startswith("PYTHON")}
    key = (*programs, *(f"{name}={python_env[name]}" for name in sorted(python_env)))
    with _start_lock:
        if key not in _servers:
            _servers[key] = _ForkServer(programs, env)
        return _servers[key].start(argv[1:], output, errors or output, str(cwd or Path.cwd()), env)


def _is_supported() -> bool:
    if sys.platform != "linux":
        return False
    try:
        os.close(open_pidfd(os.getpid()))
    except OSError:
        return False
    return os.path.exists(CURRENT_NAMESPACE)


@atexit.register
def _close_servers() -> None:
    for server in _servers.values():
        server.close()
