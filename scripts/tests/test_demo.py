"""Tests of the start, demo and stop scripts with the real services, in a path with spaces."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodekit.system import process_control
from scripts.tests.sandbox import Sandbox, real_sandbox

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash"),
    pytest.mark.skipif(shutil.which("curl") is None, reason="requires curl"),
    pytest.mark.full,
]
SERVICES = ("lock", "queue", "cache", "secure")


@pytest.fixture(scope="module")
def sandbox(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sandbox]:
    """Override the stub sandbox with one that contains the real services."""
    with real_sandbox(tmp_path_factory.mktemp("real") / "a path with spaces") as sandbox:
        yield sandbox


def curl(*arguments: str) -> dict[str, object]:
    """Send a request and return the JSON body of the response."""
    command = ["curl", "-sS", "--noproxy", "*", "--max-time", "20", *arguments]
    return dict(json.loads(subprocess.check_output(command)))


def describe(result: subprocess.CompletedProcess[str]) -> str:
    return f"exit code {result.returncode}\n{result.stdout}\n{result.stderr}"


def test_demo_starts_and_stops_missing_clusters(sandbox: Sandbox, tmp_path: Path) -> None:
    result = sandbox.run("demo.sh", cwd=tmp_path)
    assert result.returncode == 0, describe(result)
    assert "Every response was as expected: lock queue cache secure" in result.stdout
    assert f"$ curl -X POST http://127.0.0.1:{sandbox.port_base + 100}/produce" in result.stdout
    for service in SERVICES:
        assert sandbox.pids(service) == {}
        assert f"{service}: stopped" in result.stdout


def test_demo_stops_its_clusters_when_terminal_closes(sandbox: Sandbox) -> None:
    argv = [sandbox.root / "scripts" / "demo.sh", "cache", "--stay"]
    with subprocess.Popen(
        argv,
        env=sandbox.environment(),
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL),  # Undo any nohup.
    ) as demo:
        assert demo.stdout is not None
        assert any(line == "Press Ctrl-C to stop.\n" for line in demo.stdout)
        demo.send_signal(signal.SIGHUP)
        demo.communicate(timeout=60)
    assert sandbox.pids("cache") == {}


def test_demo_leaves_running_clusters_running(sandbox: Sandbox) -> None:
    start = sandbox.run("start.sh")
    assert start.returncode == 0, describe(start)
    before = {service: sandbox.pids(service) for service in SERVICES}
    demo = sandbox.run("demo.sh")
    assert demo.returncode == 0, describe(demo)
    assert {service: sandbox.pids(service) for service in SERVICES} == before
    for pids in before.values():
        assert all(process_control.start_time(pid) is not None for pid in pids.values())


def test_stay_generates_load_until_interrupted(sandbox: Sandbox) -> None:
    assert sandbox.run("start.sh").returncode == 0
    before = sandbox.pids("cache")
    argv = [sandbox.root / "scripts" / "demo.sh", "cache", "--stay"]
    demo = subprocess.Popen(
        argv, env=sandbox.environment(), stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    try:
        assert demo.stdout is not None
        assert any(line == "Press Ctrl-C to stop.\n" for line in demo.stdout)
        lines_url = f"http://127.0.0.1:{sandbox.port_base + 200}/lines"
        deadline = time.monotonic() + 30
        while "weather/" not in str(curl(lines_url)):
            assert time.monotonic() < deadline
            time.sleep(0.1)
    finally:
        os.killpg(demo.pid, signal.SIGINT)
        demo.communicate(timeout=30)
    assert demo.returncode == 130
    assert sandbox.pids("cache") == before


def test_data_survives_restart(sandbox: Sandbox) -> None:
    assert sandbox.run("start.sh").returncode == 0
    queue = f"http://127.0.0.1:{sandbox.port_base + 100}"
    cache = f"http://127.0.0.1:{sandbox.port_base + 200}"
    message_id = curl(f"{queue}/produce", "-d", '{"queue": "durable", "body": "hello"}')["id"]
    assert curl(f"{cache}/write", "-d", '{"key": "durable", "value": [1, 2]}')["status"] == "ok"
    stop = sandbox.run("stop.sh")
    assert stop.returncode == 0, describe(stop)
    assert "killing" not in stop.stdout
    restart = sandbox.run("start.sh")
    assert restart.returncode == 0, describe(restart)
    assert curl(f"{queue}/consume?queue=durable")["id"] == message_id
    assert curl(f"{cache}/read?key=durable")["value"] == [1, 2]


def test_demo_fails_on_unexpected_response(sandbox: Sandbox) -> None:
    """Change an expectation in the sandbox's demo.py to prove that responses are checked."""
    script = sandbox.root / "scripts" / "demo.py"
    original = script.read_text()
    try:
        script.write_text(original.replace('status="created"', 'status="stored"'))
        result = sandbox.run("demo.sh", "queue")
    finally:
        script.write_text(original)
    assert result.returncode == 1, describe(result)
    assert 'expected 201 {"queue": "nama-antrean", "status": "stored"}, got 201' in result.stderr
