"""Reading and writing `.env` and JSON files of secrets.

Error messages name the line but never quote it, because it may contain a secret.
"""

import io
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import msgspec
from dotenv.parser import Binding, parse_stream

from secure_store.cli.client.foreign_formats import describe_foreign_format
from secure_store.vendor.nodekit.formats import encoding
from secure_store.vendor.nodekit.formats.json_codec import decode_raw_fields

_PLAIN_NAME = re.compile(r"[\w./:@+-]+")
# What python-dotenv expands, even in single quotes. The name may be empty.
_DOTENV_VARIABLE = re.compile(r"\$\{[^}:]*(:-[^}]*)?\}")
_JSON_TOKEN = re.compile(r'("(?:[^"\\]|\\.)*")(\s*:)?|[{}\[\]\n]')
# What a shell expands outside single quotes: `${NAME}`, `$NAME`, `$(command)` and backticks.
_REFERENCE = re.compile(r"\$\{\w[^}]*\}|\$[A-Za-z_]|\$\(|`[^`]+`")
_BASE64_AT_END = re.compile(r"(?<![\w+/-])[\w+/-]{32,}\Z", re.ASCII)
# The last line of wrapped base64. The bits of its last character that encode nothing are zero.
_PADDED_BASE64 = re.compile(
    r"(?:[\w+/-]{4})*(?:[\w+/-][AQgw]==|[\w+/-]{2}[AEIMQUYcgkosw048]=)", re.ASCII
)
_BASE64_WIDTHS = (60, 64, 76)  # Ruby, OpenSSL and MIME.
# In double quotes, the `\t` of `C:\temp` is a tab.
_DAMAGED_WINDOWS_PATH = re.compile(r"[A-Za-z]:(?:\\.*)?[\a\b\f\n\r\t\v]")
# Word processors replace straight quotes, and Node's dotenv also accepts backticks. python-dotenv
# would make them part of the value.
_FOREIGN_QUOTES = "\u201c\u201d\u201e\u2018\u2019`"
_CIPHERTEXT_PREFIXES = ("ENC[AES256_GCM,", "encrypted:")  # Of sops and dotenvx.


class FileError(ValueError):
    """A file cannot be imported. The message starts with the line, if the problem has one."""


@dataclass(frozen=True, slots=True)
class FileEntry:
    """One secret in a file. `value` is JSON text."""

    name: str
    value: msgspec.Raw
    line: int
    warning: str = ""


def parse(data: bytes) -> list[FileEntry]:
    """Parse a `.env` or JSON file in any Unicode encoding, or raise `FileError`."""
    try:
        text = encoding.decode(data)
    except encoding.TextError as e:
        raise FileError(f"the file is {e}") from None
    # Concatenating files leaves byte order marks at the start of lines, and DOS ends with Ctrl-Z.
    text = re.sub(r"\r\n?", "\n", text).replace("\n\ufeff", "\n").lstrip("\ufeff").rstrip("\x1a")
    is_json = text.lstrip().startswith(("{", "["))
    entries: dict[str, FileEntry] = {}
    for entry in _parse_json(text) if is_json else _parse_dotenv(text):
        first = entries.setdefault(entry.name, entry)
        if first.value != entry.value:
            raise FileError(
                f"line {entry.line}: {entry.name} already has another value in line {first.line}"
            )
    if not entries:
        raise FileError("the file contains no secrets")
    if problem := describe_foreign_format({e.name: bytes(e.value) for e in entries.values()}):
        raise FileError(problem)
    return list(entries.values())


def _parse_dotenv(text: str) -> Iterator[FileEntry]:
    lines = text.split("\n")
    for binding in parse_stream(io.StringIO(text)):
        if binding.error or binding.key is not None:  # Anything else is a comment or is blank.
            entry = _to_entry(binding)
            if entry.line > 1 and _continues_base64(*lines[entry.line - 2 : entry.line]):
                raise FileError(
                    f"line {entry.line}: it seems to continue the base64 value in line "
                    f"{entry.line - 1}: join the lines, or put the value in quotes. If the line is "
                    'a separate secret, write it as NAME=""'
                )
            if _is_bare_base64(lines[entry.line - 1].strip()):
                raise FileError(
                    f"line {entry.line}: it seems to be a base64 value without a name: put it on "
                    'the same line as its NAME=. If the line is a name, write it as NAME=""'
                )
            yield entry


def _is_bare_base64(line: str) -> bool:
    """Return whether a whole line is padded base64 that is too long and random to be `NAME=`."""
    is_long = len(line) >= 16 if line.endswith("==") else len(line) >= 44 and "_" not in line
    has_mixed_case = line not in (line.upper(), line.lower())
    return is_long and has_mixed_case and _PADDED_BASE64.fullmatch(line) is not None


def _continues_base64(previous_line: str, line: str) -> bool:
    """Return whether a line is the end of wrapped base64, whose padding looks like `NAME=`."""
    head = _BASE64_AT_END.search(previous_line.partition("=")[2].strip())
    line = line.strip()
    if head is None or previous_line.lstrip().startswith("#") or not line.endswith("="):
        return False
    if re.fullmatch(r"[0-9a-f]+|[0-9A-F]+", head[0]) or re.fullmatch(r"[A-Z]+_[A-Z0-9_]+=", line):
        return False  # The value is hexadecimal, or the line is an ordinary name.
    if len(head[0]) in _BASE64_WIDTHS:
        return _PADDED_BASE64.fullmatch(line) is not None
    # An editor wraps at any column, so the line itself must look random.
    is_random = line.endswith("==") or (
        len(line) >= 16 and line not in (line.upper(), line.lower())
    )
    return is_random and _PADDED_BASE64.fullmatch(head[0] + line) is not None


