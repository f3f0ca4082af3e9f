"""The stored form of keys and values that the protocol has no type for.

The protocol, the log and the backing stores know only short keys and JSON text. Everything else is
mapped onto those before it reaches the core, so that every store and every release can hold it:

* A long key is replaced by its beginning and its hash.
* A binary value is the JSON object `{"$mesi_bytes":"<base64>"}`.
* A value that is too large to load from an external store is represented by a placeholder. Reading
  the key fails, but the key can be overwritten or deleted like any other.

In this form, a binary value takes a third more space. A long key keeps its beginning so that
prefixes still match.
"""

import re
from binascii import a2b_base64, b2a_base64
from hashlib import blake2b

MAX_KEY_BYTES = 65_536  # The longest key that a client may use.
MAX_STORED_KEY_BYTES = 256
MAX_PREFIX_BYTES = 200  # A shortened key keeps at least this many of its first bytes.
MAX_VALUE_BYTES = 16 << 20  # Larger values would hold up other peer messages.
MAX_BATCH = 1000  # Keys in one HTTP request.
HEADER_SAFE_TEXT = re.compile(r"[!-~](?:[ -~]{0,254}[!-~])?")  # An `Idempotency-Key` header.

MARKER_START = b'{"$mesi_'  # The beginning of both binary values and placeholders.
UNREADABLE = b'{"$mesi_unreadable":true}'
UNREADABLE_REASON = "The value in the store is too large to read: overwrite or delete it"
UNSAFE_KEY_REASON = (
    "With an HTTP origin as the store, a key must not have an empty, '.' or '..' segment between "
    "its slashes or backslashes: remove that segment, or use a hash of the key"
)
_BYTES_START, _BYTES_END = b'{"$mesi_bytes":"', b'"}'
_BEGINNING_BYTES = 220
_UNSAFE_SEGMENT = re.compile(r"(?:^|[/\\])\.{0,2}(?:[/\\;]|\Z)")


def shorten_key(key: str) -> str:
    """Return `key` if it fits in `MAX_STORED_KEY_BYTES`, or else its beginning and its hash."""
    encoded = key.encode()
    if len(encoded) <= MAX_STORED_KEY_BYTES:
        return key
    beginning = encoded[:_BEGINNING_BYTES].decode(errors="ignore")  # Drop a split character.
    return f"{beginning}#{blake2b(encoded, digest_size=16).hexdigest()}"


def is_safe_path(key: str) -> bool:
    """Return whether `key` has no empty, `.` or `..` segment, as an HTTP origin requires.

    Percent-encoding does not hide such a segment. nginx decodes a path, resolves its dot segments
    and merges its slashes, so the key would name another key's resource, a directory, or a resource
    outside of the store (RFC 3986, sections 5.2.4 and 7.3). A backslash separates segments too, as
    it does on Windows. Servlet containers ignore the part of a segment after a semicolon.

    The shortened form of a safe key is safe.
    """
    has_segments = "/" in key or "\\" in key  # Searching a whole key takes much longer.
    return (_UNSAFE_SEGMENT.search(key) if has_segments else _UNSAFE_SEGMENT.match(key)) is None


def wrap_bytes(content: bytes | bytearray | memoryview) -> bytes:
    """Return the JSON text that stores a binary value."""
    return b"".join((_BYTES_START, b2a_base64(content, newline=False), _BYTES_END))


def unwrap_bytes(text: bytes) -> bytes | None:
    """Return the binary value that compact JSON `text` stores, or None for any other JSON."""
    if not text.startswith(_BYTES_START):
        return None
    try:
        return a2b_base64(text[len(_BYTES_START) : -len(_BYTES_END)], strict_mode=True)
    except ValueError:  # The object has further members, or its string is not base64.
        return None
