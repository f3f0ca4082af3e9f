"""Records, and the operations that modify them.

`evaluate` is the only function that computes a new value. It has two callers, which must get the
same result: the key's home and its owner.

Expiry times are in cluster time, on which two nodes agree in their handshake. Sending remaining
durations instead would change every message and stored row, and a home's own wall clock could still
step. Cluster time starts as Unix time, so the expiry times of earlier releases remain valid.
"""

import re
from hashlib import blake2b
from typing import Literal

import msgspec


class Record(msgspec.Struct, frozen=True, array_like=True):
    """The stored state of one key.

    `version` increases by exactly one with each write, including a delete. A deleted key keeps its
    version in a tombstone, so that a version never refers to two different values.
    """

    value: bytes | None  # JSON text, or None if the key is absent or deleted.
    version: int  # 0 if the key has never been written.
    # Expiry time in cluster time, or 0 for none. In a tombstone, a nonzero value means
    # that the key was deleted because it expired.
    expires_ms: int = 0


ABSENT = Record(None, 0)

_decode = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
_MINUS_ZERO = re.compile(rb"-0(?<![^\s,:\[]-0)(?![^\s,\]}])")


def compact(text: bytes | msgspec.Raw) -> bytes:
    """Return JSON text in the form in which it is stored.

    Whitespace is removed and string escapes are normalized. Numbers keep their original spelling.

    Raises:
        msgspec.DecodeError: The text is invalid, or an integer is too long for Python.
    """
    value = _decode(text)
    if _MINUS_ZERO.search(text):  # Decoding would turn -0 into 0, so only strip whitespace.
        return msgspec.json.format(bytes(text), indent=-1)
    return msgspec.json.encode(value)


