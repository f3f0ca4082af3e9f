"""Tests for the debugging exercises and the command that creates and checks them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from testkit import exercise, mutations


@pytest.mark.parametrize("number", range(1, 31))
def test_every_exercise_can_be_planted(number: int, tmp_path: Path) -> None:
    each = exercise.load()[number - 1]
    bug = each.find_mutation()
    service = mutations.ROOT / each.directory
    assert list((service / "tests").glob(each.where)), each.where
    copy = tmp_path / bug.file
    copy.parent.mkdir(parents=True)
    copy.write_text((service / bug.file).read_text(encoding="utf-8"), encoding="utf-8")
    mutations.apply(bug, tmp_path)
    compile(copy.read_text(encoding="utf-8"), bug.file, "exec")
    assert bug.why not in each.story


def test_a_mistake_is_planted_without_its_name_found_mended_and_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(exercise, "workspace_dir", lambda number: tmp_path / str(number))
    first, bug = exercise.load()[0], exercise.load()[0].find_mutation()
    assert exercise.main(["1"]) == 0
    assert bug.id not in capsys.readouterr().out
    folder = tmp_path / "1" / first.directory
    for file in (tmp_path / "1").rglob("*.toml"):
        assert bug.id not in file.read_text(encoding="utf-8")
    assert exercise.main(["1", "check"]) == 1
    assert "FAILED" in capsys.readouterr().out
    mended = folder / bug.file
    mended.write_text(mended.read_text("utf-8").replace(bug.new, bug.old), "utf-8")
    assert exercise.main(["1", "--check"]) == 0
    assert exercise.main(["1", "solution"]) == 0
    assert bug.why in capsys.readouterr().out
    with pytest.raises(SystemExit, match="already exists"):
        exercise.main(["1"])
    with pytest.raises(SystemExit, match="1 to 30"):
        exercise.main(["31"])


def test_the_lecturers_sheet_has_every_exercise(capsys: pytest.CaptureFixture[str]) -> None:
    assert exercise.main(["sheet"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 32


def test_a_reader_that_is_gone_and_a_narrow_code_page_cause_no_traceback() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb") as nobody:
        done = subprocess.run(
            [sys.executable, "-m", "testkit.exercise", "11", "solution"],
            cwd=mutations.ROOT,
            env={**os.environ, "PYTHONIOENCODING": "ascii"},
            stdout=nobody,
            stderr=subprocess.PIPE,
            check=False,
        )
    assert (done.returncode, done.stderr) == (0, b"")


def test_a_mistyped_word_plants_nothing() -> None:
    with pytest.raises(SystemExit, match="unknown argument 'soluton'"):
        exercise.main(["1", "soluton"])


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
@pytest.mark.parametrize("words", ["7", "7 check", "7 solution", "7 -- --solution"])
def test_make_passes_the_words_on_and_runs_no_other_verb(words: str) -> None:
    command = ["make", "-n", "exercise", *words.split()]
    done = subprocess.run(command, cwd=mutations.ROOT, capture_output=True, text=True, check=True)
    assert f"testkit.exercise {words.replace('-- ', '')}\n" in done.stdout
    assert "ruff" not in done.stdout
