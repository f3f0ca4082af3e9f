"""Tests for lossless JSON encoding."""

import datetime
import enum
from decimal import Decimal

import msgspec
import pytest

from nodekit.formats.json_codec import decode_exactly, to_json


class Color(enum.StrEnum):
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
        (Color.RED, b'"red"'),
        ({Id("parent"): Id("b-1")}, b'{"parent":"b-1"}'),
    ],
)
def test_supported_value_is_encoded_exactly(value, text):
    assert to_json(value, "value") == text


@pytest.mark.parametrize(
    ("value", "error_type", "message"),
    [
        ({"a": [0, float("inf")]}, ValueError, "value.a[1]: JSON cannot represent inf"),
        ([b"x"], TypeError, "value[0]: JSON cannot represent bytes"),
        ({1: 2}, TypeError, "value: JSON keys must be strings, got 1"),
        (datetime.date(2020, 1, 1), TypeError, "value: JSON cannot represent date"),
        ([Decimal("1.1"), {1}], TypeError, "value[1]: JSON cannot represent set"),
    ],
)
def test_lossy_value_is_rejected_with_path(value, error_type, message):
    with pytest.raises(error_type) as caught:
        to_json(value, "value")
    assert str(caught.value) == message


def test_numbers_survive_round_trip():
    text = b"[1.10,12345678901234567.89,18446744073709551616]"
    assert to_json(decode_exactly(text), "value") == text
