"""Reading and writing `.env` and JSON files of secrets.

python-dotenv alone decides how a line is read. `.env` has no specification, so the checks here
reject a line that its author may have meant differently. They never change a value.

Error messages name the line but never quote it, because it may contain a secret.
"""

import io
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import msgspec
from dotenv.parser import Binding, parse_stream

from secure_store.vendor.nodekit.formats import encoding, strict_json

_LINE_ENDING = re.compile(r"\r\n?|\n")
_PLAIN_NAME = re.compile(r"[\w.:@+-]+(/[\w.:@+-]+)*")
# The last line of wrapped base64 parses as `NAME=`, which would put part of a secret into a key.
_PADDED_BASE64 = re.compile(
    r"([A-Za-z0-9+/]{4})*[A-Za-z0-9+/]([AQgw]==|[A-Za-z0-9+/][AEIMQUYcgkosw048]=)"
)
_USE_JSON = "Alternatively, import JSON, which is exact"
# Each pattern matches the text after the `=` of a line on which readers disagree.
_DISPUTED_VALUES = {
    # Word processors replace straight quotes, and Node's dotenv also accepts backticks.
    r"\s*[\u2018-\u201e`]": "needs straight quotes (\" or ')",
    r"\s*'([^'\\]|\\[^'\\])*\\['\\]": (
        r"has \\ or \' in single quotes, which only some tools unescape: write it without quotes"
    ),
    r'\s*"([^"\\]|\\[n"\\])*\\[^n"\\]': (
        r"has a backslash in double quotes that is not part of \n, \" or \\: use single quotes to "
        "keep the text"
    ),
    r'\s*"[A-Za-z]:(\\\\[^"\\]*)*\\n': (
        r"is a Windows path whose \n would become a line break: use single quotes"
    ),
    r"""\s*+("([^"\\]|\\.)*|[^'"].*)?\$\{""": (
        "contains ${...}, which only some tools expand: write the value out, or use single quotes "
        "to keep the text"
    ),
    # sops writes a line break as \n, but a Windows path means the two characters.
    r"""(?!\s*(['"]|[A-Za-z]:\\|\\\\)).*\\n""": (
        r"contains \n: use double quotes for a line break, or single quotes to keep the text"
    ),
}
# What would need an escape in each kind of quotes, for a dotenv library or a shell. The libraries
# also convert line endings, python-dotenv expands `${...}` in any quotes, and `parse` rejects a
# byte order mark.
_UNSAFE_IN_QUOTES = {
    "'": re.compile(r"[\0\r\ufeff]|\\(\\|\Z)|\$\{"),
    '"': re.compile(r'[\0\r\ufeff\\"$`]'),
}


class FileError(ValueError):
    """A file cannot be imported, or cannot hold a secret."""


@dataclass(frozen=True, slots=True)
class FileEntry:
    """One secret in a file. `value` is JSON text. `line` is 0 in a JSON file."""

    name: str
    value: msgspec.Raw
    line: int = 0

    @property
    def location(self) -> str:
        """The start of a message about this entry."""
        return f"line {self.line}: " if self.line else ""


def parse(data: bytes) -> list[FileEntry]:
    """Parse a `.env` or JSON file in any Unicode encoding, or raise `FileError`."""
    try:
        text = encoding.decode(data).rstrip("\x1a")  # Windows' `copy` appends Ctrl-Z.
    except encoding.TextError as e:
        raise FileError(f"the file is {e}") from None
    is_json = text.lstrip("\ufeff").lstrip().startswith(("{", "["))
    entries: dict[str, FileEntry] = {}
    for entry in _parse_json(text) if is_json else _parse_dotenv(text):
        first = entries.setdefault(entry.name, entry)
        if first.value != entry.value:
            raise FileError(
                f"line {entry.line}: {entry.name} already has another value in line {first.line}"
            )
    if not entries:
        raise FileError("the file contains no secrets")
    return list(entries.values())


def _parse_json(text: str) -> list[FileEntry]:
    try:
        members = strict_json.decode(text.encode(), dict[str, msgspec.Raw])
    except (ValueError, RecursionError) as e:
        raise FileError(f'expected a JSON object such as {{"NAME": "value"}}: {e}') from None
    return [FileEntry(name, value) for name, value in members.items()]


def _parse_dotenv(text: str) -> Iterator[FileEntry]:
    endings = ["", *_LINE_ENDING.findall(text)]
    for binding in parse_stream(io.StringIO(text, newline=None)):
        if binding.error or binding.key is not None:  # Anything else is a comment or is blank.
            source = binding.original.string.strip("\n").lstrip()
            # The parser counts the blank lines before an assignment as part of it.
            line = binding.original.line + binding.original.string.partition(source)[0].count("\n")
            # A carriage return in quotes is dropped, which is right only if it is a line ending.
            own_endings = endings[line : line + source.count("\n") + 1]
            if any(ending not in ("\n", own_endings[-1]) for ending in own_endings):
                raise FileError(
                    f"line {line}: a carriage return may belong to the value, because the line "
                    f"endings differ: save the file with one kind. {_USE_JSON}"
                )
            yield _to_entry(binding, source, line)


def _to_entry(binding: Binding, source: str, line: int) -> FileEntry:
    name, value = binding.key, binding.value
    left, _, right = source.partition("=")
    if "\0" in source or "\ufeff" in source:
        raise FileError(
            f"line {line}: it contains NUL or a byte order mark, as if files had been joined: "
            "import each file separately"
        )
    if name is None or value is None:
        raise FileError(f"line {line}: expected NAME=VALUE with matching quotes, or a # comment")
    if _PADDED_BASE64.fullmatch(source.rstrip()):
        raise FileError(
            f"line {line}: it is both base64 and a name without a value: join it to the previous "
            'line, or write the name as NAME=""'
        )
    if not (_PLAIN_NAME.fullmatch(name) or f"'{name}'" in left):
        raise FileError(f"line {line}: the name has unusual characters: put it in single quotes")
    subject = f"line {line}: the value of {name}"
    for pattern, problem in _DISPUTED_VALUES.items():
        if re.match(pattern, right, re.DOTALL):
            raise FileError(f"{subject} {problem}. {_USE_JSON}")
    quote = right.lstrip()[:1]
    # For sops and Docker, the value is the whole rest of the line. They accept neither `export`
    # nor a space before the `=`, so only tools that agree with python-dotenv read such a line.
    if left == name and quote not in ("'", '"') and value != right:
        raise FileError(
            f"{subject} has a comment or spaces beside it, which some tools take for part of the "
            f"value: remove them, or put the value in quotes. {_USE_JSON}"
        )
    return FileEntry(name, msgspec.Raw(msgspec.json.encode(value)), line)


def format_json(secrets: Mapping[str, msgspec.Raw]) -> str:
    """Return a JSON file that `parse` reads back exactly."""
    return msgspec.json.format(msgspec.json.encode(secrets)).decode() + "\n"


def format_dotenv_line(name: str, value: str) -> str:
    """Return a `.env` line whose value needs no escape, or raise `FileError`."""
    quote = '"' if "'" in value else "'"
    if "'" in name or "=" in name or not name:
        raise FileError("a .env file cannot hold this name")
    if _UNSAFE_IN_QUOTES[quote].search(value):
        raise FileError("some readers of .env files would change or reject this value")
    left = name if _PLAIN_NAME.fullmatch(name) else f"'{name}'"
    return f"{left}={quote}{value}{quote}\n"
