"""Tests of start.sh and stop.sh with stub services."""

import errno
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from nodekit.system import ports, process_control
from port_conflicts import describe_conflict
from scripts.tests.sandbox import Sandbox

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash"),
    pytest.mark.full,
]


def running_names(pids: dict[str, int]) -> set[str]:
    """Return the names of the nodes whose processes are running."""
    return {name for name, pid in pids.items() if process_control.start_time(pid) is not None}


def kill_and_wait(pid: int) -> None:
    """Kill a process with SIGKILL and wait until it has exited."""
    started = process_control.start_time(pid)
    os.kill(pid, signal.SIGKILL)
    process_control.wait_for_exit({pid: started}, 30)


def occupy_port(port: int) -> socket.socket:
    """Return a socket that listens on `port`, as an unrelated program would."""
    return socket.create_server(("127.0.0.1", port))


def test_start_and_stop_all_services(sandbox: Sandbox, tmp_path: Path) -> None:
    start = sandbox.run("start.sh", cwd=tmp_path)
    assert start.returncode == 0, start.stderr
    base = sandbox.port_base
    for text in (
        f"http://127.0.0.1:{base}/",
        f"http://127.0.0.1:{base + 102}/",
        "dashboard",
        "curl",
    ):
        assert text in start.stdout
    pids = {service: sandbox.pids(service) for service in ("lock", "queue", "cache", "secure")}
    assert [len(running_names(nodes)) for nodes in pids.values()] == [3, 3, 3, 2]

    stop = sandbox.run("stop.sh", cwd=tmp_path)
    assert stop.returncode == 0, stop.stderr
    assert "stopped node1, node2, node3" in stop.stdout
    assert not any(running_names(nodes) for nodes in pids.values())
    assert all(sandbox.pids(service) == {} for service in pids)


# A sitecustomize module that makes the first rename and the first deletion of each path fail.
FAKE_VIRUS_SCANNER = """
import os

def fail_once(operation, seen):
    def wrapper(path, *args, **kwargs):
        if path not in seen:
            seen.add(path)
            raise PermissionError(13, "the file is open in a virus scanner")
        operation(path, *args, **kwargs)
    return wrapper

os.replace, os.unlink = fail_once(os.replace, set()), fail_once(os.unlink, set())
"""


