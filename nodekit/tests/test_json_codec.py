"""Tests for lossless JSON encoding."""

import datetime
import enum
from decimal import Decimal

import msgspec
import pytest

from nodekit.formats.json_codec import decode_exactly, to_json


class Colour(enum.StrEnum):
    RED = "red"


class Id(str):
    pass


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"a": (1, None, True, 1.5)}, b'{"a":[1,null,true,1.5]}'),
        (1 << 70, b"1180591620717411303424"),
        ([Decimal("1.10"), Decimal("1E+400")], b"[1.10,1E+400]"),
        ([msgspec.Raw(b"0.0000001")], b"[0.0000001]"),
        (Colour.RED, b'"red"'),
        ({Id("parent"): Id("b-1")}, b'{"parent":"b-1"}'),
    ],
)
def test_what_json_has_is_written_as_it_is(value, text):
    assert to_json(value, "value") == text


@pytest.mark.parametrize(
    ("value", "kind", "told"),
    [
        ({"a": [0, float("inf")]}, ValueError, "value.a[1]: JSON cannot represent inf"),
        ([b"x"], TypeError, "value[0]: JSON cannot represent bytes"),
        ({1: 2}, TypeError, "value: JSON keys must be strings, got 1"),
        (datetime.date(2020, 1, 1), TypeError, "value: JSON cannot represent date"),
        ([Decimal("1.1"), {1}], TypeError, "value[1]: JSON cannot represent set"),
    ],
)
def test_what_would_come_back_as_something_else_is_refused(value, kind, told):
    with pytest.raises(kind) as refused:
        to_json(value, "value")
    assert str(refused.value) == told


def test_numbers_keep_their_digits_there_and_back():
    text = b"[1.10,12345678901234567.89,18446744073709551616]"
    assert to_json(decode_exactly(text), "value") == text
