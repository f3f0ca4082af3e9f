"""Context managers that run cache nodes and a baseline server, and helpers for requests."""

from __future__ import annotations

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

import import_paths  # noqa: F401

from mesi_cache.core.placement import Placement
from testkit.bench.lean_client import LeanClient

MAIN = Path(__file__).resolve().parents[1] / "main.py"
FLOOR_SERVER_SCRIPT = """
import sys
from aiohttp import web
try:
    import uvloop; uvloop.install()
except ImportError: pass
BODY = b'{"key":"k","value":"x","state":"M","hit":true}'
async def hello(request):
    await request.read()
    return web.Response(body=BODY, content_type="application/json")
app = web.Application()
app.router.add_get("/read", hello)
app.router.add_post("/write", hello)
web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), access_log=None, print=None)
"""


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


class Floor(ProcessGroup):
    """The baseline: an aiohttp server with a constant response, which shows aiohttp's own cost."""

    def __init__(self) -> None:
        super().__init__()
        (port,) = free_ports(1)
        self.address = f"127.0.0.1:{port}"
        self.start([sys.executable, "-c", FLOOR_SERVER_SCRIPT, str(port)])

    def __enter__(self) -> Floor:
        wait_until(lambda: _get(self.address, "/read") is not None, "the floor server")
        return self


class CacheCluster(ProcessGroup):
    """A local cache cluster with the durable default settings."""

    def __init__(self, root: Path, count: int = 3, flags: Sequence[str] = ()) -> None:
        super().__init__()
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
        self.members = [f"http://{address}" for address in self.addresses]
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

    def keys_with_home(self, node: int, count: int, prefix: str) -> list[str]:
        """Return `count` keys whose home is the node with index `node`."""
        placement, keys = Placement(self.members), list[str]()
        number = 0
        while len(keys) < count:
            key = f"{prefix}{number}"
            if placement.home(key) == self.members[node]:
                keys.append(key)
            number += 1
        return keys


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


async def connect(address: str, count: int) -> list[LeanClient]:
    """Open `count` connections to a node."""
    return [await LeanClient.connect(address) for _ in range(count)]


async def write(client: LeanClient, key: str, value: str = "x" * 64) -> None:
    """Write a key, and exit if that fails."""
    body = b'{"key":"%b","value":"%b"}' % (key.encode(), value.encode())
    status, response_body = await client.post(b"/write", body)
    if status != 200:
        raise SystemExit(f"write: {status} {response_body!r}")


async def read(client: LeanClient, key: str) -> None:
    """Read a key, and exit if that fails."""
    status, response_body = await client.get(b"/read?key=" + key.encode())
    if status != 200:
        raise SystemExit(f"read: {status} {response_body!r}")
