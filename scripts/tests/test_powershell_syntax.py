"""Static checks of the PowerShell scripts and examples, which need no installed PowerShell."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.tests.manual_pages import all_pages, code_blocks
from scripts.tests.sandbox import SCRIPTS

pytestmark = pytest.mark.full

POWERSHELL_SCRIPTS = sorted(SCRIPTS.glob("*.ps1"))


def syntax_errors(source: bytes) -> Iterator[str]:
    """Yield "line: problem" for each error that tree-sitter's PowerShell grammar finds."""
    tree_sitter = pytest.importorskip("tree_sitter")
    grammar = pytest.importorskip("tree_sitter_powershell")
    parser = tree_sitter.Parser(tree_sitter.Language(grammar.language()))
    pending = [parser.parse(source).root_node]
    while pending:
        node = pending.pop()
        if node.is_missing:
            yield f"{node.start_point[0] + 1}: missing {node.type}"
        elif node.type == "ERROR":
            text = source[node.start_byte : node.end_byte][:60].decode(errors="replace")
            yield f"{node.start_point[0] + 1}: cannot be parsed: {text}"
        pending += node.children


@pytest.mark.parametrize("path", POWERSHELL_SCRIPTS, ids=lambda path: path.name)
def test_script_parses(path: Path) -> None:
    assert list(syntax_errors(path.read_bytes())) == []


@pytest.mark.parametrize("source", ["if ($x) { 1 ", "$x = (1 +", "try { 1 }\n}", "$x = @{ a 1 }"])
def test_grammar_detects_syntax_errors(source: str) -> None:
    assert list(syntax_errors(source.encode())) != []


@pytest.mark.parametrize("path", POWERSHELL_SCRIPTS, ids=lambda path: path.name)
def test_script_is_ascii(path: Path) -> None:
    """Windows PowerShell 5.1 decodes a file without a byte order mark with the system code page."""
    assert path.read_bytes().isascii()


def test_examples_avoid_what_windows_powershell_rejects() -> None:
    for block in (block for page in all_pages() for block in code_blocks(page)):
        # The default execution policy blocks this script.
        assert "Activate.ps1" not in block.text, block
        if block.language == "powershell":
            # Version 5.1 has no pipeline chain operators, and its `curl` is an alias.
            assert not re.search(r"&&|\|\||\bcurl ", block.text), block
            # Without -UseBasicParsing, it prompts for confirmation.
            request_count = block.text.count("Invoke-WebRequest")
            assert block.text.count("-UseBasicParsing") == request_count, block
