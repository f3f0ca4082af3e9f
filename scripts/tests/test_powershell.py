"""The PowerShell scripts in a real PowerShell: help, completion, letter case, exit codes, hints."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from typing import Any

import pytest

from scripts.tests.sandbox import SCRIPTS, Copy
from testkit.cluster.waiting import TIMEOUT_SCALE

PWSH = shutil.which("pwsh")
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(PWSH is None, reason="no pwsh here: the files are only parsed"),
    pytest.mark.skipif(sys.platform == "win32", reason="the stand-ins are stopped by bash"),
]
# What its commands leave goes to one JSON object, by the name of each.
ASKED = """
$ErrorActionPreference = 'Stop'
$found = @{}
foreach ($script in 'start', 'stop', 'demo', 'test', 'break', 'exercise') {
    $found["help $script"] = (Get-Help "./scripts/$script.ps1").Synopsis
}
foreach ($line in 'start.ps1 ', 'stop.ps1 LO', 'demo.ps1 -Service Qu', 'demo.ps1 x',
    'break.ps1 lock kill ', 'exercise.ps1 7 -so') {
    $text = "./scripts/$line"
    $matching = (TabExpansion2 $text $text.Length).CompletionMatches
    $found["tab $line"] = @($matching.CompletionText) -join ' '
}
function Note($Name, [scriptblock]$Command) {
    $printed = & $Command 6>&1 | Out-String
    $found[$Name] = @{ code = $LASTEXITCODE; printed = $printed }
}
$PSNativeCommandUseErrorActionPreference = $true # as somebody's profile may have it
foreach ($script in 'start', 'stop', 'demo') {
    Note "unknown $script" { & "./scripts/$script.ps1" kunci }
    Note "two $script" { & "./scripts/$script.ps1" lock queue }
    Note "usage $script" { & "./scripts/$script.ps1" --help }
}
Note 'test' { ./scripts/test.ps1 --version }
Note 'exercise' { ./scripts/exercise.ps1 7 -Check }
Note 'started' { ./scripts/start.ps1 Queue -Classroom }
Note 'slowed' { ./scripts/break.ps1 Queue Slow nodeb 250 }
Note 'taken' { ./scripts/start.ps1 cache }
Note 'stopped' { ./scripts/stop.ps1 QUEUE }
$env:STAND_IN_NODEB = 'exit'
Note 'failed' { ./scripts/start.ps1 queue }
ConvertTo-Json $found -Depth 4 | Set-Content -LiteralPath answers.json -Encoding utf8
"""


def test_the_scripts_are_at_home_in_powershell(copy: Copy) -> None:
    shutil.copytree(SCRIPTS.parent / "testkit", copy.root / "testkit")
    (copy.root / "asked.ps1").write_text(ASKED)
    assert PWSH is not None
    done = subprocess.run(
        [PWSH, "-NoProfile", "-File", "asked.ps1"],
        cwd=copy.root,
        env=copy.environment(),
        capture_output=True,
        text=True,
        timeout=110 * TIMEOUT_SCALE,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found: dict[str, Any] = json.loads((copy.root / "answers.json").read_text())
    for script in ("start", "stop", "demo", "test", "break", "exercise"):
        assert len(found[f"help {script}"]) > 30
    assert found["tab start.ps1 "] == "all lock queue cache secure"
    assert found["tab stop.ps1 LO"] == "lock"
    assert found["tab demo.ps1 -Service Qu"] == "queue"
    for script in ("start", "stop", "demo"):
        usage = f"usage: {script}.ps1 [all|lock|queue|cache|secure]"
        assert found[f"unknown {script}"]["code"] == 2
        assert found[f"two {script}"]["code"] == 2
        assert done.stderr.count(usage) == 2
        assert usage in found[f"usage {script}"]["printed"]
        assert found[f"usage {script}"]["code"] == 0
    assert done.stderr.count('error: unknown service "kunci"') == 3
    assert found["test"]["code"] == 0
    assert found["tab exercise.ps1 7 -so"] == "-Solution"
    assert found["exercise"]["code"] == 1
    assert "begin with: ./scripts/exercise.ps1 7" in done.stderr
    started = found["started"]
    assert started["code"] == 0
    assert f"Invoke-RestMethod http://127.0.0.1:{copy.port_base}/produce" in started["printed"]
    assert "Stop: ./scripts/stop.ps1 queue" in started["printed"]
    assert "in slow motion" in started["printed"]
    assert "nodeB is slow by 250 ms. Undo: ./scripts/break.ps1" in found["slowed"]["printed"]
    assert found["tab break.ps1 lock kill "] == "node1 node2 node3 leader"
    assert found["taken"]["code"] == 1
    assert "$env:PORT_BASE = 18000; ./scripts/start.ps1" in done.stderr
    assert found["stopped"]["code"] == 0
    assert "stopped nodeA, nodeB, nodeC" in found["stopped"]["printed"]
    assert found["failed"]["code"] == 1
    assert ".sh" not in str(found) + done.stderr
