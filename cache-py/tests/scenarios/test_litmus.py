"""Tests of the litmus runner, which must observe allowed outcomes and no forbidden ones.

A litmus test is a small concurrent program together with an outcome that must never occur.
`classic.json` contains 22 of them, under their usual names, such as SB (store buffering) and MP
(message passing).
"""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from testkit.cluster.waiting import TIMEOUT_SCALE

pytestmark = pytest.mark.full

HERE = Path(__file__).parent
RUNNER, CLASSIC = HERE / "litmus.py", HERE / "classic.json"


def run(*args: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(RUNNER), *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, timeout=110 * TIMEOUT_SCALE)


def test_no_forbidden_outcome_in_simulation() -> None:
    result = run(CLASSIC, "--runs", 100)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.splitlines()[-1] == "22 passed, 0 failed"


def test_no_forbidden_outcome_during_a_failover() -> None:
    result = run(CLASSIC, "--failover", "--runs", 6)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.splitlines()[-1] == "22 passed, 0 failed"


def test_allowed_outcomes_are_observed(tmp_path: Path) -> None:
    """A runner that observed no outcomes at all would pass every litmus test."""
    tests = json.loads(CLASSIC.read_text(encoding="utf-8"))
    threads = {test["name"]: test["threads"] for test in tests}
    allowed = [
        ("SB", {"r0": 1, "r1": 1}),
        ("SB", {"r0": 0, "r1": 1}),
        ("MP", {"r0": 0, "r1": 1}),
        ("MP", {"r0": 1, "r1": 1}),
        ("2+2W", {"x": 1, "y": 2}),
        ("IRIW", {"r0": 1, "r1": 0, "r2": 1, "r3": 1}),
        ("WRC", {"r0": 1, "r1": 1, "r2": 1}),
        ("CoRR", {"r0": 0, "r1": 1}),
    ]
    # Declare each allowed outcome as forbidden, so that a failure proves that it was observed.
    inverted = [
        {"name": f"{name} {number}", "threads": threads[name], "forbidden": outcome}
        for number, (name, outcome) in enumerate(allowed)
    ]
    path = tmp_path / "allowed.json"
    path.write_text(json.dumps(inverted), encoding="utf-8")
    result = run(path, "--runs", 1_000)
    assert result.returncode == 1
    assert result.stdout.splitlines()[-1] == f"0 passed, {len(allowed)} failed", result.stdout
    first_line = result.stdout.splitlines()[0]
    seed = first_line.split("seed ")[1].split(":")[0]
    replay = run(path, "--seed", seed)  # The same seed reproduces the outcome.
    assert first_line in replay.stdout.splitlines()


@pytest.mark.parametrize(
    "text",
    [
        "{",
        "{}",
        '[{"name":"x"}]',
        '[{"name":"x","threads":[[["w","x"]]],"forbidden":{"x":1}}]',
        '[{"name":"x","threads":[[["w","x",1]]],"forbidden":{"y":1}}]',
        '[{"name":"x","threads":[[["w","x",1]]],"forbidden":{"x":"1"}}]',
        '[{"name":"x","threads":[[["w","x",true]]],"forbidden":{"x":1}}]',
        '[{"name":"x","threads":[[["r","x","x"]]],"forbidden":{"x":1}}]',
        '[{"name":"x","threads":[[["cas","x",1]]],"forbidden":{"x":1}}]',
        '[{"name":"x","threads":{"a":1},"forbidden":{"x":1}}]',
        '[{"name":"x","threads":[7],"forbidden":{"x":1}}]',
        '[{"name":7,"threads":[[["w","x",1]]],"forbidden":{"x":2}}]',
    ],
)
def test_invalid_file_is_rejected(tmp_path: Path, text: str) -> None:
    path = tmp_path / "bad.json"
    path.write_text(text, encoding="utf-8")
    result = run(path)
    assert result.returncode == 2
    assert len(result.stderr.splitlines()) == 1


EDGE_CASES = [
    {"name": "one thread", "threads": [[["w", "x", 1], ["r", "x", "a"]]], "forbidden": {"a": 0}},
    {
        "name": "six threads",
        "threads": [[["w", "x", n], ["r", "y", f"r{n}"], ["w", "y", n]] for n in range(1, 7)],
        "forbidden": {f"r{n}": 7 for n in range(1, 7)},
    },
    {
        "name": "one register twice",
        "threads": [[["w", "x", 1], ["r", "x", "a"], ["r", "x", "a"]], [["r", "x", "b"]]],
        "forbidden": {"a": 0},
    },
    {"name": "keys only", "threads": [[["w", "k 1/ü", -5]], []], "forbidden": {"k 1/ü": 0}},
    {"name": "nothing forbidden", "threads": [[["w", "x", 1]], [["r", "x", "a"]]], "forbidden": {}},
    {"name": "no threads", "threads": [], "forbidden": {}},
]


def test_edge_cases_run_in_simulation(tmp_path: Path) -> None:
    path = tmp_path / "odd.json"
    path.write_text(json.dumps([*EDGE_CASES, *EDGE_CASES]), encoding="utf-8")
    result = run(path, "--runs", 60)
    assert result.stdout.splitlines()[-1] == f"{2 * len(EDGE_CASES)} passed, 0 failed", (
        result.stderr
    )
    assert result.returncode == 0


def test_seeds_cover_reordering_evictions_and_lease_expiry() -> None:
    result = run(CLASSIC, "--coverage", "--runs", 60)
    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    assert len(lines) == 22
    totals: Counter[str] = Counter()
    for line in lines:
        counts = {name: int(n) for name, n in (part.split("=") for part in line.split()[1:])}
        assert counts["orders"] >= 0.75 * counts["runs"], line
        totals.update(counts)
    for event in ("reordered", "evictions", "use_once", "upgrades", "lease_waits", "refetches"):
        assert totals[event] >= 22, f"{event}: {totals}"


@pytest.mark.cluster
def test_edge_cases_run_on_cluster(tmp_path: Path) -> None:
    path = tmp_path / "odd.json"
    path.write_text(json.dumps([*EDGE_CASES, *EDGE_CASES]), encoding="utf-8")
    result = run(path, "--cluster", "--runs", 4)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.cluster
def test_no_forbidden_outcome_on_cluster() -> None:
    result = run(CLASSIC, "--cluster", "--runs", 6)
    assert result.returncode == 0, result.stdout + result.stderr
