"""The pages of the manual, and the fenced blocks in them."""

from __future__ import annotations

import re
from dataclasses import dataclass

from scripts.tests.sandbox import ROOT

SHELL = ("sh", "bash")
_PART = re.compile(r"^##? ([^\n]*)$|^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Fenced:
    """A block; `heading` is that of its `##` section, or the title before the first."""

    page: str
    line: int
    heading: str
    language: str
    text: str


def pages() -> list[str]:
    """Every page, by its path from the top of the repository."""
    folders = [each for each in ROOT.iterdir() if each.is_dir() and each.name[0] != "."]
    found = [*ROOT.glob("*.md"), *(page for folder in folders for page in folder.rglob("*.md"))]
    return sorted(page.relative_to(ROOT).as_posix() for page in found)


def fenced(page: str) -> list[Fenced]:
    """The blocks of a page, in their order."""
    text = (ROOT / page).read_text(encoding="utf-8")
    heading, found = "", []
    for part in _PART.finditer(text):
        if part[1]:
            heading = part[1]
        else:
            line = text.count("\n", 0, part.start()) + 1
            found.append(Fenced(page, line, heading, part[2], part[3]))
    return found


def program(page: str) -> str:
    """The Python blocks of a page, as one program."""
    return "\n".join(block.text for block in fenced(page) if block.language == "python")
