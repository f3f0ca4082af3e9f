"""The commands in the guided tour, the classroom manual and testkit's README work."""

import io
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import faults
from scripts.tests.manual_pages import shell_lines
from scripts.tests.sandbox import ROOT
from services import select_services
from testkit import story

pytestmark = pytest.mark.full


def test_translation_has_the_same_commands() -> None:
    assert shell_lines("docs/tour.id.md") == shell_lines("docs/tour.md")


def test_tour_uses_only_stories_and_lessons() -> None:
    """Other scenarios are written as tests, and have no captions for students."""
    programs = {
        line.split()[2] for line in shell_lines("docs/tour.md") if line.startswith(".venv/")
    }
    assert programs == {"testkit.story", "testkit.lessons"}


def documented_commands() -> list[str]:
    """Return the distinct commands. The exercises are slow, so another module runs them."""
    commands = [
        line for page in ("docs/tour.md", "docs/classroom.md") for line in shell_lines(page)
    ]
    commands += shell_lines("testkit/README.md", "Run a simulation")
    commands.remove("make playground")  # It runs until it is stopped, and has its own test.
    return [command for command in dict.fromkeys(commands) if "exercise" not in command]


@pytest.mark.skipif(
    sys.platform == "win32" or not shutil.which("make"), reason="needs make and bash"
)
def test_playground_command_reaches_the_server() -> None:
    """A busy port makes the command exit. testkit/tests/test_playground.py tests the server."""
    (command,) = shell_lines("docs/classroom.md", "Playground")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        argv = [*command.split(), f"PORT={listener.getsockname()[1]}"]
        result = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert "the port is in use" in result.stderr


# What a student must see in each lesson. All of it comes from running the code.
LESSON_RESULTS = {
    "state-machine": r"node1 +5 +6.0 s +cyd.*\n.*\n +node3 +5 +6.0 s +cyd",
    "deadlock": r"deadlock: cyd -> ann -> bob -> cyd",
    "ring": r"hash ring +2\d% +2\d% +0%\n +hash % n +7\d%",
    "redelivery": r"(?s)200 .*send the invoice.*200 .*send the invoice.*acknowledged",
    "litmus": r"\n +0 +0 +0 +a stale read",
    "roles": r"(?s)401.*db-password +200.*master-key +403.*smtp +200: OK +403.*salaries +403",
    "audit": r"(?s)exit code 0.*exit code 10.*exit code 11",
    "encryption": r"guest/password +\w+ +error",
    "pair": r"(?s)set: 200.*set: fails.*value: Balikpapan.*set: fails",
}


@pytest.mark.parametrize("command", documented_commands())
def test_command_works(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls of the shell scripts are only validated here, because other tests run the scripts."""
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    argv = [str(tmp_path / "page") if arg.endswith(".html") else arg for arg in command.split()]
    match argv:
        case [".venv/bin/python", "-m", "testkit.story", *rest] | ["make", "story", *rest]:
            assert story.main(rest) == 0
        case [".venv/bin/python", *rest]:
            result = subprocess.run(
                [sys.executable, *rest], cwd=ROOT, input=b"", capture_output=True, check=False
            )
            assert result.returncode == 0, result.stdout[-2000:] + result.stderr[-2000:]
            if rest[1:2] == ["testkit.lessons"]:
                assert re.search(LESSON_RESULTS[rest[2]], result.stdout.decode()), result.stdout
        case ["./scripts/break.sh", *rest]:
            assert faults.parse_arguments(rest).fault == rest[1]
        case ["./scripts/start.sh", service, "--classroom"] | ["./scripts/stop.sh", service]:
            assert select_services(service)
        case _:
            pytest.fail(f"this test does not know how to check the command: {command}")
