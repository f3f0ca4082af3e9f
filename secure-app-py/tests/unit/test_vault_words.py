"""Durations, timestamps and merge patches in the Vault API."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from secure_store.vault.dialect import duration, read_duration, timestamp
from secure_store.vault.secrets import _merged
from secure_store.vendor.nodekit.http.errors import ApiError

OBJECTS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=2),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from("abc"), inner),
    max_leaves=6,
).filter(lambda value: isinstance(value, dict))


def test_durations_are_read_and_written_as_go_does() -> None:
    for text, ms in (("0s", 0), ("30s", 30_000), ("30m0s", 1_800_000), ("26h0m1.5s", 93_601_500)):
        assert (read_duration(text), duration(ms)) == (ms, text)
    assert read_duration(90) == read_duration("1m30s") == 90_000
    for wrong in ("", "-1s", "1x", "s", "1 m", "0.0001s", "99999999h", "9" * 25, "9" * 400):
        with pytest.raises(ApiError):
            read_duration(wrong)


def test_times_have_a_zone_and_never_is_empty() -> None:
    assert (timestamp(0), timestamp(1_500)) == ("", "1970-01-01T00:00:01.500Z")


def merged(into: Any, patch: Any) -> Any:
    """Implement the pseudocode of RFC 7396, section 2."""
    if not isinstance(patch, dict):
        return patch
    into = dict(into) if isinstance(into, dict) else {}
    for name, value in patch.items():
        if value is None:
            into.pop(name, None)
        else:
            into[name] = merged(into.get(name), value)
    return into


@settings(max_examples=60)
@given(OBJECTS, OBJECTS)
def test_a_merge_patch_is_that_of_the_rfc(into: Any, patch: Any) -> None:
    found = _merged(json.dumps(into).encode(), json.dumps(patch).encode())
    assert json.loads(found) == merged(into, patch)


def test_numbers_are_merged_as_they_were_written() -> None:
    assert _merged(b'{"a":1.10}', b'{"b":{"c":1e2}}') == b'{"a":1.10,"b":{"c":1e2}}'
