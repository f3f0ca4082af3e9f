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
_decode_any_size = msgspec.json.Decoder(float_hook=float).decode  # slower


def check_key(key: str) -> str:
    """`key` itself; raises TypeError or ValueError if it cannot be one."""
    if not isinstance(key, str):
        raise TypeError(f"key: expected text, got {type(key).__name__}")
    if not key or len(key.encode()) > MAX_KEY_BYTES or "\x00" in key:
        raise ValueError("key: expected 1 to 256 bytes without NUL")
    return key


def decode(text: bytes | msgspec.Raw) -> Any:
    """A stored value as `json.loads` would give it."""
    try:
        return _decode(text)
    except msgspec.ValidationError:  # a number beyond every float
        return _decode_any_size(text)


def encode(value: Any, max_bytes: int) -> bytes:
    """`value` as JSON; TypeError or ValueError for what would come back changed, or is too long."""
    if type(value) is msgspec.Raw:  # JSON text
        encoded = compact(value)
    else:
        encoded = to_json(value, "value")
        if type(value) is not str and encoded != _encode(value):  # they differ in Decimals only
            raise TypeError("value: a Decimal would come back as a float: give its str()")
    if len(encoded) > max_bytes:
        raise ValueError(f"value of {len(encoded)} bytes: max_body_bytes={max_bytes} is the limit")
    return encoded


def milliseconds(ttl: float | None) -> int:
    """A time to live in seconds as the core counts it; 0 for None, which means for ever."""
    if ttl is None:
        return 0
    if not 0 < ttl <= MAX_TTL_S:
        raise ValueError(f"ttl: expected seconds above 0, at most {MAX_TTL_S}")
    return max(1, round(ttl * 1000))
