"""Tests of break.sh and of start.sh --classroom."""

import json
import re
import shutil
import sys
import tomllib
from functools import partial
from pathlib import Path

import pytest

import faults
from clusters import local_opener
from nodekit.system import process_control
from scripts.tests.sandbox import ROOT, Sandbox, copy_sources
from services import SERVICES, Service
from testkit.cluster import until_blocking

pytestmark = [pytest.mark.cluster, pytest.mark.full]
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="requires bash and /proc")


def run_ok(sandbox: Sandbox, command: str) -> str:
    """Run a script, check that it succeeds and return its output."""
    result = sandbox.run(*command.split())
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


wait_until = partial(until_blocking, timeout_s=60, poll_s=0.05)


def read_proc(pid: int, name: str) -> str:
    return Path(f"/proc/{pid}/{name}").read_text()


@linux_only
def test_pause_kill_and_heal_in_classroom_mode(sandbox: Sandbox) -> None:
    assert "start.sh queue --classroom" in sandbox.run("break.sh", "queue", "kill", "nodeA").stderr
    copy_sources(sandbox.root, "testkit/cluster", "testkit/vendor")
    assert "in slow motion" in run_ok(sandbox, "start.sh queue --classroom")
    before = sandbox.pids("queue")
    proxy_pid = json.loads((sandbox.root / ".run/queue/faults/proxies.json").read_text())["pid"]

    assert "tail -f .run/queue/nodeB.log" in run_ok(sandbox, "break.sh queue pause nodea")
    wait_until(lambda: "T (stopped)" in read_proc(before["nodeA"], "status"))
    assert "injected faults: nodeA is paused" in sandbox.run("start.sh", "queue").stderr

    assert "There is no majority" in run_ok(sandbox, "break.sh queue kill nodeB")
    assert process_control.start_time(before["nodeB"]) is None

    assert "Now nodeA is paused." in run_ok(sandbox, "break.sh queue heal nodeB")
    after = sandbox.pids("queue")
    assert re.search(r"proxy_launcher\.py.*--classroom", read_proc(after["nodeB"], "cmdline"))

    assert "killing" not in run_ok(sandbox, "stop.sh queue")
    assert not any(map(process_control.start_time, [proxy_pid, *after.values()]))


@linux_only
def test_partition_restarts_real_cluster_behind_proxies(sandbox: Sandbox) -> None:
    def leader_seen_by(node_index: int) -> str | None:
        url = f"http://127.0.0.1:{sandbox.port_base + node_index}/status"
        with local_opener().open(url) as response:
            return json.load(response)["leader_id"]

    shutil.rmtree(sandbox.root / "distributed-lock-py/src")
    for directory in ("distributed-lock-py/src", "testkit"):
        (sandbox.root / directory).symlink_to(ROOT / directory)
    run_ok(sandbox, "start.sh lock")
    assert "proxy_launcher" not in read_proc(sandbox.pids("lock")["node1"], "cmdline")
    assert not (sandbox.root / ".run/lock/faults/proxies.json").exists()

    assert "Watch for" in run_ok(sandbox, "break.sh lock partition node1")
    wait_until(lambda: leader_seen_by(0) is None)
    wait_until(lambda: leader_seen_by(1) in ("node2", "node3"))

    # The dashboard of the isolated node shows the other side's election.
    def new_leader_is_visible() -> bool:
        with local_opener().open(f"http://127.0.0.1:{sandbox.port_base}/nodes") as response:
            _, *others = json.load(response)["nodes"]
        return any(node.get("status", {}).get("state") == "LEADER" for node in others)

    wait_until(new_leader_is_visible)
    pids_during_partition = sandbox.pids("lock")

    run_ok(sandbox, "break.sh lock heal")
    wait_until(lambda: leader_seen_by(0) is not None)
    assert sandbox.pids("lock") == pids_during_partition


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("lock", "a service and a fault"),
        ("all kill node1", "unknown service"),
        ("lock burn node1", "unknown fault"),
        ("lock kill", "node1, node2, node3, leader"),
        ("secure kill nodeC", "nodes: nodeA, nodeB\n"),
        ("lock kill node1 5", "too many"),
        ("lock slow node1 -5", "1 to 60000"),
    ],
)
def test_invalid_arguments_are_explained(
    arguments: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert faults.main(arguments.split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("service", SERVICES, ids=lambda service: service.name)
def test_hints_cover_all_faults_and_quote_real_messages(service: Service) -> None:
    hints = tomllib.loads(faults.HINTS_FILE.read_text(encoding="utf-8"))[service.name]
    for role in ("leader", "follower"):
        role_hints = hints | hints.get(role, {})
        assert all(role_hints[fault] for fault in [*faults.FAULT_DESCRIPTIONS, "multiple"])
    (server,) = service.main_file.parent.glob("*/server.py")
    source = "".join(file.read_text(encoding="utf-8") for file in server.parent.rglob("*.py"))
    quotes = re.findall(r"`(.+?)`", str(hints))
    assert [quote for quote in quotes if quote not in source] == []
