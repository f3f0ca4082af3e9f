"""Recognize and decode Python files as editors save them and browsers rename them."""

import codecs
import re
from typing import Final

# Notepad appends .txt, and a second download of that file is called "election.py (1).txt".
PYTHON_SUFFIX: Final = re.compile(r"\.pyw?(\s?\(\d+\))?(\.py|\.txt)*$", re.IGNORECASE)
_DECLARATION: Final = re.compile(r"\A((?:.*\n)??[ \t\f]*#.*?)coding[:=][ \t]*([-\w.]+)")
# UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
_BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def _list_encodings(data: bytes) -> list[str]:
    """Return the encodings to try, in order."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if data.startswith(mark):
            return [encoding]
    if data.count(0) > len(data) // 4:  # In UTF-16, every ASCII character has a zero byte.
        return ["utf-16-le" if data[1::2].count(0) > data[::2].count(0) else "utf-16-be"]
    declaration = _DECLARATION.match(data[:1000].decode("latin-1"))
    return ["utf-8", *([declaration[2]] if declaration else []), "cp1252"]


def _decode(data: bytes) -> str:
    for encoding in _list_encodings(data):
        try:
            return data.decode(encoding)
        except UnicodeError, LookupError:
            continue
    # An ANSI file does not name its code page. A wrong guess changes only non-ASCII characters.
    return data.decode("latin-1")


def decode_source(data: bytes) -> str:
    """Return the text with Unix line endings, and in a form that can be saved as UTF-8."""
    text = _decode(data.removeprefix(codecs.BOM_UTF8)).lstrip("\ufeff")
    text = re.sub(r"\r+\n|\r", "\n", text)
    return _DECLARATION.sub(r"\1coding: utf-8", text)
