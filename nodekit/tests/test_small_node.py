"""An end-to-end test of the example node, run as real processes."""

import json
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest

from testkit.cluster import free_port

ROOT = Path(__file__).resolve().parents[2]


def start(directory: Path, port: int, *flags: str) -> subprocess.Popen[str]:
    command = [
        sys.executable,
        "-m",
        "nodekit.tests.small_node",
        f"--id=n{port}",
        f"--addr=127.0.0.1:{port}",
        f"--data-dir={directory / str(port)}",
        *flags,
    ]
    return subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True)


def request_json(
    port: int, path: str, body: object = None, *, expected: tuple[str, object] | None = None
) -> dict[str, object]:
    """Repeat a request until it succeeds and its response has the `expected` field and value."""
    data = None if body is None else json.dumps(body).encode()
    result: dict[str, object] = {}
    deadline_s = time.monotonic() + 20
    while True:
        try:
            with urllib.request.urlopen(
                f"http://127.0.0.1:{port}{path}", data, timeout=5
            ) as response:
                result = dict(json.load(response))
            if expected is None or result[expected[0]] == expected[1]:
                return result
        except OSError:
            if time.monotonic() > deadline_s:
                raise
        assert time.monotonic() < deadline_s, result
        time.sleep(0.02)


@pytest.mark.skipif(sys.platform == "win32", reason="requires SIGTERM")
def test_two_nodes_connect_and_stop_on_sigterm(tmp_path: Path) -> None:
    ports = [free_port(), free_port()]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    nodes = [
        start(tmp_path, ports[0], f"--peers={urls[1]}"),
        start(tmp_path, ports[1], f"--peers={urls[0]}"),
    ]
    try:
        for port in ports:
            assert request_json(port, "/readyz") == {"status": "ready"}
        assert request_json(ports[0], "/say", {"word": "halo"}) == {"reached": 1}
        request_json(ports[1], "/status", expected=("received", ["halo"]))
        duplicate = start(tmp_path, ports[0])
        assert duplicate.communicate()[1] == (
            f"main.py: error: --addr: 127.0.0.1:{ports[0]} is already in use. "
            "Stop the node or the service that you started on this port, or choose another port\n"
        )
        assert duplicate.returncode == 2
    finally:
        for node in nodes:
            node.send_signal(signal.SIGTERM)
        logs = [node.communicate(timeout=10)[1] for node in nodes]
    assert [node.returncode for node in nodes] == [0, 0]
    assert all("WARNING" not in lines and "stopped" in lines for lines in logs), logs
