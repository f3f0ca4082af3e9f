"""Validation of the keys and durations that Python callers pass in."""

from datetime import timedelta

from mesi_cache.core.stored_form import (
    MAX_KEY_BYTES,
    MAX_PREFIX_BYTES,
    MAX_STORED_KEY_BYTES,
    shorten_key,
)
from mesi_cache.errors import invalid_argument

MAX_TTL_S = 10 * 365 * 86_400
MAX_IDEMPOTENCY_KEY_LENGTH = 256

type Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""


def check_key(key: str) -> str:
    """Return the stored form of `key`, or raise `InvalidArgument`."""
    if (
        type(key) is str
        and key.isascii()
        and 0 < len(key) <= MAX_STORED_KEY_BYTES
        and "\x00" not in key
    ):
        return key  # The usual case, which needs no encoding.
    return shorten_key(_check_text(key, "key", 1, MAX_KEY_BYTES))


def check_prefix(prefix: str) -> str:
    """Return a key prefix if it is valid, or raise `InvalidArgument`."""
    return _check_text(prefix, "prefix", 0, MAX_PREFIX_BYTES)


def _check_text(text: object, name: str, min_bytes: int, max_bytes: int) -> str:
    """Return a key or a prefix. An error does not repeat it, because it may be a session ID."""
    if not isinstance(text, str):
        raise invalid_argument(f"expected a string, got {type(text).__name__}", field=name)
    try:
        size = len(text.encode())
    except UnicodeEncodeError as error:
        raise invalid_argument(str(error), field=name) from None
    if not min_bytes <= size <= max_bytes or "\x00" in text:
        found = "a NUL" if "\x00" in text else f"{size} bytes"
        raise invalid_argument(
            f"expected {min_bytes} to {max_bytes} bytes without NUL, got {found}", field=name
        )
    return text


def check_idempotency_key(idempotency_key: object) -> None:
    """Raise `InvalidArgument` unless the argument is a valid idempotency key."""
    if not isinstance(idempotency_key, str):
        raise invalid_argument(
            f"idempotency_key: expected a string, got {type(idempotency_key).__name__}"
        )
    if not 0 < len(idempotency_key) <= MAX_IDEMPOTENCY_KEY_LENGTH:
        raise invalid_argument(
            f"idempotency_key: expected 1 to {MAX_IDEMPOTENCY_KEY_LENGTH} characters, "
            f"got {len(idempotency_key)}"
        )


def ttl_to_ms(ttl: Duration | None, name: str = "ttl") -> int:
    """Convert the argument `name` to milliseconds. None becomes 0, which means no expiry."""
    if ttl is None:
        return 0
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not hasattr(seconds, "__float__"):
        raise invalid_argument(f"{name}: expected seconds or a timedelta, got {ttl!r}")
    if not 0 < seconds <= MAX_TTL_S:
        raise invalid_argument(
            f"{name}: expected more than 0 and at most {MAX_TTL_S} seconds, got {ttl!r}"
        )
    return max(1, round(seconds * 1000))
