"""The validated arguments of a request for locks."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from lock_manager.client.errors import invalid_argument
from lock_manager.vendor.nodekit.client.arguments import (
    Duration,
    merge_milliseconds,
    to_milliseconds,
)

LOCK_TYPES = ("exclusive", "shared", "semaphore")
MAX_NAME_BYTES = 256
MAX_VALUE_BYTES = 1024
DEFAULT_TTL_MS = 10_000


class _DefaultWait(int):
    """The default of `wait_ms`, which is distinct from the same number passed explicitly."""


DEFAULT_WAIT_MS: int = _DefaultWait(10_000)
# The unlimited wait of `campaign`. It is compared with `is`, so it must not be `math.inf` itself.
STANDBY_WAIT_MS = float("inf")


class Options(msgspec.Struct, frozen=True):
    """The options for waiting for locks and for holding them.

    Attributes:
        wait_ms: The longest wait, or None for no limit.
        has_explicit_wait: Whether the caller specified the wait.
        ttl_ms: The duration of the lease, or None for no lease.
        reentrant: Whether the request may share an enclosing hold of the same caller.
        fields: The corresponding fields of `POST /acquire`, except for the wait.
        is_standby: Whether the caller campaigns in an election, so that a long wait is normal.
    """

    wait_ms: int | None
    has_explicit_wait: bool
    ttl_ms: int | None
    reentrant: bool
    fields: dict[str, Any]
    is_standby: bool = False


class LockSpec(msgspec.Struct, frozen=True):
    """A request for one or more locks.

    Attributes:
        names: The names of the locks, in sorted order.
        types: The lock type for each name.
        fields: The fields of `POST /acquire` that describe the locks and the hold.
    """

    names: tuple[str, ...]
    types: dict[str, str]
    fields: dict[str, Any]
    options: Options

    @property
    def is_shareable(self) -> bool:
        """Whether other callers may hold one of the locks at the same time."""
        return any(lock_type != "exclusive" for lock_type in self.types.values())

    @property
    def is_interchangeable(self) -> bool:
        """Whether any two holds of these locks are equivalent, like equal permits."""
        return "exclusive" not in self.types.values()

    def covers(self, other: LockSpec) -> bool:
        """Return whether a hold of these locks grants everything that `other` requests."""
        return all(
            self.types.get(name) in (lock_type, "exclusive")
            for name, lock_type in other.types.items()
        )

    def option_beyond(self, held: LockSpec) -> str | None:
        """Return the name of a field of this request that a hold of `held` does not satisfy."""
        for field, default in (("min_hold_ms", 0), ("permits", 1)):
            if self.fields.get(field, default) > held.fields.get(field, default):
                return field
        return None if self.fields.get("value") in (None, held.fields.get("value")) else "value"

    def conflict_with(self, other: LockSpec) -> str | None:
        """Return the name of a lock that the two requests cannot hold at the same time, if any."""
        for name, lock_type in other.types.items():
            if name in self.types and "exclusive" in (lock_type, self.types[name]):
                return name
        return None


def build_options(
    *,
    wait: Duration | None,
    wait_ms: float | None,
    ttl: Duration | None,
    ttl_ms: float | None,
    min_hold: Duration | None,
    value: str | None,
    reentrant: bool,
) -> Options:
    """Validate the arguments that `lock` and `locks` share, or raise `InvalidArgument`."""
    has_explicit_wait = wait is not None or wait_ms is not DEFAULT_WAIT_MS
    fields: dict[str, Any] = {}
    if not has_explicit_wait:
        total_wait_ms: int | None = int(DEFAULT_WAIT_MS)
    elif math.inf in (wait, wait_ms):
        total_wait_ms = None
    else:
        total_wait_ms = merge_milliseconds("wait", wait, wait_ms, DEFAULT_WAIT_MS)
    lease_ms = None if ttl == math.inf else merge_milliseconds("ttl", ttl, ttl_ms, DEFAULT_TTL_MS)
    if lease_ms == 0:
        raise invalid_argument(
            "must be positive. Pass ttl_ms=None to hold a lock without a lease", field="ttl_ms"
        )
    if min_hold is not None and (min_hold_ms := to_milliseconds(min_hold, "min_hold")):
        fields["min_hold_ms"] = min_hold_ms
    if lease_ms is not None:
        fields["ttl_ms"] = lease_ms
    if value is not None:
        if type(value) is not str:  # `leader` would not return a subclass, such as an enum.
            raise invalid_argument(f"expected a plain string, got {value!r}", field="value")
        fields["value"] = _check_text(value, "value", MAX_VALUE_BYTES)
    return Options(
        total_wait_ms, has_explicit_wait, lease_ms, reentrant, fields, wait_ms is STANDBY_WAIT_MS
    )


def acquire_wait_ms(spec: LockSpec, blocking: bool, timeout: Duration | None) -> int | None:
    """Return the wait for the arguments of `acquire`, which follow `threading.Lock.acquire`."""
    has_timeout = timeout is not None and timeout != -1
    if not blocking:
        if has_timeout:
            raise invalid_argument("cannot be given for a non-blocking call", field="timeout")
        return 0
    if timeout is None or not has_timeout:
        return spec.options.wait_ms if spec.options.has_explicit_wait else None
    return None if timeout == math.inf else to_milliseconds(timeout, "timeout")


def single_lock(name: object, item: Mapping[str, Any], options: Options) -> LockSpec:
    """Describe one lock. `item` has its `lock_type`, and for a semaphore `permits` and `limit`."""
    lock_name = check_name(name)
    types = {lock_name: _check_type(item)}
    return LockSpec(
        (lock_name,), types, {"lock_name": lock_name, **item, **options.fields}, options
    )


def several_locks(asks: object, options: Options) -> LockSpec:
    """Describe locks that are acquired together. Each is a name, or a mapping of fields."""
    if isinstance(asks, str | bytes | Mapping) or not isinstance(asks, Iterable):
        raise invalid_argument(f"expected a list of locks, got {asks!r}", field="locks")
    items = [dict(ask) if isinstance(ask, Mapping) else {"lock_name": ask} for ask in asks]
    for item in items:
        item["lock_name"] = check_name(item.get("lock_name"))
    try:
        msgspec.json.encode(items)
    except (TypeError, ValueError) as error:
        raise invalid_argument(f"cannot be encoded as JSON: {error}", field="locks") from None
    types = {item["lock_name"]: _check_type(item) for item in items}
    if not items or len(types) < len(items):
        raise invalid_argument("must list at least one lock, and no lock twice", field="locks")
    return LockSpec(tuple(sorted(types)), types, {"locks": items, **options.fields}, options)


def check_name(name: object, field: str = "lock_name") -> str:
    """Return a name or ID as the cluster sees it, so that a UUID and its string are the same."""
    if type(name) is not str and not isinstance(name, bytes | bytearray | memoryview):
        try:
            name = msgspec.to_builtins(name)
        except TypeError:
            # A subclass of str is usable. `_check_text` rejects everything else.
            name = str.__str__(name) if isinstance(name, str) else name
    return _check_text(name, field, MAX_NAME_BYTES)


def _check_text(text: object, field: str, max_bytes: int) -> str:
    if not isinstance(text, str):
        raise invalid_argument(f"expected a string, got {text!r}", field=field)
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise invalid_argument(f"{text!r} is not valid Unicode", field=field) from None
    if not 0 < size <= max_bytes:
        raise invalid_argument(f"must have 1 to {max_bytes} bytes, but has {size}", field=field)
    return text


def _check_type(item: Mapping[str, Any]) -> str:
    lock_type = item.get("lock_type", "exclusive")
    if lock_type not in LOCK_TYPES:
        raise invalid_argument(
            f"expected 'exclusive', 'shared' or 'semaphore', got {lock_type!r}", field="lock_type"
        )
    for field in ("permits", "limit"):
        if item.get(field) is not None and not isinstance(item[field], int):
            raise invalid_argument(f"expected an integer, got {item[field]!r}", field=field)
    return str(LOCK_TYPES[LOCK_TYPES.index(lock_type)])
