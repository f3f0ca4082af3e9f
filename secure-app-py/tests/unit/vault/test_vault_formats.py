"""Tests of durations, timestamps and merge patches in the Vault API."""

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from secure_store.vault.dialect import format_duration, format_timestamp, parse_duration
from secure_store.vault.secrets import _merge
from secure_store.vendor.nodekit.http.errors import ApiError

OBJECTS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=2),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from("abc"), inner),
    max_leaves=6,
).filter(lambda value: isinstance(value, dict))


def test_durations_use_go_syntax() -> None:
    for text, ms in (("0s", 0), ("30s", 30_000), ("30m0s", 1_800_000), ("26h0m1.5s", 93_601_500)):
        assert (parse_duration(text), format_duration(ms)) == (ms, text)
    assert parse_duration(90) == parse_duration("1m30s") == 90_000
    assert parse_duration("") == parse_duration(None) == 0
    for invalid in ("-1s", "1x", "s", "1 m", "0.0001s", "99999999h", "9" * 25, "9" * 400):
        with pytest.raises(ApiError):
            parse_duration(invalid)


def test_timestamps_are_utc_and_zero_is_empty() -> None:
    assert (format_timestamp(0), format_timestamp(1_500)) == ("", "1970-01-01T00:00:01.500Z")


def reference_merge(target: Any, patch: Any) -> Any:
    """Implement the pseudocode of RFC 7396, section 2."""
    if not isinstance(patch, dict):
        return patch
    target = dict(target) if isinstance(target, dict) else {}
    for name, value in patch.items():
        if value is None:
            target.pop(name, None)
        else:
            target[name] = reference_merge(target.get(name), value)
    return target


@settings(max_examples=60)
@given(OBJECTS, OBJECTS)
def test_merge_patch_matches_the_rfc(target: Any, patch: Any) -> None:
    result = _merge(json.dumps(target).encode(), json.dumps(patch).encode())
    assert json.loads(result) == reference_merge(target, patch)


def test_merge_preserves_the_text_of_numbers() -> None:
    assert _merge(b'{"a":1.10}', b'{"b":{"c":1e2}}') == b'{"a":1.10,"b":{"c":1e2}}'