def _to_entry(binding: Binding) -> FileEntry:
    source = binding.original.string.lstrip()
    # The parser counts the blank lines before an assignment as part of it.
    line = binding.original.line + binding.original.string.removesuffix(source).count("\n")
    name, value = binding.key, binding.value
    if source.startswith(("//", "/*", "```")) and value is None:
        raise FileError(f"line {line}: remove this comment or Markdown fence")
    if name is None or value is None:
        raise FileError(f"line {line}: expected NAME=VALUE, with matching quotes around the value")
    if "\0" in source:
        raise FileError(f"line {line}: it contains NUL characters, so the file may mix encodings")
    if not (_PLAIN_NAME.fullmatch(name) or f"'{name}'" in source):
        raise FileError(f"line {line}: the name has unusual characters: put it in single quotes")
    opening_quote = source.partition("=")[2].lstrip()[:1]
    if len(value) > 1 and opening_quote in _FOREIGN_QUOTES and value[-1] in _FOREIGN_QUOTES:
        raise FileError(f"line {line}: the value of {name} needs straight quotes (\" or ')")
    warning = ""
    if value.startswith(_CIPHERTEXT_PREFIXES):
        warning = f"line {line}: {name} is stored as written, although it seems to be encrypted"
    elif opening_quote not in ("'", '"') and (reading := _describe_ambiguity(source, name, value)):
        warning = (
            f"line {line}: {name} is stored {reading}: put the value in quotes, or import JSON, "
            "such as the output of `sops -d --output-type json`"
        )
    elif opening_quote != "'" and _REFERENCE.search(value):
        warning = (
            f"line {line}: {name} is stored as written, without expanding variables or commands"
        )
    elif opening_quote == '"' and _DAMAGED_WINDOWS_PATH.match(value):
        warning = (
            f"line {line}: a backslash in {name} became a control character: if the value is a "
            "Windows path, put it in single quotes"
        )
    return FileEntry(name, msgspec.Raw(msgspec.json.encode(value)), line, warning)


def _describe_ambiguity(source: str, name: str, value: str) -> str:
    r"""Return how an unquoted value was read if other tools read it differently, or else "".

    For sops, Docker and `env`, the value is the whole rest of the line. sops also writes a line
    break as `\n`.
    """
    if not source.startswith(f"{name}="):  # Those tools write neither `export` nor spaces.
        return ""
    rest = source.partition("=")[2].removesuffix("\n")
    if rest.strip() != value:
        return "without the text from # on, which counts as a comment"
    if r"\n" in value:
        return r"with \n as two characters, not as a line break"
    return "" if rest == value else "without its surrounding spaces"


def _parse_json(text: str) -> Iterator[FileEntry]:
    try:
        json.loads(text, parse_int=str)  # Unlike msgspec, this reports the line of an error.
        members = decode_raw_fields(text)
    except json.JSONDecodeError as e:
        raise FileError(f"line {e.lineno}: invalid JSON: {e.msg} (column {e.colno})") from None
    except msgspec.ValidationError:
        line = text.count("\n", 0, text.index("[")) + 1
        raise FileError(
            f'line {line}: expected a JSON object such as {{"NAME": "value"}}, or NAME=VALUE lines'
        ) from None
    except (msgspec.DecodeError, RecursionError) as e:
        position = re.search(r"\(byte (\d+)\)", str(e))
        line = text.encode().count(b"\n", 0, int(position[1]) if position else 0) + 1
        raise FileError(
            f"line {line}: unsupported JSON, such as NaN, Infinity or very deep nesting"
        ) from None
    for name, line in _member_lines(text).items():
        yield FileEntry(name, members[name].copy(), line)


def _member_lines(text: str) -> dict[str, int]:
    """Return the line of each member of a valid JSON object. Reject duplicates at any depth."""
    line = 1
    open_containers: list[dict[str, int]] = []
    members: dict[str, int] = {}
    for token in _JSON_TOKEN.finditer(text):
        if token[0] in "{[":
            open_containers.append({})
        elif token[0] in "}]":
            members = open_containers.pop()
        elif token[2]:
            name = json.loads(token[1])
            if name in open_containers[-1]:
                first_line = open_containers[-1][name]
                raise FileError(f"line {line}: {name} already has a value in line {first_line}")
            open_containers[-1][name] = line
        line += token[0].count("\n")
    return members


def format_json(secrets: Mapping[str, msgspec.Raw]) -> str:
    """Return a JSON file that `parse` reads back exactly."""
    return msgspec.json.format(msgspec.json.encode(secrets)).decode() + "\n"


def format_dotenv_line(name: str, value: str) -> str:
    """Return one line of a `.env` file, or raise `FileError` if that format cannot hold it."""
    if "'" in name or "=" in name or not name or "\0" in value:
        raise FileError("a .env file cannot hold this name or value")
    if not _PLAIN_NAME.fullmatch(name):
        name = f"'{name}'"
    # Dotenv parsers and shells agree on single quotes, apart from escapes and `${...}`.
    if not re.search(r"['\r\ufeff]|\\(\\|\Z)", value):
        return f"{name}='{value}'\n"
    escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\r", "\\r")
    # `parse` would drop a byte order mark at the start of a line.
    return '{}="{}"\n'.format(name, escaped.replace("\n\ufeff", "\\n\ufeff"))


def is_expanded_by_dotenv(value: str) -> bool:
    """Return whether python-dotenv would substitute part of a value, however it is quoted."""
    return _DOTENV_VARIABLE.search(value) is not None


def is_expanded_by_shell(line: str) -> bool:
    """Return whether a shell would substitute part of a line from `format_dotenv_line`."""
    return line.endswith('"\n') and ("$" in line or "`" in line)
