"""A copy of the whole repository, at whose top the pages' commands are typed into bash."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from scripts.tests.manual_runner import commands, fits
from scripts.tests.sandbox import ROOT, Copy, free_base, lend_environment

NEEDS = [
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="bash; Windows has blocks of its own"),
    pytest.mark.skipif(not (shutil.which("curl") and shutil.which("make")), reason="no tools"),
]
# pip reads "0" as "no isolation": it builds with the setuptools that is lent, and fetches nothing.
_OFFLINE = {"PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0", "PIP_CONFIG_FILE": os.devnull}
# What would tie a command to the run of the tests, or keep it from caching its bytecode.
_NOT_INHERITED = ("PYTEST_", "MAKE", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE")


class Checkout(Copy):
    """Its virtual environment is active, and the pages' port 8000 is its `port_base`."""

    def environment(self) -> dict[str, str]:
        kept = {k: v for k, v in super().environment().items() if not k.startswith(_NOT_INHERITED)}
        path = f"{self.root / '.venv/bin'}:{kept['PATH']}"
        return kept | _OFFLINE | {"PATH": path, "no_proxy": "*", "TEST_WORKERS": "0"}

    def moved(self, text: str) -> str:
        """`text` with this copy's ports."""
        shift = self.port_base - 8000
        return re.sub(r"(?<=127\.0\.0\.1:)8\d{3}\b", lambda port: str(int(port[0]) + shift), text)

    @contextmanager
    def terminal(self, command: str, **env: str) -> Iterator[subprocess.Popen[str]]:
        """`command` while it runs; what has not ended with the block gets SIGTERM."""
        with subprocess.Popen(
            ["bash", "-c", self.moved(command)],
            cwd=self.root,
            env=self.environment() | env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGTERM)
                    process.communicate()

    def type(self, command: str, code: int = 0, **env: str) -> str:
        """What it prints; it must end with `code`."""
        with self.terminal(command, **env) as process:
            printed, _ = process.communicate()
        assert process.returncode == code, f"{command}\n{printed[-4000:]}"
        return printed

    def follow(self, page: str, heading: str = "") -> str:
        """Type a section, compare the answers with the page's, and give all that was printed."""
        said, noted = [], ""
        for command, answer in commands(page, heading):
            if command.startswith("grep "):  # a node may answer before its log is written
                self.type(f"until {command}\ndo [ $SECONDS -lt 30 ] || exit 1; sleep 0.05; done")
            printed = self.type(command.replace("THE-ID", noted))
            if "THE-ID" in answer:
                noted = json.loads(printed)["id"]
            if answer:
                assert fits(printed, answer.replace("THE-ID", noted)), (command, printed)
            else:
                assert not printed.startswith('{"error"'), (command, printed)
            said.append(printed)
        return "\n".join(said)


@contextmanager
def checked_out(root: Path) -> Iterator[Checkout]:
    """A checkout at `root`; the clusters that its scripts started are stopped at the end."""
    made_by_runs = shutil.ignore_patterns(".*", "__pycache__", "data", "build", "*.egg-info")
    shutil.copytree(ROOT, root, ignore=made_by_runs)
    lend_environment(root)
    for tool in ("pip", "pytest"):  # lent packages come without their commands
        (root / ".venv/bin" / tool).write_text(f'#!/bin/sh\nexec python -m {tool} "$@"\n')
        (root / ".venv/bin" / tool).chmod(0o755)
    made = Checkout(root, free_base())
    try:
        yield made
    finally:
        made.type("./scripts/stop.sh")