class Write(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Set the value unconditionally."""

    value: bytes
    ttl_ms: int = 0  # 0 means no expiry.


KEEP_TTL = -1  # Keep the current expiry time.


class Cas(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Set the value if the current version is `expected_version`, where 0 means an absent key."""

    expected_version: int
    value: bytes
    ttl_ms: int = 0  # 0 means no expiry. KEEP_TTL is also allowed.


class Delete(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Delete the value."""


class Incr(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Add to an integer value. An absent key counts as 0."""

    by: int
    ttl_ms: int = 0  # Applies only if the key is created. 0 means no expiry.


class IncrExisting(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Add to an integer value. An absent key stays absent."""

    by: int


class Claim(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Set the value if the key is absent, and return the current value. No copy is granted."""

    value: bytes
    ttl_ms: int


class WriteId(msgspec.Struct, frozen=True, array_like=True):
    """A client's label for one attempt of a write. See `directory/write_sessions.py`."""

    session: str
    number: int  # Increases with each write of the session.


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Return the outcome of a write if it was applied, or else "absent" and prevent the write."""

    write_id: WriteId


type Operation = Write | Cas | Delete | Incr | IncrExisting | Claim | Cancel


class IdempotencyKey(msgspec.Struct, frozen=True, array_like=True):
    """A client's identifier for one write, which makes the write safe to retry through any node."""

    name: str
    fingerprint: str  # Hash of the key and the operation, used to detect reuse.

    @classmethod
    def for_operation(cls, name: str, key: str, operation: Operation) -> IdempotencyKey:
        """Create the idempotency key `name` for `operation` on `key`."""
        hashed: object = operation
        # Fingerprints are stored on disk. Operations that already existed in the first release must
        # therefore be hashed in that release's encoding.
        match operation:
            case Incr(by, ttl_ms=0):
                hashed = ("Incr", by)
            case Cas(expected_version, value, ttl_ms) if ttl_ms == KEEP_TTL:
                hashed = ("Cas", expected_version, value, 0)
        digest = blake2b(msgspec.msgpack.encode((key, hashed)), digest_size=16)
        return cls(name, digest.hexdigest())


# "taken" is the result of a Claim on an existing key. "reused" and "full" are rejections.
type Status = Literal["done", "mismatch", "absent", "not_integer", "taken", "reused", "full"]


class Outcome(msgspec.Struct, frozen=True, array_like=True):
    """The result of one operation. The home stores it so that a retry gets the same response."""

    status: Status
    version: int  # The version after the operation, or 0 if the key is absent.
    value: bytes | None = None  # The result of an Incr or Claim, or the reason for "full".
    # The key of the operation. It is set only where a home with backups records the outcome, so
    # that the outcome can be copied and discarded together with the key's record.
    key: str = ""


class LogEntry(msgspec.Struct, frozen=True, array_like=True):
    """One entry of the home's write log: a new record and the operation that produced it.

    `record` is None if the operation had no effect but its outcome must survive a restart, because
    the client may retry it with the same idempotency key. A write with a `WriteId` is logged with
    the idempotency key of its session.
    """

    key: str
    record: Record | None
    source: str = ""  # The member that sent the operation. Empty for an expiry or a bulk delete.
    operation_id: int = 0
    floor: int = 0  # `source` is no longer waiting for any operation below this ID.
    outcome: Outcome | None = None
    idempotency_key: IdempotencyKey | None = None
    idempotency_expires_ms: int = 0  # In cluster time.


# Larger sums are rejected, because many JSON parsers would silently round them.
MAX_INTEGER = 2**63 - 1


def evaluate(
    operation: Operation, record: Record, cluster_ms: float
) -> tuple[Outcome, Record | None]:
    """Apply `operation` to `record`. Return the outcome and the new record (None if unchanged)."""
    version = record.version + 1
    match operation:
        case Write(value, ttl_ms):
            expires_ms = int(cluster_ms) + ttl_ms if ttl_ms else 0
            return Outcome("done", version), Record(value, version, expires_ms)
        case Cas(expected_version, value, ttl_ms):
            current_version = record.version if record.value is not None else 0
            if current_version != expected_version:
                return Outcome("mismatch", current_version), None
            return Outcome("done", version), Record(
                value, version, _expiry_ms(ttl_ms, record, cluster_ms)
            )
        case Delete():
            if record.value is None:
                return Outcome("absent", 0), None
            return Outcome("done", 0), Record(None, version)
        case Incr(by, ttl_ms):
            current_number = _parse_integer(record.value)
            if current_number is None or abs(current_number + by) > MAX_INTEGER:
                return Outcome("not_integer", record.version), None
            value = b"%d" % (current_number + by)
            ttl_ms = ttl_ms if record.value is None else KEEP_TTL
            expires_ms = _expiry_ms(ttl_ms, record, cluster_ms)
            return Outcome("done", version, value), Record(value, version, expires_ms)
        case IncrExisting(by):
            if record.value is None:
                return Outcome("absent", 0), None
            return evaluate(Incr(by), record, cluster_ms)
        case Claim(value, ttl_ms):
            if record.value is not None:
                return Outcome("taken", record.version, record.value), None
            return Outcome("done", version, value), Record(value, version, int(cluster_ms) + ttl_ms)
        case Cancel():  # The home replaces this outcome if it has applied the write.
            return Outcome("absent", 0), None


def _expiry_ms(ttl_ms: int, record: Record, cluster_ms: float) -> int:
    if ttl_ms == KEEP_TTL:
        return record.expires_ms if record.value is not None else 0
    return int(cluster_ms) + ttl_ms if ttl_ms else 0


def _parse_integer(value: bytes | None) -> int | None:
    """Return the integer in `value`, 0 for an absent key, or None if it is not an integer.

    A number with more digits than `MAX_INTEGER` (19) also returns None.
    """
    if value is None:
        return 0
    digits = value.removeprefix(b"-")
    return int(value) if digits.isdigit() and len(digits) <= 19 else None


def is_expired(record: Record, cluster_ms: float) -> bool:
    """Return whether the value's TTL has expired.

    Only the home may act on the result, and it must log a delete first.
    """
    return record.value is not None and 0 < record.expires_ms <= cluster_ms
