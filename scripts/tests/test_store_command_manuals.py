"""Run the examples of the secure store's pages about the command and about tokens."""

import os
import shlex
import sys

import pytest

from scripts.tests.manual_pages import shell_commands
from scripts.tests.sandbox import ROOT
from scripts.tests.session_runner import SessionRunner

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="requires bash"),
]


async def test_command_and_token_examples(tmp_path, monkeypatch):
    executable = tmp_path / "bin" / "secure-store"
    executable.parent.mkdir()
    executable.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m secure_store "$@"\n')
    executable.chmod(0o755)
    monkeypatch.setenv("PATH", f"{executable.parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "secure-app-py"))
    with SessionRunner("secure", tmp_path) as runner:
        for start_command in shell_commands("secure-app-py/README.md", "Run")[:2]:
            await runner.run(*start_command)
        output = await runner.run_examples("secure-app-py/docs/command.md")
        assert output.split()[-3:] == ["k-123", "ana", "rahasia"]
        assert (tmp_path / "copy.key").read_bytes() == (tmp_path / "server.key").read_bytes()

        output = await runner.run_examples("secure-app-py/docs/tokens.md")
        assert "read list" in output
        tokens = await runner.run("secure-store token list")
        assert ("one-job" in tokens, "approle-web" in tokens) == (True, False)
