"""Tests of the scenario runner and of the race scenarios."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
RUNNER, RACES = HERE / "run.py", HERE / "races.json"


def run(*args: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(RUNNER), *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def test_race_scenarios_pass() -> None:
    result = run(RACES)
    count = len(json.loads(RACES.read_text(encoding="utf-8")))
    assert result.stdout.splitlines()[-1] == f"{count} passed, 0 failed", (
        result.stdout + result.stderr
    )
    assert result.returncode == 0


def test_failing_step_is_reported(tmp_path: Path) -> None:
    steps = [["write", "b", "x", 1, "w"], ["flow"], ["expect", {"b": {"x": "S"}}]]
    path = tmp_path / "wrong.json"
    path.write_text(json.dumps([{"id": "wrong", "steps": steps}]), encoding="utf-8")
    result = run(path)
    assert result.returncode == 1
    assert result.stdout.startswith("wrong FAILED at step 3: x is M on b, not S")
    assert result.stdout.splitlines()[-1] == "0 passed, 1 failed"


@pytest.mark.parametrize("text", ["{", "{}", "[1]", '[{"id":"x","steps":[["dance"]]}]'])
def test_invalid_file_is_rejected(tmp_path: Path, text: str) -> None:
    path = tmp_path / "bad.json"
    path.write_text(text, encoding="utf-8")
    result = run(path)
    assert result.returncode == 2
    assert len(result.stderr.splitlines()) == 1
