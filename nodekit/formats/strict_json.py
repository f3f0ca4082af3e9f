"""Strict JSON decoding for security-sensitive input, such as tokens and policies.

Duplicate keys are rejected. JSON parsers disagree about which duplicate wins, and the ignored one
might be the rule that denies access.
"""

import json
import re
from collections import Counter
from typing import Any

import msgspec

from . import encoding
from .json_codec import decode_raw_fields
from .validation_errors import format_choices

AT_BYTE = re.compile(r"\(byte (\d+)\)")


def decode[T](raw: bytes, expected_type: type[T]) -> T:
    """Decode JSON as `expected_type`, or raise `ValueError` with the cause and position."""
    text = encoding.to_utf8(raw)
    if not text.strip():
        raise ValueError("the document is empty")
    try:
        value = msgspec.json.decode(text, type=expected_type)
    except msgspec.ValidationError as exc:
        raise ValueError(f"{exc}{format_choices(exc, expected_type)}") from None
    except msgspec.DecodeError as exc:
        match = AT_BYTE.search(str(exc))
        line = text.count(b"\n", 0, int(match[1]) if match else len(text)) + 1
        raise ValueError(f"{exc}, line {line}") from None
    check_unique_keys(text)
    return value


def check_unique_keys(text: bytes, *, top_level_only: bool = False) -> None:
    """Raise `ValueError` if an object in valid JSON has a duplicate key.

    With `top_level_only`, the text must be an object, and nested objects are not checked.
    """
    if not top_level_only:
        json.loads(text, object_pairs_hook=_reject_duplicates)
        return
    # Fast path: compare the number of quotes in the text with the number in the decoded members,
    # where each key adds two. The counts differ if the decoder discarded a duplicate. They also
    # differ if a key contains a quote, so a mismatch only triggers the full check.
    quote_count = sum([2 + bytes(value).count(b'"') for value in decode_raw_fields(text).values()])
    if quote_count != text.count(b'"'):
        _reject_duplicates(json.loads(text, object_pairs_hook=list))


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) < len(pairs):
        duplicate, _ = Counter(name for name, _ in pairs).most_common(1)[0]
        raise ValueError(f"duplicate key {duplicate!r} in an object")
    return result
