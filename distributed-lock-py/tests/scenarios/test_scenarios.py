"""Tests that all scenario files pass and that the runner reports failures."""

import json
import subprocess
import sys
from pathlib import Path

from testkit.cluster.waiting import TIMEOUT_SCALE

HERE = Path(__file__).resolve().parent


def run_scenarios(*paths: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(HERE / "run.py"), *map(str, paths)],
        capture_output=True,
        text=True,
        timeout=100 * TIMEOUT_SCALE,
        check=False,
    )


def test_all_scenarios_pass() -> None:
    result = run_scenarios(HERE)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.splitlines()[-1].endswith(" passed, 0 failed")


def test_failure_reports_the_step(tmp_path: Path) -> None:
    failing_scenario = {
        "id": "wrong",
        "config": {"nodes": [1, 2, 3]},
        "steps": [["campaign", 1], ["stabilize"], ["expect", {"1": {"role": "!leader"}}]],
    }
    path = tmp_path / "wrong.json"
    path.write_text(json.dumps(failing_scenario))
    result = run_scenarios(path)
    assert result.returncode == 1
    assert result.stdout.splitlines() == [
        "wrong FAILED at step 3: node1: role is leader, expected !leader",
        "0 passed, 1 failed",
    ]


def test_invalid_file_does_not_stop_other_scenarios(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text("{")
    (tmp_path / "b.json").write_text(
        json.dumps({"id": "b", "config": {"nodes": [1]}, "steps": [["campaign", 1], ["dance"]]})
    )
    (tmp_path / "c.json").write_text(
        json.dumps({"id": "c", "config": {"nodes": [1]}, "steps": [["campaign", 1]]})
    )
    result = run_scenarios(tmp_path)
    assert result.returncode == 1
    assert 'b FAILED at step 2: unknown step ["dance"]' in result.stdout
    assert "c ok" in result.stdout
    assert result.stdout.splitlines()[-1] == "1 passed, 2 failed"
