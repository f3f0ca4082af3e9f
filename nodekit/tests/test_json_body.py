"""Tests for decoding JSON request bodies and for the resulting error messages."""

import codecs
import tracemalloc
from typing import Annotated, Literal

import msgspec
import pytest

from nodekit.http import json_body
from nodekit.http.errors import ApiError


class Write(msgspec.Struct, forbid_unknown_fields=True):
    key: Annotated[str, msgspec.Meta(min_length=1)]
    value: object = None


decoder = msgspec.json.Decoder(Write)
BODY = '{"key":"café"}'


def decode_error(body: bytes) -> dict[str, object]:
    with pytest.raises(ApiError) as caught:
        json_body.decode(body, decoder)
    assert caught.value.status == 400
    return {"error": caught.value.error, **caught.value.details}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_body_is_decoded_from_any_unicode_encoding(encoding: str) -> None:
    assert json_body.decode(f"{BODY}\r\n".encode(encoding), decoder).key == "café"


def test_repeated_byte_order_marks_are_removed() -> None:
    assert json_body.decode(codecs.BOM_UTF8 * 5000 + BODY.encode(), decoder).key == "café"


@pytest.mark.parametrize(
    ("body", "detail"),
    [
        (b"", "The body is empty"),
        (b"\r\n", "The body is empty"),
        (codecs.BOM_UTF8, "The body is empty"),
        (b"key=a&value=b", "invalid character (byte 0)"),
        (BODY.encode("cp1252"), "The body is not UTF-8 (0xE9 at byte 11, line 1)"),
        (BODY.encode("cp1252"), "add charset=utf-8"),
        (b'{"key":"a"', "the body was truncated"),
        (b"{key: a}", "object keys must be strings (byte 1)"),
        ("{“key”: “a”}".encode(), "object keys must be strings (byte 1)"),
        (b'{"key":"a","value":1,5}', "object keys must be strings (byte 21)"),
        (rb'{"key":"\ud800 and more"}', "surrogate pair"),
        (b'{"key":"a"} x', "trailing characters (byte 13)"),
        (b'{"value":1,"key":2,}', "(byte"),  # An invalid field before the syntax error.
    ],
)
def test_invalid_json_error_gives_cause_and_position(body: bytes, detail: str) -> None:
    error = decode_error(body)
    assert error["error"] == "Invalid JSON"
    assert detail in str(error["detail"])


@pytest.mark.parametrize(
    ("end", "message"),
    [
        (b"}", "Unknown field"),
        (b"", "the body was truncated"),
        (b',"value":1,5}', "(byte 1000023)"),
        (rb',"value":"\ud800 and more"}', "hex escape (byte 1000028)"),
    ],
)
def test_large_invalid_body_is_rejected_without_full_decode(end: bytes, message: str) -> None:
    body = b'{"vaule":[%s1]%s' % (b'{"a":[1]},' * 100_000, end)
    tracemalloc.start()
    try:
        assert message in str(decode_error(body))
        # Decoding the whole body would allocate 25 times its size.
        assert tracemalloc.get_traced_memory()[1] < 5 * len(body)
    finally:
        tracemalloc.stop()


def test_error_includes_excerpt() -> None:
    assert decode_error(b'{"key":"a","value":1,5}')["near"] == '","value":1,5}'


def test_error_names_the_field() -> None:
    assert decode_error(b"{}") == {"error": "Missing field", "field": "key"}
    assert decode_error(b'{"key":"a","x":1}') == {"error": "Unknown field", "field": "x"}
    assert decode_error(b'{"key":""}')["field"] == "key"
    assert decode_error(b"[]")["error"] == "Invalid JSON"


def test_deep_nesting_is_rejected() -> None:
    assert decode_error(b'{"key":"a","value":' + b"[" * 100_000) == {
        "error": "JSON nested too deeply"
    }


class Step(msgspec.Struct):
    verb: Literal["set", "delete"] | None = None


class Steps(msgspec.Struct):
    step_list: Annotated[tuple[Step, ...], msgspec.Meta(max_length=9)] = ()
    step_map: dict[str, Step] | None = None


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (b'{"step_list":[{},{"verb":"put"}]}', "step_list[1].verb"),
        (b'{"step_map":{"a":{"verb":"put"}}}', "step_map[...].verb"),
    ],
)
def test_enum_error_lists_valid_values(body: bytes, field: str) -> None:
    with pytest.raises(ApiError) as caught:
        json_body.decode(body, msgspec.json.Decoder(Steps))
    detail = "Invalid enum value 'put' (one of delete, set)"
    assert caught.value.details == {"field": field, "detail": detail}
