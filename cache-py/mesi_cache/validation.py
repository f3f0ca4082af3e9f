"""Validation and encoding of the keys, values and TTLs that Python callers pass in."""

from __future__ import annotations

from typing import Any

import msgspec

from mesi_cache.core.records import compact
from mesi_cache.vendor.nodekit.formats.json_codec import to_json

MAX_KEY_BYTES = 256
MAX_TTL_S = 10 * 365 * 86_400

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode
# Slower, but accepts huge numbers.
_decode_any_size = msgspec.json.Decoder(float_hook=float).decode


def check_key(key: str) -> str:
    """Return `key` if it is valid, or raise TypeError or ValueError."""
    if not isinstance(key, str):
        raise TypeError(f"key: expected a string, got {type(key).__name__}")
    if not key or len(key.encode()) > MAX_KEY_BYTES or "\x00" in key:
        raise ValueError("key: expected 1 to 256 bytes without NUL")
    return key


def decode(text: bytes | msgspec.Raw) -> Any:
    """Decode a stored value as `json.loads` would."""
    try:
        return _decode(text)
    except msgspec.ValidationError:  # A number is outside the range of float.
        return _decode_any_size(text)


def encode(value: Any, max_bytes: int) -> bytes:
    """Encode `value` as JSON.

    Raises:
        TypeError: The value contains a type that would not survive a round trip.
        ValueError: The value is not representable in JSON, or exceeds `max_bytes`.
    """
    if type(value) is msgspec.Raw:  # Already JSON text.
        encoded = compact(value)
    else:
        encoded = to_json(value, "value")
        if type(value) is not str and encoded != _encode(value):  # They differ only for Decimal.
            raise TypeError("value: a Decimal would be read back as a float: convert it with str()")
    if len(encoded) > max_bytes:
        raise ValueError(f"value of {len(encoded)} bytes exceeds max_body_bytes={max_bytes}")
    return encoded


def ttl_to_ms(ttl: float | None) -> int:
    """Convert a TTL in seconds to milliseconds. None becomes 0, which means no expiry."""
    if ttl is None:
        return 0
    if not 0 < ttl <= MAX_TTL_S:
        raise ValueError(f"ttl: expected more than 0 and at most {MAX_TTL_S} seconds, got {ttl!r}")
    return max(1, round(ttl * 1000))
