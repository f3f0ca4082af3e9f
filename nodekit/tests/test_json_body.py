"""Tests for decoding JSON request bodies and for the resulting error messages."""

from __future__ import annotations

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


def refusal(body: bytes) -> dict[str, object]:
    with pytest.raises(ApiError) as caught:
        json_body.decode(body, decoder)
    assert caught.value.status == 400
    return {"error": caught.value.error, **caught.value.details}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_a_body_is_read_however_it_was_saved(encoding: str) -> None:
    assert json_body.decode(f"{BODY}\r\n".encode(encoding), decoder).key == "café"


def test_a_charset_is_believed() -> None:
    for charset in ("latin-1", "windows-1252", "UTF-16", "utf-16le", "utf-8", None):
        body = json_body.transcode_to_utf8(BODY.encode(charset or "utf-8"), charset)
        assert json_body.decode(body, decoder).key == "café"
    for charset in ("klingon", "ascii", "rot13"):
        with pytest.raises(ApiError, match="Invalid JSON"):
            json_body.transcode_to_utf8(BODY.encode(), charset)


@pytest.mark.parametrize(
    ("body", "detail"),
    [
        (b"", "The body is empty"),
        (b"\r\n", "The body is empty"),
        (codecs.BOM_UTF8, "The body is empty"),
        (b"key=a&value=b", "The body is a form, not JSON"),
        (BODY.encode("cp1252"), "The body is not UTF-8 (0xE9 at byte 11, line 1)"),
        (b'{"key":"a"', "the body was truncated"),
        (b"{key: a}", "names need double quotes"),
        (rb"{\"key\": \"a\"}", "names need double quotes"),
        ("{“key”: “a”}".encode(), "use straight quotes"),
        (b'{"key":"a","value":1,5}', "(byte 21); numbers use a decimal point"),
        (rb'{"key":"\ud800"}', "half of a surrogate pair (byte 8)"),
        (rb'{"key":"\\ud800"', "the body was truncated"),
        (b'{"key":"a"} x', "trailing characters (byte 13)"),
        (b'{"value":1,"key":2,}', "(byte"),  # An invalid field before the syntax error.
    ],
)
def test_what_is_no_json_is_refused_with_place_and_reason(body: bytes, detail: str) -> None:
    told = refusal(body)
    assert told["error"] == "Invalid JSON"
    assert detail in str(told["detail"])


@pytest.mark.parametrize(
    ("end", "said"),
    [
        (b"}", "Unknown field"),
        (b"", "the body was truncated"),
        (b',"value":1,5}', "numbers use a decimal point"),
        (rb',"value":"\ud800"}', "half of a surrogate pair"),
    ],
)
def test_a_large_body_is_refused_without_building_its_values(end: bytes, said: str) -> None:
    body = b'{"vaule":[%s1]%s' % (b'{"a":[1]},' * 100_000, end)
    tracemalloc.start()
    try:
        assert said in str(refusal(body))
        # A full decode needs 25 times the size.
        assert tracemalloc.get_traced_memory()[1] < 5 * len(body)
    finally:
        tracemalloc.stop()


def test_the_place_is_shown() -> None:
    assert refusal(b'{"key":"a","value":1,5}')["near"] == '","value":1,5}'


def test_a_field_is_named() -> None:
    assert refusal(b"{}") == {"error": "Missing field", "field": "key"}
    assert refusal(b'{"key":"a","x":1}') == {"error": "Unknown field", "field": "x"}
    assert refusal(b'{"key":""}')["field"] == "key"
    assert refusal(b"[]")["error"] == "Invalid JSON"


def test_deep_nesting_is_refused() -> None:
    assert refusal(b'{"key":"a","value":' + b"[" * 100_000) == {"error": "JSON nested too deeply"}


class Step(msgspec.Struct):
    verb: Literal["set", "delete"] | None = None


class Steps(msgspec.Struct):
    some: Annotated[tuple[Step, ...], msgspec.Meta(max_length=9)] = ()
    named: dict[str, Step] | None = None


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (b'{"some":[{},{"verb":"put"}]}', "some[1].verb"),
        (b'{"named":{"a":{"verb":"put"}}}', "named[...].verb"),
    ],
)
def test_who_chooses_wrongly_is_told_the_choice(body: bytes, field: str) -> None:
    with pytest.raises(ApiError) as caught:
        json_body.decode(body, msgspec.json.Decoder(Steps))
    detail = "Invalid enum value 'put' (one of delete, set)"
    assert caught.value.details == {"field": field, "detail": detail}
