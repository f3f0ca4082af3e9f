"""Tests of the PowerShell scripts and of the manuals' PowerShell examples, run with pwsh."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.tests.powershell_blocks import collect_blocks, run_blocks
from scripts.tests.sandbox import Sandbox, copy_sources, real_sandbox
from testkit.cluster.waiting import TIMEOUT_SCALE

PWSH = shutil.which("pwsh") or ""
pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(not PWSH, reason="requires pwsh"),
    pytest.mark.skipif(sys.platform == "win32", reason="the sandbox is cleaned up with bash"),
]
# PowerShell starts slowly, so one session runs all commands and saves their results by name.
SESSION = """
$ErrorActionPreference = 'Stop'
$results = @{}
foreach ($script in 'start', 'stop', 'demo', 'test', 'break', 'exercise') {
    $results["help $script"] = (Get-Help "./scripts/$script.ps1").Synopsis
}
foreach ($line in 'start.ps1 ', 'stop.ps1 LO', 'demo.ps1 -Service Qu', 'demo.ps1 x',
    'break.ps1 lock kill ', 'exercise.ps1 7 -so') {
    $text = "./scripts/$line"
    $completions = (TabExpansion2 $text $text.Length).CompletionMatches
    $results["tab $line"] = @($completions.CompletionText) -join ' '
}
function Record($Name, [scriptblock]$Command) {
    $output = & $Command 6>&1 | Out-String
    $results[$Name] = @{ code = $LASTEXITCODE; output = $output }
}
$PSNativeCommandUseErrorActionPreference = $true # A user's profile may set this.
foreach ($script in 'start', 'stop', 'demo') {
    Record "unknown $script" { & "./scripts/$script.ps1" kunci }
    Record "two $script" { & "./scripts/$script.ps1" lock queue }
    Record "usage $script" { & "./scripts/$script.ps1" --help }
}
Record 'test' { ./scripts/test.ps1 --version }
Record 'exercise' { ./scripts/exercise.ps1 7 -Check }
Record 'start' { ./scripts/start.ps1 Queue -Classroom }
Record 'slow' { ./scripts/break.ps1 Queue Slow nodeb 250 }
Record 'port conflict' { ./scripts/start.ps1 cache }
Record 'stop' { ./scripts/stop.ps1 QUEUE }
$env:STUB_NODEB = 'exit'
Record 'failed start' { ./scripts/start.ps1 queue }
ConvertTo-Json $results -Depth 4 | Set-Content -LiteralPath results.json -Encoding utf8
"""


def test_scripts_follow_powershell_conventions(sandbox: Sandbox) -> None:
    """Check help, tab completion, case-insensitive arguments, exit codes and suggested commands."""
    copy_sources(sandbox.root, "testkit")
    (sandbox.root / "session.ps1").write_text(SESSION)
    session = subprocess.run(
        [PWSH, "-NoProfile", "-File", "session.ps1"],
        cwd=sandbox.root,
        env=sandbox.environment(),
        capture_output=True,
        text=True,
        timeout=110 * TIMEOUT_SCALE,
        check=False,
    )
    assert session.returncode == 0, session.stderr
    results: dict[str, Any] = json.loads((sandbox.root / "results.json").read_text())

    for script in ("start", "stop", "demo", "test", "break", "exercise"):
        # Without a help comment, the synopsis is just the script's name and parameters.
        synopsis = results[f"help {script}"]
        assert synopsis.endswith(".")
        assert not synopsis.startswith(f"{script}.ps1")
    assert results["tab start.ps1 "] == "all lock queue cache secure"
    assert results["tab stop.ps1 LO"] == "lock"
    assert results["tab demo.ps1 -Service Qu"] == "queue"
    assert results["tab break.ps1 lock kill "] == "node1 node2 node3 leader"
    assert results["tab exercise.ps1 7 -so"] == "-Solution"

    for script in ("start", "stop", "demo"):
        usage = f"usage: {script}.ps1 [all|lock|queue|cache|secure]"
        assert results[f"unknown {script}"]["code"] == 2
        assert results[f"two {script}"]["code"] == 2
        assert session.stderr.count(usage) == 2
        assert usage in results[f"usage {script}"]["output"]
        assert results[f"usage {script}"]["code"] == 0
    assert session.stderr.count('error: unknown service "kunci"') == 3
    assert results["test"]["code"] == 0
    assert results["exercise"]["code"] == 1
    assert "has not been started. Run: ./scripts/exercise.ps1 7" in session.stderr

    start = results["start"]
    assert start["code"] == 0
    assert f"Invoke-RestMethod http://127.0.0.1:{sandbox.port_base}/produce" in start["output"]
    assert "Stop: ./scripts/stop.ps1 queue" in start["output"]
    assert "in slow motion" in start["output"]
    assert "nodeB is delayed by 250 ms. Undo: ./scripts/break.ps1" in results["slow"]["output"]
    assert results["port conflict"]["code"] == 1
    assert re.search(r"\$env:PORT_BASE = \d8000; \./scripts/start\.ps1 \w+", session.stderr)
    assert results["stop"]["code"] == 0
    assert "stopped nodeA, nodeB, nodeC" in results["stop"]["output"]
    assert results["failed start"]["code"] == 1
    assert ".sh" not in str(results) + session.stderr


@pytest.fixture(scope="module")
def real_services(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sandbox]:
    with real_sandbox(tmp_path_factory.mktemp("real") / "a path with spaces") as sandbox:
        yield sandbox


@pytest.mark.skipif(shutil.which("curl") is None, reason="requires curl")
@pytest.mark.parametrize("argument_passing", ["Legacy", "Standard"])
def test_powershell_examples_in_manuals(
    real_services: Sandbox, tmp_path: Path, argument_passing: str
) -> None:
    """The examples include start.ps1 and demo.ps1. Legacy mode behaves like PowerShell 5.1."""
    root, port_base = real_services.root, real_services.port_base
    results, python_calls = run_blocks(PWSH, argument_passing, root, port_base, tmp_path)
    blocks = collect_blocks()
    pages = [block.location.partition(":")[0] for block in blocks]
    assert pages.count("docs/running.md") == 2  # Other ports, and stopping on Windows.
    for service in ("distributed-lock-py", "queue-py", "cache-py", "secure-app-py"):
        assert pages.count(f"{service}/README.md") == 2  # The installation and the start.
    for block in blocks:
        result = results[block.location]
        assert result["error"] is None, (block.location, result)
        for response in block.expected_responses:
            assert response in result["output"], (block.location, response, result["output"])
    assert "PS> Invoke-WebRequest" in str(results)
    assert "Every response was as expected: lock queue cache secure" in str(results)
    assert python_calls == [call for block in blocks for call in block.python_calls(port_base)]
