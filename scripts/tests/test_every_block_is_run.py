"""Every block of shell commands or Python code in the manuals is used by a test.

This module scans the test files for calls whose arguments are a literal page name and heading, such
as `run_examples("README.md", "Run")`. To cover a new block, add a test with such a call. PowerShell
blocks need none, because test_powershell.py runs them. The exceptions are the requests in the
services' READMEs, which test_service_readmes.py runs in both shells with `run_section`.

The gate checks only that such a test exists. The release run ends by repeating this module with
`COVERING_TESTS`, the file of the tests that have passed in it. A skipped test then covers nothing.
"""

import ast
import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from scripts.tests.manual_pages import SHELL_LANGUAGES, CodeBlock, all_pages, code_blocks
from scripts.tests.powershell_blocks import collect_blocks
from scripts.tests.sandbox import ROOT

# The functions that tests call to read a page, and the block languages that each one covers.
LANGUAGES_BY_FUNCTION = {
    **dict.fromkeys(("run_examples", "shell_commands", "shell_lines"), SHELL_LANGUAGES),
    **dict.fromkeys(("python_program", "code_blocks"), ("python",)),
    "run_section": (*SHELL_LANGUAGES, "powershell"),
}
DATA_LANGUAGES = ("", "text", "json", "toml", "yaml", "hcl", "mermaid")
LOOKS_LIKE_COMMAND = re.compile(
    r"^ *(\$ |\./|(curl|python3?|pip|make|cd|openssl|export) )", re.MULTILINE
)
# Sections that are tested elsewhere, as (page, heading). An empty heading means the whole page.
TESTED_ELSEWHERE = {
    ("distributed-lock-py/docs/python.md", "Hand a lock to other code"): "test_manual_patterns.py",
    (
        "distributed-lock-py/docs/python.md",
        "Run a thread or a subprocess under a lock",
    ): "test_manual_patterns.py",
    ("docs/data-directories.md", "Recover a lock manager"): "test_operating.py",
    ("docs/data-directories.md", "Raise the fencing tokens"): "test_operating.py",
    ("docs/members.md", "Choose the lock manager's leader"): "test_operating.py",
    ("distributed-lock-py/docs/two-ports.md", ""): "test_operating.py",
    ("cache-py/docs/python.md", ""): "test_manual_examples.py",
}


def find_references(source: str, passed: Collection[str] | None) -> Iterator[tuple[str, str, str]]:
    """Yield each (page, heading, language) that a file of tests refers to.

    If `passed` gives the names of the tests that have passed, the other tests do not count. Helpers
    and fixtures then count if any test has passed.
    """
    for statement in ast.parse(source).body:
        is_function = isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef)
        function = statement.name if is_function else ""
        if passed is not None and not (function in passed if function[:5] == "test_" else passed):
            continue
        for node in ast.walk(statement):
            match node:
                case ast.Call(ast.Name(name) | ast.Attribute(_, name), [ast.Constant(page), *rest]):
                    if all(isinstance(argument, ast.Constant) for argument in rest):
                        heading = rest[0].value if rest else ""
                        for language in LANGUAGES_BY_FUNCTION.get(name, ()):
                            yield page, heading, language


def passed_tests(file_name: str) -> set[str] | None:
    """Return the tests of a file that have passed in the release run, or None in any other run."""
    if "COVERING_TESTS" not in os.environ:
        return None
    lines = Path(os.environ["COVERING_TESTS"]).read_text("utf-8").splitlines()
    return {line.partition("::")[2] for line in lines if f"/{file_name}::" in f"/{line}"}


@pytest.fixture(scope="module")
def references() -> set[tuple[str, str, str]]:
    files = [*ROOT.glob("scripts/tests/test_*.py"), *ROOT.glob("deploy/tests/test_*.py")]
    return {
        reference
        for file in files
        for reference in find_references(
            file.read_text("utf-8"), passed_tests(file.relative_to(ROOT).as_posix())
        )
    }


def enclosing_sections(block: CodeBlock) -> set[tuple[str, str]]:
    """Return the (page, heading) pairs that include a block: its sections and its whole page."""
    return {(block.page, heading) for heading in block.sections}


@pytest.fixture(scope="module")
def unreferenced_blocks(references) -> list[CodeBlock]:
    powershell_texts = {block.text for block in collect_blocks()}

    def is_unreferenced(block: CodeBlock) -> bool:
        if block.language in DATA_LANGUAGES:
            return bool(LOOKS_LIKE_COMMAND.search(block.text))
        if block.language == "powershell" and block.text in powershell_texts:
            return False
        sections = enclosing_sections(block)
        return not any((*section, block.language) in references for section in sections)

    return [block for page in all_pages() for block in code_blocks(page) if is_unreferenced(block)]


def test_every_block_is_tested(unreferenced_blocks):
    untested = [
        f"{block.page}:{block.line} ({block.heading})"
        for block in unreferenced_blocks
        if enclosing_sections(block).isdisjoint(TESTED_ELSEWHERE)
    ]
    assert not untested, "\n".join(untested)


def test_exemptions_are_still_needed(unreferenced_blocks):
    sections = {section for block in unreferenced_blocks for section in enclosing_sections(block)}
    assert set(TESTED_ELSEWHERE) <= sections
    assert [name for name in TESTED_ELSEWHERE.values() if passed_tests(name) == set()] == []


@pytest.mark.parametrize(("passed", "pages"), [(None, "abc"), ({"test_a"}, "ac"), (set(), "")])
def test_skipped_test_covers_no_block(passed, pages):
    source = """
def test_a(): python_program("a")
async def test_b(): python_program("b")
def helper(): python_program("c")
type Page = str
"""
    assert "".join(page for page, _, _ in find_references(source, passed)) == pages


def test_referenced_sections_exist(references):
    """This catches a renamed heading even if the test that refers to it is skipped."""
    blocks = [block for page in all_pages() for block in code_blocks(page)]
    existing = {section for block in blocks for section in enclosing_sections(block)}
    assert sorted({(page, heading) for page, heading, _ in references} - existing) == []
