"""A copy of the whole repository in which the commands of the manuals are run with bash."""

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

from scripts.tests.manual_pages import matches_example, shell_commands
from scripts.tests.sandbox import (
    ROOT,
    UNFINISHED_BYTECODE,
    Sandbox,
    create_linked_venv,
    free_port_base,
)

CHECKOUT_MARKS = [
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash"),
    pytest.mark.skipif(
        not (shutil.which("curl") and shutil.which("make")), reason="requires curl and make"
    ),
]
# Despite its name, PIP_NO_BUILD_ISOLATION=0 disables build isolation. pip then builds with the
# setuptools of this test run and downloads nothing.
_OFFLINE_PIP = {"PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0", "PIP_CONFIG_FILE": os.devnull}
# Prefixes of variables that would couple a command to this test run or disable bytecode caching.
_EXCLUDED_VARIABLE_PREFIXES = ("PYTEST_", "MAKE", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE")


class Checkout(Sandbox):
    """A sandbox that contains the whole repository and an activated virtual environment.

    Ports in commands are shifted, so that port 8000 in a manual becomes `port_base`.
    """

    def environment(self) -> dict[str, str]:
        """Return the environment of a shell in which .venv has been activated."""
        env = {
            name: value
            for name, value in super().environment().items()
            if not name.startswith(_EXCLUDED_VARIABLE_PREFIXES)
        }
        path = f"{self.root / '.venv/bin'}:{env['PATH']}"
        return env | _OFFLINE_PIP | {"PATH": path, "no_proxy": "*", "TEST_WORKERS": "0"}

    def _shift_ports(self, text: str) -> str:
        shift = self.port_base - 8000
        return re.sub(r"(?<=127\.0\.0\.1:)8\d{3}\b", lambda port: str(int(port[0]) + shift), text)

    @contextmanager
    def background(self, command: str, **env: str) -> Iterator[subprocess.Popen[str]]:
        """Start a command, and send it SIGTERM if it is still running when the block exits."""
        with subprocess.Popen(
            ["bash", "-c", self._shift_ports(command)],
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

    def shell(self, command: str, exit_code: int = 0, **env: str) -> str:
        """Run a command, check its exit code and return its output."""
        with self.background(command, **env) as process:
            output, _ = process.communicate()
        assert process.returncode == exit_code, f"{command}\n{output[-4000:]}"
        return output

    def run_examples(self, page: str, heading: str = "") -> str:
        """Run a section's commands, check the documented responses, and return all output.

        THE-ID is the manuals' placeholder for the ID of the message that was consumed last.
        """
        outputs, message_id = [], ""
        for command, expected in shell_commands(page, heading):
            if command.startswith("grep "):  # A node may respond before it has written its log.
                self.shell(f"until {command}\ndo [ $SECONDS -lt 30 ] || exit 1; sleep 0.05; done")
            output = self.shell(command.replace("THE-ID", message_id))
            if "THE-ID" in expected:
                message_id = json.loads(output)["id"]
            if expected:
                expected = expected.replace("THE-ID", message_id)
                assert matches_example(output, expected), (command, output)
            else:
                assert not output.startswith('{"error"'), (command, output)
            outputs.append(output)
        return "\n".join(outputs)


@contextmanager
def temporary_checkout(root: Path) -> Iterator[Checkout]:
    """Copy the repository to `root`, and stop the copy's clusters on exit."""
    generated_files = shutil.ignore_patterns(
        ".*", UNFINISHED_BYTECODE, "data", "build", "*.egg-info"
    )
    shutil.copytree(ROOT, root, ignore=generated_files)
    create_linked_venv(root)
    for tool in ("pip", "pytest"):  # Linked packages do not bring their console scripts.
        (root / ".venv/bin" / tool).write_text(f'#!/bin/sh\nexec python -m {tool} "$@"\n')
        (root / ".venv/bin" / tool).chmod(0o755)
    checkout = Checkout(root, free_port_base())
    try:
        yield checkout
    finally:
        checkout.shell("./scripts/stop.sh")
