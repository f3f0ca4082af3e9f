"""Validation of the keys and durations that Python callers pass in, and the JSON encoding."""

import re
from datetime import timedelta
from typing import Any

import msgspec

from mesi_cache.core.records import compact
from mesi_cache.core.stored_form import (
    MAX_KEY_BYTES,
    MAX_PREFIX_BYTES,
    MAX_STORED_KEY_BYTES,
    shorten_key,
)
from mesi_cache.vendor.nodekit.formats import json_codec

MAX_TTL_S = 10 * 365 * 86_400
MAX_IDEMPOTENCY_KEY_LENGTH = 256
MAX_BATCH = 1000  # Keys in one HTTP request.
HEADER_SAFE_TEXT = re.compile(r"[!-~](?:[ -~]{0,254}[!-~])?")

type Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""

# Slower than `json_codec.decode`, but accepts huge numbers.
_decode_any_size = msgspec.json.Decoder(float_hook=float).decode


def check_key(key: str) -> str:
    """Return the stored form of `key`, or raise TypeError or ValueError if it is invalid."""
    if (
        type(key) is str
        and key.isascii()
        and 0 < len(key) <= MAX_STORED_KEY_BYTES
        and "\x00" not in key
    ):
        return key  # The usual case, which needs no encoding.
    if not isinstance(key, str):
        raise TypeError(f"key: expected a string, got {type(key).__name__}")
    if not key or len(key.encode()) > MAX_KEY_BYTES or "\x00" in key:
        raise ValueError(f"key: expected 1 to {MAX_KEY_BYTES} bytes without NUL")
    return shorten_key(key)


def check_prefix(prefix: str) -> str:
    """Return a key prefix if it is valid, or raise TypeError or ValueError."""
    if not isinstance(prefix, str):
        raise TypeError(f"prefix: expected a string, got {type(prefix).__name__}")
    if len(prefix.encode()) > MAX_PREFIX_BYTES or "\x00" in prefix:
        raise ValueError(f"prefix: expected at most {MAX_PREFIX_BYTES} bytes without NUL")
    return prefix


def check_idempotency_key(idempotency_key: object) -> None:
    """Raise `TypeError` or `ValueError` unless the argument is a valid idempotency key."""
    if not isinstance(idempotency_key, str):
        raise TypeError(f"idempotency_key: expected a string, got {type(idempotency_key).__name__}")
    if not 0 < len(idempotency_key) <= MAX_IDEMPOTENCY_KEY_LENGTH:
        raise ValueError(f"idempotency_key: expected 1 to {MAX_IDEMPOTENCY_KEY_LENGTH} characters")


def decode(text: bytes | msgspec.Raw) -> Any:
    """Decode a stored value as `json.loads` would."""
    try:
        return json_codec.decode(text)
    except msgspec.ValidationError:  # A number is outside the range of float.
        return _decode_any_size(text)


def encode(value: Any) -> bytes:
    """Encode `value` as JSON.

    Raises:
        TypeError: The value contains a type that would not survive a round trip.
        ValueError: The value is not representable in JSON.
    """
    if type(value) is msgspec.Raw:  # Already JSON text.
        return compact(value)
    return json_codec.to_json(value, "value")


def ttl_to_ms(ttl: Duration | None, name: str = "ttl") -> int:
    """Convert the argument `name` to milliseconds. None becomes 0, which means no expiry."""
    if ttl is None:
        return 0
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not hasattr(seconds, "__float__"):
        raise TypeError(f"{name}: expected seconds or a timedelta, got {ttl!r}")
    if not 0 < seconds <= MAX_TTL_S:
        raise ValueError(
            f"{name}: expected more than 0 and at most {MAX_TTL_S} seconds, got {ttl!r}"
        )
    return max(1, round(seconds * 1000))
