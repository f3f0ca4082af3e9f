"""Find the Markdown pages of the repository and extract the examples from their code blocks.

Pages are identified by their path relative to the repository root. Where a function takes a
heading, it selects that `##` or `###` section, and an empty heading selects the whole page.
"""

import re
from dataclasses import dataclass

from scripts.tests.sandbox import ROOT

SHELL_LANGUAGES = ("sh", "bash")
# Commands that are skipped because the tests provide their own directory and environment.
_SETUP_COMMANDS = ("cd ", "pip ", "python -m venv ", "python3 -m venv ", ". .venv/bin/activate")
_HEADING_OR_BLOCK = re.compile(
    r"^(?P<level>#{1,3}) (?P<heading>[^\n]*)$|^ *```(?P<language>\w*)\n(?P<code>.*?)^ *```$",
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True)
class CodeBlock:
    """A fenced code block. Before the first `##` section, `heading` is the title of the page."""

    page: str
    line: int
    heading: str
    subheading: str
    language: str
    text: str

    @property
    def sections(self) -> set[str]:
        """The headings that select this block. The empty one stands for the whole page."""
        return {"", self.heading, self.subheading}


def all_pages() -> list[str]:
    """Return the paths of all Markdown pages outside hidden directories."""
    pages = list(ROOT.glob("*.md"))
    for directory in ROOT.iterdir():
        if directory.is_dir() and not directory.name.startswith("."):
            pages += (
                page
                for page in directory.rglob("*.md")
                if ".venv" not in page.relative_to(ROOT).parts
            )
    return sorted(page.relative_to(ROOT).as_posix() for page in pages)


def code_blocks(page: str, section: str = "") -> list[CodeBlock]:
    """Return the code blocks of a section in order. Blocks inside list items are dedented."""
    text = (ROOT / page).read_text(encoding="utf-8")
    heading, subheading, blocks = "", "", []
    for match in _HEADING_OR_BLOCK.finditer(text):
        if match["level"] == "###":
            subheading = match["heading"]
        elif match["level"]:
            heading, subheading = match["heading"], ""
        else:
            line = text.count("\n", 0, match.start()) + 1
            indent = match[0].index("`")
            code = re.sub(rf"^ {{0,{indent}}}", "", match["code"], flags=re.MULTILINE)
            blocks.append(CodeBlock(page, line, heading, subheading, match["language"], code))
    return [block for block in blocks if section in block.sections]


def python_program(page: str, heading: str = "") -> str:
    """Return the Python blocks of a section joined into one program."""
    blocks = code_blocks(page, heading)
    return "\n".join(block.text for block in blocks if block.language == "python")


def _shell_blocks(page: str, heading: str) -> list[str]:
    section = code_blocks(page, heading)
    blocks = [block.text for block in section if block.language in SHELL_LANGUAGES]
    assert blocks, f"no shell blocks in {page} {heading}"
    return blocks


def shell_lines(page: str, heading: str = "") -> list[str]:
    """Return the non-empty lines of the shell blocks, with comments removed."""
    lines = "".join(_shell_blocks(page, heading)).splitlines()
    return [code for line in lines if (code := re.sub(r"(^|\s+)#.*", "", line))]


def shell_commands(page: str, heading: str = "") -> list[tuple[str, str]]:
    """Return each command together with its expected response.

    The expected response is the JSON shown in a comment below the command, or "" if there is none.
    """
    commands = parse_commands("".join(_shell_blocks(page, heading)))
    assert commands, f"no commands in {page} {heading}"
    return commands


def parse_commands(text: str) -> list[tuple[str, str]]:
    """Return the commands and expected responses in the text of a shell block."""
    commands: list[tuple[str, str]] = []
    # A line continues after a backslash or after the opening bracket of a JSON array.
    joined = text.replace("\\\n", "").replace("[\n", "[")
    for line in map(str.strip, joined.splitlines()):
        if response := re.match(r"#\s+(?:\d{3} )?(\{.*\})", line):
            commands[-1] = commands[-1][0], response[1]
        # A bare `pytest` would run this suite recursively. test_plain_pytest.py covers it.
        elif line not in ("", "pytest") and not line.startswith(("#", *_SETUP_COMMANDS)):
            commands.append((line, ""))
    return commands


def matches_example(output: str, example: str) -> bool:
    """Return whether `output` equals `example`, in which "…" matches any text."""
    pattern = ".*".join(re.escape(part) for part in example.split("…"))
    return re.fullmatch(pattern, output.strip()) is not None
