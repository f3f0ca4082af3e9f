"""Every link in the manuals leads to a file of this repository, and to a heading in it."""

from __future__ import annotations

import io
import re
import subprocess
import sys
from pathlib import Path

import pytest

import faults
from catalogue import chosen
from scripts.tests.sandbox import ROOT
from testkit import story

FOLDERS = [each for each in ROOT.iterdir() if each.is_dir() and each.name[0] != "."]
PAGES = sorted([*ROOT.glob("*.md"), *(page for each in FOLDERS for page in each.rglob("*.md"))])
FENCED = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """As a forge makes them of headings."""
    text = FENCED.sub("", page.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", each.lower()).replace(" ", "-") for each in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_every_link_leads_somewhere(page: Path) -> None:
    text = FENCED.sub("", page.read_text(encoding="utf-8"))
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"[a-z]+:", link):
            continue
        place, _, anchor = link.partition("#")
        target = (page.parent / place).resolve() if place else page
        assert target.exists(), f"{link}: there is no such file"
        if anchor:
            assert anchor in anchors(target), f"{link}: there is no such heading"


@pytest.mark.parametrize("page", [each for each in PAGES if each.name.startswith("LEARN")])
def test_the_tour_names_what_is_there(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    stops = re.findall(r"\[`(\w+)`\]\(([\w./-]+\.py)\)", text)
    assert len(stops) >= 20
    for name, file in stops:
        code = (page.parent / file).read_text(encoding="utf-8")
        assert re.search(rf"^\s*(async )?(def|class) {name}\b", code, re.MULTILINE), (name, file)


def commands(page: str) -> list[str]:
    blocks = FENCED.findall((ROOT / page).read_text(encoding="utf-8"))
    lines = [
        line for each in blocks if each.startswith("```bash") for line in each.split("\n")[1:-1]
    ]
    return [line.partition("#")[0].strip() for line in lines]


@pytest.mark.parametrize("page", ["LEARN.md", "LEARN.id.md"])
def test_each_stop_of_the_tour_has_a_command_and_a_question(page: str) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")
    whole = re.findall(r"^\*\*(\d+)\. .*\n\n```bash\n[^`]+```\n\n\*.+\*$", text, re.MULTILINE)
    assert whole == [str(number) for number in range(1, 21)]
    assert commands(page) == commands("LEARN.md")


@pytest.mark.parametrize(
    "line", dict.fromkeys(commands("LEARN.md") + commands("docs/classroom.md"))
)
def test_what_the_tour_runs_passes(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of the scripts only the arguments: they, and the tests that they name, run anyway."""
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    words = [str(tmp_path / "page") if word.endswith(".html") else word for word in line.split()]
    match words:
        case [".venv/bin/python", "-m", "testkit.story", *rest] | ["make", "story", *rest]:
            assert story.main(rest) == 0
        case [".venv/bin/python", *rest]:
            command = [sys.executable, *rest]
            done = subprocess.run(command, cwd=ROOT, input=b"", capture_output=True, check=False)
            assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
        case ["./scripts/test.sh", file, "-vv"]:
            assert (ROOT / file).is_file()
        case ["./scripts/break.sh", *rest]:
            assert faults.parse(rest).fault == rest[1]
        case ["./scripts/start.sh", service, "--classroom"] | ["./scripts/stop.sh", service]:
            assert chosen(service)
        case _:
            pytest.fail(f"no test knows this command: {line}")
