"""Recognize and decode Python files as editors save them and browsers rename them."""

import json
import re
from typing import Final

# Notepad appends .txt, and a second download of that file is called "election.py (1).txt".
PYTHON_SUFFIX: Final = re.compile(r"\.pyw?(\s?\(\d+\))?(\.py|\.txt)*$", re.IGNORECASE)
_DECLARATION: Final = re.compile(r"\A((?:.*\n)??[ \t\f]*#.*?)coding[:=][ \t]*([-\w.]+)")


def decode_source(data: bytes) -> str:
    """Return the text with Unix line endings, and in a form that can be saved as UTF-8."""
    # A file in a legacy code page loses only its non-ASCII characters, which no lab depends on.
    text = data.decode(json.detect_encoding(data), "replace").lstrip("\ufeff")
    text = re.sub(r"\r+\n|\r", "\n", text)
    return _DECLARATION.sub(r"\1coding: utf-8", text)
