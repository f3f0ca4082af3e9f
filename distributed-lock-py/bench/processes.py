"""Helpers for starting, signaling and measuring server processes."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path


class Server:
    """A child process whose output goes to a log file."""

    def __init__(self, arguments: Sequence[str], log: Path, *, use_pipes: bool = False) -> None:
        """Start the process.

        With `use_pipes`, stdin and stdout are pipes and only stderr is logged.
        """
        pipe = subprocess.PIPE if use_pipes else None
        with log.open("ab") as out:
            self._process = subprocess.Popen(
                arguments, stdin=pipe or subprocess.DEVNULL, stdout=pipe or out, stderr=out
            )
        self.pid = self._process.pid

    @property
    def alive(self) -> bool:
        """Whether the process is still running."""
        return self._process.poll() is None

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._process.kill()
        self._process.wait()

    def pause(self) -> None:
        """Suspend the process."""
        os.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process."""
        os.kill(self.pid, signal.SIGCONT)

    def read_cpu_time_s(self) -> float:
        """Return the CPU time used so far, or 0 on systems without /proc."""
        try:
            fields = Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        except OSError:
            return 0.0
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def rss_bytes(self) -> int:
        """Return the resident memory, or 0 on systems without /proc."""
        try:
            pages = int(Path(f"/proc/{self.pid}/statm").read_text().split()[1])
        except OSError:
            return 0
        return pages * os.sysconf("SC_PAGE_SIZE")


_next_port = count(20_000 + os.getpid() % 5_000)


def free_ports(port_count: int) -> list[int]:
    """Return unused ports below the ephemeral range. No port is returned twice."""
    ports: list[int] = []
    while len(ports) < port_count:
        port = next(_next_port)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
    return ports


def wait_until(description: str, condition: Callable[[], bool], seconds: float = 60.0) -> None:
    """Poll until `condition()` is true, or raise `TimeoutError`.

    An `OSError` or `ValueError` from the condition counts as false.
    """
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (OSError, ValueError):
            pass
        time.sleep(0.02)
    raise TimeoutError(f"timed out after {seconds:.0f} s waiting for {description}")


def is_listening(port: int) -> bool:
    """Return True if the port accepts a connection, or raise `OSError`."""
    with socket.create_connection(("127.0.0.1", port), 0.3):
        return True