def test_blocked_renames_and_deletions_are_retried(sandbox: Sandbox, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(FAKE_VIRUS_SCANNER)
    for script in ("start.sh", "stop.sh"):
        result = sandbox.run(script, "lock", PYTHONPATH=str(tmp_path))
        assert (result.returncode, result.stderr) == (0, "")
    assert "stopped node1, node2, node3" in result.stdout
    assert sandbox.pids("lock") == {}


def test_start_is_idempotent(sandbox: Sandbox) -> None:
    assert sandbox.run("start.sh", "lock").returncode == 0
    before = sandbox.pids("lock")
    result = sandbox.run("start.sh", "lock")
    assert result.returncode == 0
    assert "already running, nothing changed" in result.stdout
    assert sandbox.pids("lock") == before
    assert running_names(before) == {"node1", "node2", "node3"}


def test_start_restarts_only_the_killed_node(sandbox: Sandbox) -> None:
    assert sandbox.run("start.sh", "queue").returncode == 0
    before = sandbox.pids("queue")
    kill_and_wait(before["nodeB"])
    assert sandbox.run("start.sh", "queue").returncode == 0
    after = sandbox.pids("queue")
    assert after["nodeB"] != before["nodeB"]
    assert after == {**before, "nodeB": after["nodeB"]}
    starts = sandbox.root / ".run/queue/data" / str(sandbox.port_base) / "nodeB/starts"
    assert starts.read_text().splitlines() == ["started", "started"]


def test_start_finds_cluster_running_on_other_ports(sandbox: Sandbox) -> None:
    """`start all` puts the cache at base + 200. `start cache` must not start a second cluster."""
    assert sandbox.run("start.sh", "cache", PORT_BASE=str(sandbox.port_base + 200)).returncode == 0
    before = sandbox.pids("cache")
    result = sandbox.run("start.sh", "cache")
    assert "nothing changed" in result.stdout
    assert sandbox.pids("cache") == before


def test_port_conflict_names_the_process_and_starts_nothing(sandbox: Sandbox) -> None:
    with occupy_port(sandbox.port_base + 1):
        result = sandbox.run("start.sh", "lock")
    assert result.returncode == 1
    assert f"port {sandbox.port_base + 1} (for lock node2) is in use by" in result.stderr
    if sys.platform == "linux":
        assert f"pid {os.getpid()}" in result.stderr
    assert sandbox.pids("lock") == {}
    assert "Traceback" not in result.stderr


def test_port_conflict_suggests_free_ports_for_the_same_service(sandbox: Sandbox) -> None:
    def suggest(port_base):
        result = sandbox.run("start.sh", "queue", PORT_BASE=str(port_base))
        return int(re.search(r"PORT_BASE=(\d+) \./scripts/start\.sh queue$", result.stderr)[1])

    with occupy_port(sandbox.port_base):
        first = suggest(sandbox.port_base)
        with occupy_port(first + 1):
            assert suggest(first) != first


def test_raft_ports_move_if_in_use_and_are_remembered(sandbox: Sandbox) -> None:
    """On macOS, AirPlay listens on port 7000, the default Raft port."""
    record = sandbox.root / ".run" / "lock" / "node2.json"
    with occupy_port(sandbox.port_base - 1000):
        result = sandbox.run("start.sh", "lock")
        assert result.returncode == 0, result.stderr
        first_ports = json.loads(record.read_text())["ports"]
    moved_raft_base = sandbox.port_base - 1000 + 100
    assert first_ports == [sandbox.port_base + 1, moved_raft_base + 1]
    assert sandbox.run("stop.sh", "lock").returncode == 0
    assert sandbox.run("start.sh", "lock").returncode == 0
    assert json.loads(record.read_text())["ports"] == first_ports


def test_forbidden_port_is_not_reported_as_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    class ForbiddenSocket(socket.socket):
        def bind(self, _address: object) -> None:
            raise PermissionError(errno.EACCES, "forbidden")

    monkeypatch.setattr(socket, "socket", ForbiddenSocket)
    assert describe_conflict(8000) == "requires root privileges on this system"
    monkeypatch.setattr(sys, "platform", "win32")
    assert "is reserved by Windows" in str(describe_conflict(8000))


def test_start_continues_when_stdout_is_closed(sandbox: Sandbox) -> None:
    script = sandbox.root / "scripts" / "start.sh"
    result = subprocess.run(
        ["bash", "-c", 'set -o pipefail; "$1" queue | head -1', "bash", script],
        env=sandbox.environment(),
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert len(running_names(sandbox.pids("queue"))) == 3


def test_port_conflict_with_another_service_names_its_node(sandbox: Sandbox) -> None:
    assert sandbox.run("start.sh", "queue").returncode == 0
    result = sandbox.run("start.sh", "cache")
    assert result.returncode == 1
    assert "is in use by the queue node nodeA of this checkout" in result.stderr
    assert len(running_names(sandbox.pids("queue"))) == 3


@pytest.mark.parametrize(
    ("mode", "timeout_s", "message"),
    [("exit", "60", "exited with code 1"), ("unready", "6", "no quorum yet")],
)
def test_failed_start_shows_log_and_stops_new_nodes(
    sandbox: Sandbox, mode: str, timeout_s: str, message: str
) -> None:
    result = sandbox.run("start.sh", "queue", STUB_NODEC=mode, START_TIMEOUT=timeout_s)
    assert result.returncode == 1
    assert message in result.stderr
    assert "| stub nodeC is starting" in result.stderr
    assert sandbox.pids("queue") == {}
    assert ports.is_free(sandbox.port_base)


def test_failed_start_keeps_existing_nodes(sandbox: Sandbox) -> None:
    assert sandbox.run("start.sh", "queue").returncode == 0
    before = sandbox.pids("queue")
    kill_and_wait(before["nodeC"])
    result = sandbox.run("start.sh", "queue", STUB_NODEC="exit")
    assert result.returncode == 1
    assert running_names(before) == {"nodeA", "nodeB"}


def test_stop_kills_node_that_ignores_sigterm(sandbox: Sandbox) -> None:
    assert sandbox.run("start.sh", "queue", STUB_NODEA="ignore-sigterm").returncode == 0
    pids = sandbox.pids("queue")
    result = sandbox.run("stop.sh", "queue")
    assert result.returncode == 0
    assert f"nodeA (pid {pids['nodeA']}) did not stop in 6 s: killing it" in result.stdout
    assert running_names(pids) == set()


def test_stop_does_not_kill_process_with_reused_pid(sandbox: Sandbox) -> None:
    """After a reboot, the PID in a node's record may belong to an unrelated process."""
    assert sandbox.run("start.sh", "queue").returncode == 0
    record = sandbox.root / ".run" / "queue" / "nodeA.json"
    node_pid = sandbox.pids("queue")["nodeA"]
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as unrelated:
        record.write_text(json.dumps(json.loads(record.read_text()) | {"pid": unrelated.pid}))
        result = sandbox.run("stop.sh", "queue")
        try:
            assert result.returncode == 0
            assert unrelated.poll() is None
        finally:
            unrelated.kill()
            os.kill(node_pid, signal.SIGKILL)
    assert "stopped nodeB, nodeC" in result.stdout


def test_stop_succeeds_when_nothing_is_running(sandbox: Sandbox) -> None:
    for _ in range(2):
        result = sandbox.run("stop.sh")
        assert result.returncode == 0
        assert "lock: not running" in result.stdout


@pytest.mark.parametrize("script", ["start.sh", "stop.sh", "demo.sh"])
def test_invalid_arguments_print_usage(sandbox: Sandbox, script: str) -> None:
    for arguments in (["kunci"], ["lock", "queue"], ["lock "]):
        result = sandbox.run(script, *arguments)
        assert result.returncode == 2, arguments
        assert f"usage: {script} [all|lock|queue|cache|secure]" in result.stderr


def test_invalid_port_base_is_reported_without_traceback(sandbox: Sandbox) -> None:
    result = sandbox.run("start.sh", "lock", PORT_BASE="many")
    assert result.returncode == 1
    assert "PORT_BASE must be a port" in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.skipif(shutil.which("ps") is None, reason="requires ps")
def test_start_time_without_proc_ignores_time_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without /proc, as on macOS, the start time comes from ps."""
    monkeypatch.setattr(process_control, "_PROC", Path("/no/proc/here"))
    monkeypatch.setenv("TZ", "Asia/Makassar")
    started = process_control.start_time(os.getpid())
    monkeypatch.setenv("TZ", "America/Lima")
    assert started is not None
    assert process_control.start_time(os.getpid()) == started
    with subprocess.Popen([sys.executable, "-c", ""]) as child:
        child.wait(20)
        assert process_control.start_time(child.pid) is None


@pytest.mark.parametrize(("shell", "script"), [("bash", "start.sh"), ("pwsh", "start.ps1")])
def test_one_service_needs_only_its_own_requirements(sandbox: Sandbox, shell, script) -> None:
    if not shutil.which(shell):
        pytest.skip(f"requires {shell}")
    (sandbox.root / "secure-app-py/requirements.txt").write_text("absent @ file:///absent.whl\n")
    for service, exit_code in (("queue", 0), ("secure", 1)):
        result = subprocess.run(
            [shell, sandbox.root / "scripts" / script, service],
            env=sandbox.environment(),
            capture_output=True,
            check=False,
        )
        assert result.returncode == exit_code, result.stderr
