"""Tests for the debugging exercises and the command that creates and checks them."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from testkit import exercise, mutations

pytestmark = pytest.mark.full


@pytest.mark.parametrize("number", range(1, 31))
def test_exercise_applies_and_compiles(number: int, tmp_path: Path) -> None:
    entry = exercise.load()[number - 1]
    mutation = entry.find_mutation()
    service = mutations.ROOT / entry.directory
    assert list((service / "tests").glob(entry.where)), entry.where
    copy = tmp_path / mutation.file
    copy.parent.mkdir(parents=True)
    copy.write_text((service / mutation.file).read_text(encoding="utf-8"), encoding="utf-8")
    mutations.apply(mutation, tmp_path)
    compile(copy.read_text(encoding="utf-8"), mutation.file, "exec")
    assert mutation.why not in entry.bug_report


def test_exercise_can_be_created_fixed_and_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(exercise, "workspace_dir", lambda number: tmp_path / str(number))
    first_exercise, mutation = exercise.load()[0], exercise.load()[0].find_mutation()
    assert exercise.main(["1"]) == 0
    assert mutation.id not in capsys.readouterr().out
    service_dir = tmp_path / "1" / first_exercise.directory
    for file in (tmp_path / "1").rglob("*.toml"):
        assert mutation.id not in file.read_text(encoding="utf-8")
    assert exercise.main(["1", "check"]) == 1
    assert "FAILED" in capsys.readouterr().out
    source = service_dir / mutation.file
    source.write_text(source.read_text("utf-8").replace(mutation.new, mutation.old), "utf-8")
    assert exercise.main(["1", "--check"]) == 0
    assert exercise.main(["1", "solution"]) == 0
    assert mutation.why in capsys.readouterr().out
    with pytest.raises(SystemExit, match="already exists"):
        exercise.main(["1"])
    with pytest.raises(SystemExit, match="1 to 30"):
        exercise.main(["31"])


def test_sheet_lists_every_exercise(capsys: pytest.CaptureFixture[str]) -> None:
    assert exercise.main(["sheet"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 32  # 2 header lines and 30 exercises.


def test_closed_pipe_and_ascii_output_cause_no_traceback() -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with open(write_fd, "wb") as closed_pipe:
        result = subprocess.run(
            [sys.executable, "-m", "testkit.exercise", "11", "solution"],
            cwd=mutations.ROOT,
            env={**os.environ, "PYTHONIOENCODING": "ascii"},
            stdout=closed_pipe,
            stderr=subprocess.PIPE,
            check=False,
        )
    assert (result.returncode, result.stderr) == (0, b"")


def test_unknown_argument_is_rejected() -> None:
    with pytest.raises(SystemExit, match="unknown argument 'soluton'"):
        exercise.main(["1", "soluton"])


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
@pytest.mark.parametrize("arguments", ["7", "7 check", "7 solution", "7 -- --solution"])
def test_make_passes_arguments_without_running_them_as_targets(arguments: str) -> None:
    command = ["make", "-n", "exercise", *arguments.split()]
    result = subprocess.run(command, cwd=mutations.ROOT, capture_output=True, text=True, check=True)
    assert f"testkit.exercise {arguments.replace('-- ', '')}\n" in result.stdout
    assert "ruff" not in result.stdout


def test_exercises_are_listed_without_arguments(capsys):
    assert exercise.main([]) == 0
    numbers = [line.split()[0] for line in capsys.readouterr().out.splitlines()[:-2]]
    assert numbers == [str(number + 1) for number in range(len(exercise.load()))]


def test_solution_adds_the_correct_code():
    first = exercise.load()[0]
    lines = exercise.format_solution(first).splitlines()
    fixed_code = "\n".join(line[1:] for line in lines if line.startswith((" ", "+")))
    assert first.find_mutation().old in fixed_code
