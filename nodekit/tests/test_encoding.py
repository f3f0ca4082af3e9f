"""Tests for decoding text in the formats that editors and shells write."""

import codecs
from pathlib import Path

import pytest

from nodekit.formats import encoding

SECRET = "rahasia-klaster-é"
ENCODED_SECRETS = {
    "plain": SECRET.encode(),
    "with a final newline": SECRET.encode() + b"\n",
    "Notepad": codecs.BOM_UTF8 + SECRET.encode() + b"\r\n",
    "PowerShell 5.1": codecs.BOM_UTF16_LE + f"{SECRET}\r\n".encode("utf-16-le"),
    "big-endian": codecs.BOM_UTF16_BE + SECRET.encode("utf-16-be"),
    "UTF-16 without a mark": f"{SECRET} ".encode("utf-16-le"),
    "big-endian without a mark": SECRET.encode("utf-16-be"),
    "UTF-32": codecs.BOM_UTF32_LE + SECRET.encode("utf-32-le"),
    "surrounding whitespace": f"  {SECRET}\t\r\n\r\n".encode(),
}


@pytest.mark.parametrize("content", ENCODED_SECRETS.values(), ids=ENCODED_SECRETS.keys())
def test_secret_is_read_from_any_encoding(content: bytes, tmp_path: Path) -> None:
    file = tmp_path / "secret.txt"
    file.write_bytes(content)
    assert encoding.read_stripped(file) == SECRET


def test_crlf_is_normalized_and_blank_lines_are_kept(tmp_path: Path) -> None:
    file = tmp_path / "lines.txt"
    file.write_bytes(b"one\r\n\r\ntwo\r\n")
    assert encoding.read(file) == "one\n\ntwo\n"


def test_legacy_code_page_is_rejected_with_position(tmp_path: Path) -> None:
    file = tmp_path / "secret.txt"
    file.write_bytes("one\ncafé".encode("cp1252"))
    with pytest.raises(
        encoding.TextError, match=r"secret\.txt is not UTF-8 \(0xE9 at byte 7, line 2\)"
    ):
        encoding.read(file)


def test_truncated_utf_16_is_rejected() -> None:
    with pytest.raises(encoding.TextError, match="not UTF-16-LE"):
        encoding.decode(codecs.BOM_UTF16_LE + b"a\x00b")


@pytest.mark.parametrize("json", ['{"a":"é"}', "1", '"x"', "[]", " {}"])
def test_json_is_decoded_from_any_unicode_encoding(json: str) -> None:
    for codec in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"):
        assert encoding.decode(json.encode(codec)) == json


def test_empty_input_is_valid(tmp_path: Path) -> None:
    file = tmp_path / "empty"
    file.write_bytes(codecs.BOM_UTF8)
    assert encoding.read_stripped(file) == ""
