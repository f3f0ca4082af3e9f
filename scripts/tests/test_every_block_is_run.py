"""No page has a block of commands or of Python that no test takes up.

Tests name pages and sections literally, as in `follow("README.md", "Run")`, and are found by that.
PowerShell blocks need no such call: powershell_blocks.py plays them all. test_links.py checks the links.
"""

import ast
import re

import pytest

from scripts.tests import powershell_blocks
from scripts.tests.manual_pages import SHELL, Fenced, fenced, pages
from scripts.tests.sandbox import ROOT

READERS = {
    **dict.fromkeys(("follow", "commands", "lines"), SHELL),
    **dict.fromkeys(("program", "fenced"), ("python",)),
}
DATA = ("text", "json", "toml", "yaml", "hcl", "mermaid")
COMMAND = re.compile(r"^ *(\$ |\./|(curl|python3?|pip|make|cd|openssl|export) )", re.MULTILINE)
# (page, heading): why no test here names it. An empty heading stands for the whole page.
EXCEPTIONS = {
    ("distributed-lock-py/docs/operating.md", ""): "the lock's test_operating.py plays all of it",
    ("cache-py/docs/python.md", ""): "the cache's test_manual_examples.py runs its programs",
}


@pytest.fixture(scope="module")
def named() -> set[tuple[str, str, str]]:
    """Each (page, heading, language) that a test asks for."""
    found = set()
    for file in [*ROOT.glob("scripts/tests/test_*.py"), *ROOT.glob("deploy/tests/test_*.py")]:
        source = file.read_text(encoding="utf-8")
        if not re.search(r"^from scripts\.tests\.(reader|pages) ", source, re.MULTILINE):
            continue
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(ast.Name(name) | ast.Attribute(_, name), [ast.Constant(page), *rest]):
                    if all(isinstance(each, ast.Constant) for each in rest):
                        heading = rest[0].value if rest else ""
                        found |= {(page, heading, language) for language in READERS.get(name, ())}
    return found


def sections(block: Fenced) -> set[tuple[str, str]]:
    return {(block.page, block.heading), (block.page, "")}


@pytest.fixture(scope="module")
def not_run(named) -> list[Fenced]:
    played = {block.text for block in powershell_blocks.blocks()}

    def is_missed(block: Fenced) -> bool:
        if block.language in ("", *DATA):
            return bool(COMMAND.search(block.text))
        if block.language == "powershell":
            return block.text not in played
        return not any((*section, block.language) in named for section in sections(block))

    return [block for page in pages() for block in fenced(page) if is_missed(block)]


def test_every_block_has_a_test_or_a_reason(not_run):
    left = [block for block in not_run if sections(block).isdisjoint(EXCEPTIONS)]
    assert not left, "\n".join(f"{each.page}:{each.line} ({each.heading})" for each in left)


def test_every_exception_is_still_needed(not_run):
    assert set(EXCEPTIONS) <= {section for block in not_run for section in sections(block)}


def test_what_tests_name_is_there_even_if_they_are_skipped(named):
    there = {section for page in pages() for block in fenced(page) for section in sections(block)}
    assert {(page, heading) for page, heading, _ in named} <= there


@pytest.mark.parametrize("page", ["README.md", "README.id.md"])
def test_the_pictures_of_the_first_screen_are_there(page):
    pictures = re.findall(r'src(?:set)?="([^"]+)"', (ROOT / page).read_text(encoding="utf-8"))
    assert pictures
    assert all((ROOT / each).is_file() for each in pictures)
