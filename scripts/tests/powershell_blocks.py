"""The PowerShell blocks of the manuals, and a way to play them as they stand there."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scripts.tests.manual_pages import SHELL, Fenced, fenced, pages
from testkit.cluster.waiting import TIMEOUT_SCALE

SERVICES = {"distributed-lock-py": 0, "queue-py": 100, "cache-py": 200, "secure-app-py": 300}
PLAYER = Path(__file__).with_name("player.ps1")
# What the manuals call and a test does not run: it notes the arguments that arrive.
NOTING = """#!/bin/sh
for word in "${0##*/}" "$@"; do echo "$word"; done >>"$NOTED"
echo >>"$NOTED"
"""


@dataclass(frozen=True)
class Block:
    """A fenced block of a manual."""

    place: str
    text: str

    @property
    def promised(self) -> list[str]:
        """The answers that its comments promise: each JSON object on a line of its own."""
        return re.findall(r"^#\s+(\{.*\})$", self.text, re.MULTILINE)

    def moved(self, base: int) -> str:
        """Its text for clusters whose ports begin at `base` (manuals say 8000)."""
        alone = SERVICES.get(self.place.split("/")[0], 0)

        def there(found: re.Match[str]) -> str:
            return f"127.0.0.1:{int(found[1]) - 8000 + base + alone}"

        return re.sub(r"127\.0\.0\.1:(8\d\d\d)\b", there, self.text)

    def by_hand(self, base: int) -> list[list[str]]:
        """The words of its calls of `python` and `pip`, as bash gives them."""
        lines = self.moved(base).splitlines()
        return [shlex.split(line) for line in lines if line.startswith(("python ", "pip "))]


def blocks() -> list[Block]:
    """Every PowerShell block of every manual, and those that are for both shells; each once."""
    found: dict[str, Block] = {}
    for page in pages():
        for block in fenced(page):
            if block.language == "powershell" or _is_both(block):
                found.setdefault(block.text, Block(f"{page}:{block.line}", block.text))
    return sorted(found.values(), key=lambda block: "stop.ps1" in block.text)  # others need nodes


def _is_both(block: Fenced) -> bool:
    """Lines that start a first cluster by hand are written so that either shell takes them."""
    return (
        block.language in SHELL
        and block.page.endswith(("README.md", "running.md"))
        and re.fullmatch(r"(cd .*\n|pip .*\n)*(python main\.py [^#$\n]*\n)+", block.text)
        is not None
    )


def play(pwsh: str, passing: str, root: Path, base: int, scratch: Path) -> dict[str, Any]:
    """Play every block in one PowerShell at the top of the copy `root`; what each printed.

    passing: `$PSNativeCommandArgumentPassing`; Legacy is the way of Windows PowerShell 5.1.
    """
    tools = scratch / "bin"
    tools.mkdir(parents=True)
    for name in ("python", "pip"):
        (tools / name).write_text(NOTING)
        (tools / name).chmod(0o755)
    curl = next(Path(p, "curl") for p in os.get_exec_path() if Path(p, "curl").exists())
    (tools / "curl.exe").symlink_to(curl)
    wanted = [{"place": each.place, "text": each.moved(base)} for each in blocks()]
    (scratch / "blocks.json").write_text(json.dumps(wanted), encoding="utf-8")
    answers = scratch / "answers.json"
    done = subprocess.run(
        [pwsh, "-NoProfile", "-File", PLAYER, passing, scratch / "blocks.json", answers],
        cwd=root,
        env={
            **os.environ,
            "PATH": os.pathsep.join((str(tools), os.environ["PATH"])),
            "PORT_BASE": str(base),
            "NOTED": str(scratch / "noted"),
        },
        capture_output=True,
        text=True,
        timeout=110 * TIMEOUT_SCALE,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    return dict(json.loads(answers.read_text(encoding="utf-8")))
