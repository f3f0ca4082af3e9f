"""Numbers in values must keep their original spelling on every input path."""

import pytest

from mesi_cache.api.schemas import decode_cas, decode_write, decode_write_many
from mesi_cache.core.records import Cas, Write
from mesi_cache.storage.origin.origins import as_json
from mesi_cache.vendor.nodekit.http.errors import ApiError

NUMBERS = b"[1.10,12345678901234567.89,18446744073709551616,1E2,-0.0,1e999,1e-999]"


@pytest.mark.parametrize(
    ("sent", "stored"),
    [
        (NUMBERS.replace(b",", b" ,\n"), NUMBERS),
        (b"-0", b"-0"),
        (b'{"a": [-0, 1.0]}', b'{"a":[-0,1.0]}'),
        # An origin may escape strings differently without changing the value.
        (b'["caf\\u00e9-0", 2.50]', '["café-0",2.50]'.encode()),
        (b"[" * 62 + b"]" * 62, b"[" * 62 + b"]" * 62),
    ],
)
def test_numbers_keep_their_spelling(sent: bytes, stored: bytes) -> None:
    item = b'{"key":"k","value":%s}' % sent
    assert decode_write(item) == ("k", Write(stored))
    assert decode_write_many(b'{"items":[%s]}' % item) == [("k", Write(stored))]
    assert decode_cas(item[:-1] + b',"expected_version":1,"ttl_ms":5}') == ("k", Cas(1, stored, 5))
    assert as_json(sent) == as_json(stored) == stored


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (b"[-%s]" % (b"9" * 309), "Invalid JSON"),
        (b"9" * 5_000, "Invalid JSON"),
        (b'"\xff"', "Invalid JSON"),
        (b"[" * 64 + b"1" + b"]" * 64, "JSON nested too deeply"),
        (b"[" * 65 + b"]" * 65, "JSON nested too deeply"),
    ],
    ids=["long", "too long for Python", "not UTF-8", "deep", "deep and empty"],
)
def test_undecodable_value_is_rejected(value: bytes, error: str) -> None:
    with pytest.raises(ApiError) as caught:
        decode_write(b'{"key":"k","value":%s}' % value)
    assert (caught.value.status, caught.value.error) == (400, error)


def test_digit_limit_applies_only_to_integers() -> None:
    digits = b"9" * 400
    value = b'[%s,0.%s,%s.5,",%s"]' % (digits[:308], digits, digits, digits)
    assert decode_write(b'{"key":"k","value":%s}' % value) == ("k", Write(value))


def test_empty_list_does_not_count_toward_depth() -> None:
    decode_write(b'{"key":"k","value":%s %s}' % (b"[" * 64, b"]" * 64))
