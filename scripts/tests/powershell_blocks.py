"""Collect the PowerShell examples of all manuals and run them in a real PowerShell."""

import json
import os
import re
import shlex
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scripts.tests.manual_pages import SHELL_LANGUAGES, CodeBlock, all_pages, code_blocks
from scripts.tests.sandbox import LONG_TIMEOUTS
from testkit.cluster.waiting import TIMEOUT_SCALE

# A service's own manual assumes port 8000, but the test runs all four services together.
_PORT_OFFSETS = {"distributed-lock-py": 0, "queue-py": 100, "cache-py": 200, "secure-app-py": 300}
_RUNNER = Path(__file__).with_name("run_blocks.ps1")
# This script replaces `python` and `pip`. It records its arguments. For `-m venv`, it also copies
# itself to where Windows has the environment's interpreter.
_RECORDER = """#!/bin/sh
for argument in "${0##*/}" "$@"; do echo "$argument"; done >>"$RECORDED_CALLS"
echo >>"$RECORDED_CALLS"
if [ "$1 $2" = "-m venv" ]; then mkdir -p "$3/Scripts" && cp "$0" "$3/Scripts/python"; fi
"""


@dataclass(frozen=True)
class PowerShellBlock:
    """A code block that must work in PowerShell. `location` has the form "page:line"."""

    location: str
    text: str

    @property
    def expected_responses(self) -> list[str]:
        """The JSON objects that the block shows in comment lines."""
        return re.findall(r"^#\s+(\{.*\})$", self.text, re.MULTILINE)

    def with_ports(self, port_base: int) -> str:
        """Return the text with its ports shifted from 8000 to `port_base`."""
        shift = port_base - 8000 + _PORT_OFFSETS.get(self.location.split("/")[0], 0)
        return re.sub(
            r"(?<=127\.0\.0\.1:)8\d{3}\b", lambda port: str(int(port[0]) + shift), self.text
        )

    def python_calls(self, port_base: int) -> list[list[str]]:
        """Return the arguments of each `python` and `pip` command, as bash would split them."""
        lines = self.with_ports(port_base).replace(".venv\\Scripts\\", "").splitlines()
        return [shlex.split(line) for line in lines if line.startswith(("python ", "pip "))]


def collect_blocks() -> list[PowerShellBlock]:
    """Return the distinct blocks for PowerShell or for both shells.

    The requests in the services' READMEs are left out, because they need a new cluster.
    Blocks that stop the clusters come last, because the others need running nodes.
    """
    blocks: dict[str, PowerShellBlock] = {}
    for page in all_pages():
        for block in code_blocks(page):
            is_powershell = block.language == "powershell" and not _has_readme_requests(block)
            if is_powershell or _is_for_both_shells(block):
                blocks.setdefault(block.text, PowerShellBlock(f"{page}:{block.line}", block.text))
    return sorted(blocks.values(), key=lambda block: "stop.ps1" in block.text)


def _has_readme_requests(block: CodeBlock) -> bool:
    return block.page.endswith("-py/README.md") and "127.0.0.1:" in block.text


def _is_for_both_shells(block: CodeBlock) -> bool:
    """Return whether a bash block starts nodes or Locust, which must also work in PowerShell."""
    return (
        block.language in SHELL_LANGUAGES
        and block.page.endswith("README.md")
        and re.fullmatch(
            r"(cd .*\n|pip .*\n)*(python (\S*main\.py|-m locust) [^#$\n]*\n)+", block.text
        )
        is not None
    )


def run_blocks(
    pwsh: str, argument_passing: str, root: Path, port_base: int, work_dir: Path
) -> tuple[dict[str, Any], list[list[str]]]:
    """Run all blocks in one PowerShell session.

    Args:
        pwsh: Path of the PowerShell executable.
        argument_passing: The value of `$PSNativeCommandArgumentPassing`.
        root: The copy of the repository in which the blocks run.
        port_base: The first HTTP port of that copy.
        work_dir: A directory for temporary files.

    Returns:
        The `output` and `error` of each block by location, and the arguments of each call of
        `python` or `pip`.
    """
    bin_dir = work_dir / "bin"
    bin_dir.mkdir(parents=True)
    for name in ("python", "pip"):
        (bin_dir / name).write_text(_RECORDER)
        (bin_dir / name).chmod(0o755)
    (bin_dir / "curl.exe").symlink_to(str(shutil.which("curl")))
    blocks_file, results_file = work_dir / "blocks.json", work_dir / "results.json"
    calls_file = work_dir / "calls.txt"
    blocks = [
        {"location": block.location, "text": block.with_ports(port_base)}
        for block in collect_blocks()
    ]
    blocks_file.write_text(json.dumps(blocks), encoding="utf-8")
    process = subprocess.run(
        [pwsh, "-NoProfile", "-File", _RUNNER, argument_passing, blocks_file, results_file],
        cwd=root,
        env={
            **os.environ,
            **LONG_TIMEOUTS,
            "PATH": os.pathsep.join((str(bin_dir), os.environ["PATH"])),
            "PORT_BASE": str(port_base),
            "RECORDED_CALLS": str(calls_file),
        },
        capture_output=True,
        text=True,
        timeout=110 * TIMEOUT_SCALE,
        check=False,
    )
    assert process.returncode == 0, f"{process.stdout}\n{process.stderr}"
    calls = [call.splitlines() for call in calls_file.read_text().split("\n\n") if call]
    return json.loads(results_file.read_text(encoding="utf-8")), calls
