"""Tests of JSON body decoding, and of the depth limit that is checked by counting brackets."""

import json
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from message_queue.api.schemas import ProduceBody, decode_json
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.json_body import MAX_DEPTH, is_too_deep

_produce_decoder = msgspec.json.Decoder(ProduceBody)
_texts = st.text('[]{}"\\,:ab', max_size=6)
_values = st.recursive(
    st.none() | st.integers(-9, 9) | _texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_texts, inner, max_size=3),
    max_leaves=12,
)


def depth(value: Any) -> int:
    """Return how deeply arrays and objects are nested in `value`. A scalar has depth 0."""
    if isinstance(value, dict):
        return 1 + max(map(depth, value.values()), default=0)
    return 1 + max(map(depth, value), default=0) if isinstance(value, list) else 0


def nest(value: Any, levels: int) -> Any:
    """Wrap `value` in `levels` of arrays and objects, whose keys contain misleading brackets."""
    for level in range(levels):
        value = [value] if level % 3 else {'"]\\': value}
    return value


@settings(max_examples=60, deadline=None)
@given(values=st.lists(_values, max_size=5), levels=st.integers(MAX_DEPTH - 8, 70))
def test_depth_check_matches_actual_depth(values: list[Any], levels: int) -> None:
    value = [nest(values, levels), [[]] * MAX_DEPTH]
    assert is_too_deep(json.dumps(value).encode()) == (depth(value) > MAX_DEPTH)


def test_depth_check_distinguishes_wide_from_deep_batches() -> None:
    shallow_messages = [{"body": {"a": [1, "]]", {"b": '\\"}'}]}} for _ in range(100)]
    text = json.dumps({"queue": "q", "messages": shallow_messages}).encode()
    assert not is_too_deep(text)
    decode_json(text, _produce_decoder)
    for levels, is_rejected in ((50, False), (80, True)):
        messages = [*shallow_messages, {"body": nest(["]" * 100], levels)}]
        text = json.dumps({"queue": "q", "messages": messages}).encode()
        if not is_rejected:
            decode_json(text, _produce_decoder)
            continue
        with pytest.raises(ApiError, match="JSON nested too deeply"):
            decode_json(text, _produce_decoder)


@pytest.mark.parametrize("invalid_body", [b"NaN", rb'"\ud800"', b"[1,]", b'"\x01"', b'"\xff"'])
def test_invalid_json_in_batch_is_rejected(invalid_body: bytes) -> None:
    valid_messages = b'{"body":[{}]},' * 100
    with pytest.raises(ApiError, match="Invalid JSON"):
        decode_json(
            b'{"queue":"q","messages":[%b{"body":%b}]}' % (valid_messages, invalid_body),
            _produce_decoder,
        )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_body_is_decoded_from_common_encodings(encoding: str) -> None:
    text = '{"queue":"caf\u00e9","body":{"a":["\u00e9",1.50]}}'
    request = decode_json(text.encode(encoding), _produce_decoder)
    assert request.queue == "café"
    assert isinstance(request.body, msgspec.Raw)
    assert bytes(request.body).decode() == '{"a":["é",1.50]}'


def test_invalid_json_error_gives_reason() -> None:
    for body, reason in (
        (b"", "empty"),
        (b"queue=a&body=b", "invalid character (byte 0)"),
        (b'{"body":"\xe9"}', "UTF-8"),
    ):
        with pytest.raises(ApiError, match="Invalid JSON") as exc_info:
            decode_json(body, _produce_decoder)
        assert reason in str(exc_info.value.details["detail"])


@pytest.mark.parametrize("other_message_count", [0, 1, 200])
def test_depth_limit_is_independent_of_batch_size(other_message_count: int) -> None:
    def encode_batch(depth: int) -> bytes:
        body = b"[" * depth + b"]" * depth
        return b'{"queue":"q","messages":[%b{"body":%b}]}' % (
            b'{"body":1},' * other_message_count,
            body,
        )

    decoder = msgspec.json.Decoder(ProduceBody)
    # The request object, the message list and the message object add three levels.
    assert decode_json(encode_batch(MAX_DEPTH - 3), decoder).queue == "q"
    with pytest.raises(ApiError, match="too deeply"):
        decode_json(encode_batch(MAX_DEPTH - 2), decoder)
