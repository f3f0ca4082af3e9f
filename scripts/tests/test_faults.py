"""start.sh --classroom and break.sh: with stand-ins, and one partition of real lock managers."""

from __future__ import annotations

import json
import re
import shutil
import sys
import time
import tomllib
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import faults
import processes
from catalogue import SERVICES, Service
from scripts.tests.sandbox import ROOT, Copy

pytestmark = pytest.mark.cluster
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="bash, and a look into /proc")


def succeeds(copy: Copy, line: str) -> str:
    done = copy.run(*line.split())
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def eventually(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def proc(pid: int, file: str) -> str:
    return Path(f"/proc/{pid}/{file}").read_text()


@on_linux
def test_a_class_is_paused_killed_healed_and_leaves_nothing(copy: Copy) -> None:
    assert "start.sh queue --classroom" in copy.run("break.sh", "queue", "kill", "nodeA").stderr
    shutil.copytree(ROOT / "testkit/cluster", copy.root / "testkit/cluster")
    assert "in slow motion" in succeeds(copy, "start.sh queue --classroom")
    before = copy.pids("queue")
    proxies = json.loads((copy.root / ".run/queue/faults/proxies.json").read_text())["pid"]
    assert "tail -f .run/queue/nodeB.log" in succeeds(copy, "break.sh queue pause nodea")
    eventually(lambda: "T (stopped)" in proc(before["nodeA"], "status"))
    assert "nodeA is paused, on purpose" in copy.run("start.sh", "queue").stderr
    assert "No majority is left" in succeeds(copy, "break.sh queue kill nodeB")
    assert processes.started_at(before["nodeB"]) is None
    assert "Now nodeA is paused." in succeeds(copy, "break.sh queue heal nodeB")
    after = copy.pids("queue")
    assert re.search(r"rerouted\.py.*--classroom", proc(after["nodeB"], "cmdline"))
    assert "killing" not in succeeds(copy, "stop.sh queue")
    assert not any(map(processes.started_at, [proxies, *after.values()]))


@on_linux
def test_ordinary_nodes_get_proxies_only_to_be_partitioned(copy: Copy) -> None:
    def status(place: int) -> Any:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{copy.port_base + place}/status") as answer:
            return json.load(answer)

    shutil.rmtree(copy.root / "distributed-lock-py/src")
    for folder in ("distributed-lock-py/src", "testkit"):
        (copy.root / folder).symlink_to(ROOT / folder)
    succeeds(copy, "start.sh lock")
    assert "rerouted" not in proc(copy.pids("lock")["node1"], "cmdline")
    assert not (copy.root / ".run/lock/faults/proxies.json").exists()
    assert "Watch for" in succeeds(copy, "break.sh lock partition node1")
    eventually(lambda: status(0)["leader_id"] is None)
    eventually(lambda: status(1)["leader_id"] in ("node2", "node3"))
    cut_off = copy.pids("lock")
    succeeds(copy, "break.sh lock heal")
    eventually(lambda: status(0)["leader_id"] is not None)
    assert copy.pids("lock") == cut_off


@pytest.mark.parametrize(
    ("line", "why"),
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
def test_a_wrong_line_is_explained(line: str, why: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert faults.main(line.split()) == 2
    assert why in capsys.readouterr().err


@pytest.mark.parametrize("service", SERVICES, ids=lambda service: service.name)
def test_every_fault_has_hints_that_quote_the_service(service: Service) -> None:
    hints = tomllib.loads(faults.WATCH.read_text(encoding="utf-8"))[service.name]
    for role in ("leader", "follower"):
        assert all((hints | hints.get(role, {}))[fault] for fault in [*faults.FAULTS, "most"])
    (server,) = service.main.parent.glob("*/server.py")
    source = "".join(file.read_text(encoding="utf-8") for file in server.parent.rglob("*.py"))
    assert [quote for quote in re.findall(r"`(.+?)`", str(hints)) if quote not in source] == []
