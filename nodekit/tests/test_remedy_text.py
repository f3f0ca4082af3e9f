"""Tests of the commands and the advice in a node's refusals."""

import sys
from pathlib import Path

import pytest

from nodekit.system import remedies


@pytest.fixture(autouse=True)
def started_with_main(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(remedies, "launcher", (sys.executable, "main.py"))


def test_program_on_the_path_is_named_without_its_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    executable = Path(sys.executable)
    monkeypatch.setenv("PATH", str(executable.parent))
    name = executable.name.removesuffix(".exe")
    assert remedies.command("doctor", Path.cwd() / "a") == f"`{name} main.py doctor a`"


def test_command_is_quoted_for_powershell(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remedies, "_IS_WINDOWS", True)
    monkeypatch.setattr(remedies, "launcher", (r"C:\My Python\python.exe", r".\main.py"))
    assert (
        remedies.command("Ani's $data") == r"`& 'C:\My Python\python.exe' .\main.py 'Ani''s $data'`"
    )


def test_fresh_start_is_offered_only_on_loopback() -> None:
    assert remedies.fresh_start(Path("data/a"), is_loopback=False) == ""


@pytest.mark.parametrize(
    ("file", "may_delete_parent"),
    [("b/lock", True), (".DS_Store", True), ("grades.csv", False), ("photos/1.jpg", False)],
)
def test_fresh_start_spares_unrelated_files(file: str, may_delete_parent: bool) -> None:
    Path("data", file).parent.mkdir(parents=True)
    Path("data", file).touch()
    advice = remedies.fresh_start(Path("data/a"), is_loopback=True)
    assert advice.endswith("the directory data" if may_delete_parent else str(Path("data/a")))
