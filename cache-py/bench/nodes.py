"""A local cache cluster for scripts that do not use asyncio."""

import json
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

MAIN = Path(__file__).resolve().parents[1] / "main.py"


def free_ports(count: int) -> list[int]:
    """Return ports that are currently unused."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in sockets]
    for listener in sockets:
        listener.close()
    return ports


class ProcessGroup:
    """Base class for context managers that terminate their child processes on exit."""

    def __init__(self) -> None:
        self._children: list[subprocess.Popen[bytes]] = []

    def start(self, command: Sequence[str]) -> None:
        """Start a child process."""
        self._children.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))

    def __exit__(self, *_: object) -> None:
        for child in self._children:
            child.terminate()
        for child in self._children:
            child.wait()


class CacheCluster(ProcessGroup):
    """A local cache cluster with the durable default settings."""

    def __init__(self, root: Path, count: int = 3, flags: Sequence[str] = ()) -> None:
        super().__init__()
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
        for number, address in enumerate(self.addresses):
            others = ",".join(f"http://{other}" for other in self.addresses if other != address)
            self.start(
                [
                    sys.executable,
                    str(MAIN),
                    f"--addr={address}",
                    f"--id=node{number}",
                    "--capacity=20000",
                    f"--data_dir={root / str(number)}",
                    "--log_level=warning",
                    *([f"--peers={others}"] if others else []),
                    *flags,
                ]
            )

    def __enter__(self) -> CacheCluster:
        for address in self.addresses:
            wait_until(lambda a=address: self._is_connected(a), f"the node at {address}")
        return self

    def _is_connected(self, address: str) -> bool:
        status = _get(address, "/status")
        if status is None or len(status["peers_connected"]) != len(self.addresses) - 1:
            return False
        return bool(status["ready"]) and status["backups"]["state"] in ("in_sync", "off")


def _get(address: str, path: str) -> dict[str, Any] | None:
    with urllib.request.urlopen(f"http://{address}{path}", timeout=5) as response:
        body: dict[str, Any] = json.load(response)
        return body


def wait_until(condition: Callable[[], bool], description: str) -> None:
    """Poll until the condition holds, or exit after 30 seconds."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with suppress(OSError):
            if condition():
                return
        time.sleep(0.05)
    raise SystemExit(f"{description} did not start within 30 s")
