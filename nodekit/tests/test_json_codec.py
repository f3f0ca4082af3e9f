"""Tests for lossless JSON encoding."""

import datetime
import enum
from collections import OrderedDict
from decimal import Decimal

import msgspec
import pytest

from nodekit.formats.json_codec import argument_to_json, decode_exactly, to_json


class Color(enum.StrEnum):
    RED = "red"


class Id(str):
    pass


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"a": [1, None, True, 1.5, -0.0]}, b'{"a":[1,null,true,1.5,-0.0]}'),
        (1 << 70, b"1180591620717411303424"),
        ([msgspec.Raw(b"0.0000001"), msgspec.Raw(b"1E+400")], b"[0.0000001,1E+400]"),
    ],
)
def test_supported_value_is_encoded_exactly(value, text):
    assert to_json(value, "value") == text


@pytest.mark.parametrize(
    ("value", "error_type", "message"),
    [
        ({"a": [0, float("inf")]}, ValueError, "value.a[1]: JSON cannot represent inf"),
        ([b"x"], TypeError, "value[0]: JSON cannot represent bytes: convert it to a string"),
        ({1: 2}, TypeError, "value: JSON keys must be strings, got 1"),
        ({Color.RED: 2}, TypeError, "value: JSON keys must be strings, got <Color.RED"),
        (datetime.date(2020, 1, 1), TypeError, "value: JSON cannot represent date"),
        ([{1}], TypeError, "value[0]: JSON cannot represent set: convert it with list()"),
        ({"a": (1,)}, TypeError, "value.a: JSON cannot represent tuple: convert it with list()"),
        (
            OrderedDict(),
            TypeError,
            "value: JSON cannot represent OrderedDict: convert it with dict",
        ),
        ([Color.RED], TypeError, "value[0]: JSON cannot represent Color: use its .value"),
        ([Id("a")], TypeError, "value[0]: JSON cannot represent Id: convert it with str()"),
        # This one equals the float that it would become.
        ([Decimal("1.5")], TypeError, "value[0]: JSON cannot represent Decimal: convert it with"),
        ([Decimal("1E+400")], TypeError, "value[0]: JSON cannot represent Decimal"),
        (Decimal(1), TypeError, "value: JSON cannot represent Decimal: convert it with float()"),
    ],
)
def test_lossy_value_is_rejected_with_path(value, error_type, message):
    with pytest.raises(error_type) as caught:
        to_json(value, "value")
    assert str(caught.value).startswith(message)


def test_decimal_error_recommends_exact_only_if_the_caller_offers_it():
    with pytest.raises(TypeError, match="exact=True"):
        to_json([Decimal("1.5")], "value", exact=False)
    with pytest.raises(TypeError, match="convert it with") as caught:
        to_json([Decimal("1.5")], "value")
    assert "exact" not in str(caught.value)


def test_exact_numbers_survive_round_trip():
    text = b"[1.10,12345678901234567.89,18446744073709551616,1E+400]"
    assert to_json(decode_exactly(text), "value", exact=True) == text


@pytest.mark.parametrize(
    ("value", "error_type", "message"),
    [
        (0.1, TypeError, r"write the float as Decimal\('0.1'\)"),
        (Decimal(5), ValueError, "read back as an int"),
        (Decimal("NaN"), ValueError, "non-finite"),
    ],
)
def test_exact_encoding_rejects_numbers_that_change_type(value, error_type, message):
    with pytest.raises(error_type, match=message):
        to_json([value], "value", exact=True)


def test_argument_may_be_tuple_or_subclass():
    assert argument_to_json({Id("roles"): (Color.RED, True)}, "x") == b'{"roles":["red",true]}'
    with pytest.raises(TypeError, match="key: JSON cannot represent bytes"):
        argument_to_json(b"a", "key")
