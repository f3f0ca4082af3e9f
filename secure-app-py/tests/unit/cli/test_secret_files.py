"""Tests of reading and writing `.env` and JSON files."""

import base64
import json
import textwrap
from random import Random

import pytest

from secure_store.cli.client.secret_files import FileError, parse

DOTENV = """# A comment

export PLAIN=one two # trailing comment
SINGLE='$not ${expanded} # text' # trailing comment
DOUBLE = "two\\nlines"
SPACED = 1
EMPTY=
PEM="line 1
line 2
"
URL=postgres://ana:p#ss@db/x?a=b
"""
SECRETS = {
    "PLAIN": "one two",
    "SINGLE": "$not ${expanded} # text",
    "DOUBLE": "two\nlines",
    "SPACED": "1",
    "EMPTY": "",
    "PEM": "line 1\nline 2\n",
    "URL": "postgres://ana:p#ss@db/x?a=b",
}


def parse_values(data: bytes) -> dict[str, object]:
    return {entry.name: json.loads(bytes(entry.value)) for entry in parse(data)}


@pytest.mark.parametrize("text", [DOTENV, json.dumps(SECRETS, indent=2)], ids=["env", "json"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_encoding_and_line_endings_do_not_matter(text: str, newline: str, encoding: str) -> None:
    assert parse_values(text.replace("\n", newline).encode(encoding)) == SECRETS


def test_name_may_repeat_its_value() -> None:
    assert parse_values(b"A=1\nA='1'\nB=2\n\x1a") == {"A": "1", "B": "2"}


def test_json_numbers_keep_their_digits() -> None:
    [entry] = parse(b'{"n": 1.10}')
    assert bytes(entry.value) == b"1.10"


@pytest.mark.parametrize(
    ("text", "value"),
    [
        (r'"C:\\temp\\new"', r"C:\temp\new"),
        (r"'C:\temp\new'", r"C:\temp\new"),
        (r"C:\temp\new", r"C:\temp\new"),
        (r"\\nas\new", r"\\nas\new"),
        (r"""  "it's \"on\"\n" # C:\temp ${A}""", 'it\'s "on"\n'),
        ("' a # b '", " a # b "),
        ("a#b c", "a#b c"),
        ('"a\nb"\r', "a\nb"),
    ],
)
def test_undisputed_value_is_read(text: str, value: str) -> None:
    assert parse_values(f"A={text}\n".encode()) == {"A": value}


@pytest.mark.parametrize(
    "text",
    [
        r'"hunter2\tz\vq"',
        r'"hunter2\d"',
        r'"hunter2\r"',
        r'''"hunter2\'s"''',
        '"hunter2\\\nmore"',
        r'"C:\new\\hunter2"',
        r'"C:\\hunter2\new"',
        r"'^hunter2\\d$'",
        r"'hunter2\'s'",
        "`hunter2\nC=`",
        "${A}hunter2",
        "hunter2${A}",
        '"hunter2${A:-x}"',
        "hunter2 #2",
        " #hunter2",
        r"BEGIN\nhunter2\n",
        " hunter2",
        "hunter2 ",
        "hunter2\u00a0",
        "'hunter2\r2'",
    ],
)
def test_disputed_value_is_rejected(text: str) -> None:
    with pytest.raises(FileError, match=r"line 3: .*JSON") as error:
        parse(f"A=1\n\nB={text}\n".encode())
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize("width", [60, 64, 76])
@pytest.mark.parametrize("size", [58, 59, 64, 65, 80])
@pytest.mark.parametrize("prefix", ["", "base64:"])
def test_wrapped_base64_is_rejected(width: int, size: int, prefix: str) -> None:
    random = Random(size)
    for _ in range(50):
        lines = textwrap.wrap(base64.b64encode(random.randbytes(size)).decode(), width)
        value = prefix + "\n".join(lines)
        with pytest.raises(FileError, match="line 3") as error:
            parse(f"A=1\nKEY={value}\nB=2\n".encode())
        assert lines[1] not in str(error.value)
        assert parse_values(f'KEY="{value}"'.encode()) == {"KEY": value}


@pytest.mark.parametrize("size", [16, 32, 64])
def test_base64_on_a_line_of_its_own_is_rejected(size: int) -> None:
    with pytest.raises(FileError, match="line 2"):
        parse(b"API_KEY=\n" + base64.b64encode(Random(size).randbytes(size)))


@pytest.mark.parametrize("value", ["0f" * 32, "Zm9v" * 16, "Zm9v" * 10, "short"])
@pytest.mark.parametrize("line", ["DEBUG=", "API_KEY=", "PASSWORD=", "URL=", 'KEY=""'])
def test_empty_value_may_follow_a_long_one(value: str, line: str) -> None:
    assert list(parse_values(f"A={value}\n{line}\n".encode()).values()) == [value, ""]


@pytest.mark.parametrize("value", ["$HOME/x", "$(cat key.pem)", "a`date`b"])
def test_shell_substitution_is_stored_as_written(value: str) -> None:
    values = parse_values(f"A={value}\nB=\"{value}\"\nC='{value}'\n".encode())
    assert values == dict.fromkeys("ABC", value)


@pytest.mark.parametrize(
    "data",
    [
        b"A=1\n\nhunter2\n",
        b'A=1\n\nB="hunter2\nC=3\n',
        b'A=1\n# comment\nB="hunter2\nC="3"\n',
        b"A=1\n\nB: hunter2\n",
        b"A=1\n\n$env:B=hunter2\n",
        b"A=1\n\nA=hunter2\n",
        b"A=1\n\nB=hunter2\xe9\n",
        "A=1\n\nB=\u201chunter2\u201d\n".encode(),
        b"A=1\nB=2\n" + "C=hunter2\n".encode("utf-16-le"),
        b'{\n"A": 1,\n"B": hunter2}',
        b'{\n"A": 1,\n"B": NaN}',
        "A=1\n\nB=hunter2\ufeffC=3\n".encode(),
        b"A=1\n\n//B=hunter2\n",
        "A=1\n\n\ufeffB=hunter2\n".encode(),
    ],
)
def test_error_names_the_line_without_quoting_it(data: bytes) -> None:
    with pytest.raises(FileError, match="line 3") as error:
        parse(data)
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize("data", [b'{"B": {"C": 1}, "B": 2}', b'{"A": {"B": 1, "B": 2}}'])
def test_duplicate_json_member_is_rejected(data: bytes) -> None:
    with pytest.raises(FileError, match="'B'"):
        parse(data)


@pytest.mark.parametrize("data", [b"", b"# only a comment\n", b"{}", b'["a"]'])
def test_file_without_secrets_is_rejected(data: bytes) -> None:
    with pytest.raises(FileError):
        parse(data)
