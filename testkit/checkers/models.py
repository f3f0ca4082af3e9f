"""Sequential specifications for the linearizability checker.

A model is a small state machine for one key. Given a state and an operation, it returns the next
state, or `ILLEGAL` if the operation could not have returned its result in that state. An operation
with an unknown outcome has no result, so it is applied without that comparison. States must be
hashable. Arguments and results are plain JSON values.
"""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from testkit.history import Operation


class _Illegal:
    def __repr__(self) -> str:
        return "ILLEGAL"


ILLEGAL: Final = _Illegal()

_ABSENT: Final = 0  # The version of a key that does not exist.
_UNOBSERVED: Final = -1  # A version or token that no operation has returned yet.


class Model(Protocol):
    """The sequential specification of an object."""

    def initial(self) -> Hashable:
        """Return the state of a key that has never been written."""

    def step(self, state: Any, operation: Operation) -> Hashable | _Illegal:
        """Return the state after `operation`, or ILLEGAL if its result is impossible."""

    def is_read(self, operation: Operation) -> bool:
        """Return whether the operation leaves the state unchanged."""


def freeze(value: Any) -> Hashable:
    """Convert a JSON value to a hashable one that preserves equality. 1 and True stay distinct."""
    match value:
        case bool():
            return ("bool", value)
        case dict():
            return ("dict", tuple(sorted((key, freeze(item)) for key, item in value.items())))
        case list() | tuple():
            return ("list", *(freeze(item) for item in value))
        case _:
            return value  # type: ignore[no-any-return]  # The other JSON types are hashable.


@dataclass(frozen=True, slots=True)
class Register:
    """A register that holds one value.

    It supports these operations:

    * `read` returns the value, or None if the key is absent.
    * `write` stores its argument, and `delete` removes the value.
    * `cas` takes `(expected, new)` and returns whether it swapped.
    * `incr` adds its argument and returns the new value.

    A completed `read`, `cas` or `incr` must have its result recorded. A stored null is treated as
    absent. Use `VersionedRegister` where that difference matters.
    """

    default: Any = None

    def initial(self) -> Hashable:
        """Return the default value."""
        return freeze(self.default)

    def is_read(self, operation: Operation) -> bool:
        """Return whether the operation is a read or a compare-and-swap that did not swap."""
        return operation.kind == "read" or (
            operation.kind == "cas" and operation.status == "ok" and operation.result is False
        )

    def step(self, state: Any, operation: Operation) -> Hashable | _Illegal:
        """Return the value after `operation`, or ILLEGAL if its result is impossible."""
        has_result = operation.status == "ok"
        match operation.kind:
            case "read":
                return ILLEGAL if has_result and freeze(operation.result) != state else state
            case "write":
                return freeze(operation.argument)
            case "delete":
                return None
            case "cas":
                expected_value, new_value = operation.argument
                swapped = freeze(expected_value) == state
                if has_result and operation.result is not swapped:
                    return ILLEGAL
                return freeze(new_value) if swapped else state
            case "incr":
                total = (state or 0) + operation.argument
                return ILLEGAL if has_result and operation.result != total else total
            case kind:
                raise ValueError(f"Register does not support the operation {kind!r}")


@dataclass(frozen=True, slots=True)
class VersionedRegister:
    """A register that gives every change a version greater than all earlier ones.

    It supports these operations:

    * `read` returns {"value", "version"}, or None if the key is absent.
    * `write` stores its argument and returns the version. The result of `delete` is ignored.
    * `cas` takes {"expected_version", "value"}, where version 0 means absent. It returns the new
      version, or False on a mismatch.
    * `incr` adds its argument and returns {"value", "version"}.

    If the result of a `write`, `cas` or `incr` is None or its outcome is unknown, the new version
    is inferred from the first operation that observes it.
    """

    def initial(self) -> Hashable:
        """Return the state (value, version, highest version seen) of an absent key."""
        return (None, _ABSENT, 0)

    def is_read(self, operation: Operation) -> bool:
        """Return whether the operation is a read or a compare-and-swap that did not swap."""
        return operation.kind == "read" or (
            operation.kind == "cas" and operation.status == "ok" and operation.result is False
        )

    def step(self, state: Any, operation: Operation) -> Hashable | _Illegal:
        """Return the state after `operation`, or ILLEGAL if its result is impossible."""
        value, version, max_seen = state
        has_result = operation.status == "ok"
        result = operation.result
        match operation.kind:
            case "read":
                if not has_result:
                    return state  # type: ignore[no-any-return]  # The state is always a tuple.
                if result is None:
                    return state if version == _ABSENT else ILLEGAL
                if freeze(result["value"]) != value or version == _ABSENT:
                    return ILLEGAL
                return _observe_version(state, result["version"])
            case "write":
                return _after_write(
                    freeze(operation.argument), max_seen, result if has_result else None
                )
            case "delete":
                return (None, _ABSENT, max_seen)
            case "cas":
                expected_version = operation.argument["expected_version"]
                new_value = freeze(operation.argument["value"])
                if has_result and result is False:
                    return ILLEGAL if version == expected_version else state
                # An unobserved version can equal any version above the highest one seen.
                matches = version == expected_version or (
                    version == _UNOBSERVED and expected_version > max_seen
                )
                if matches:
                    return _after_write(
                        new_value, max(max_seen, expected_version), result if has_result else None
                    )
                return ILLEGAL if has_result else state
            case "incr":
                total = (value or 0) + operation.argument
                if has_result and result is not None and result["value"] != total:
                    return ILLEGAL
                return _after_write(
                    total, max_seen, result["version"] if has_result and result else None
                )
            case kind:
                raise ValueError(f"VersionedRegister does not support the operation {kind!r}")


def _observe_version(state: tuple[Any, int, int], observed: int) -> Hashable | _Illegal:
    """Return the state after a read of version `observed`, or ILLEGAL if that is impossible."""
    value, version, max_seen = state
    if version == observed:
        return state
    if version == _UNOBSERVED and observed > max_seen:
        return (value, observed, observed)
    return ILLEGAL


def _after_write(value: Hashable, max_seen: int, observed: int | None) -> Hashable | _Illegal:
    """Return the state after a write, or ILLEGAL if the write did not increase the version.

    `observed` is the version that the write returned, or None if that version is unknown.
    """
    if observed is None:
        return (value, _UNOBSERVED, max_seen)
    return (value, observed, observed) if observed > max_seen else ILLEGAL


class _LockMode(NamedTuple):
    kind: str
    permits: int
    limit: int


class _Hold(NamedTuple):
    client: str
    mode: _LockMode
    token: int


@dataclass(frozen=True, slots=True)
class Lock:
    """A single lock with fencing tokens, which can be exclusive, shared or a semaphore.

    The client is the operation's `process`. The lock supports these operations:

    * `acquire` takes {"type", "permits", "limit"} and returns the fencing token.
    * `release` returns True, or False if the client did not hold the lock.
    * `read` returns a mapping from each holder to its token.

    Every grant increases the token. A client that acquires a lock that it already holds keeps its
    token. This model does not cover leases, waiting or the order of tokens across locks. Use
    `checkers.locks` for those.
    """

    def initial(self) -> Hashable:
        """Return the state (holds, highest token seen) of a free lock."""
        return ((), 0)

    def is_read(self, operation: Operation) -> bool:
        """Return whether the operation is a read or the release of a lock that was not held."""
        return operation.kind == "read" or (
            operation.kind == "release" and operation.status == "ok" and operation.result is False
        )

    def step(self, state: Any, operation: Operation) -> Hashable | _Illegal:
        """Return the state after `operation`, or ILLEGAL if its result is impossible."""
        holds, max_seen = state
        client = operation.process
        client_hold = next((hold for hold in holds if hold.client == client), None)
        other_holds = [hold for hold in holds if hold.client != client]
        has_result = operation.status == "ok"
        match operation.kind:
            case "acquire":
                argument = operation.argument or {}
                mode = _LockMode(
                    argument.get("type", "exclusive"),
                    argument.get("permits", 1),
                    argument.get("limit", 1),
                )
                token = operation.result if has_result else None
                if client_hold is not None and client_hold.mode == mode:
                    if token is None or token == client_hold.token:
                        return state  # type: ignore[no-any-return]  # Always a tuple.
                    if client_hold.token != _UNOBSERVED:
                        return ILLEGAL
                    new_holds = tuple(sorted([*other_holds, _Hold(client, mode, token)]))
                    return (new_holds, max(token, max_seen))
                if not _is_compatible(mode, other_holds):
                    return ILLEGAL if has_result else state
                if token is not None and token <= max_seen:
                    return ILLEGAL
                new_holds = tuple(sorted([*other_holds, _Hold(client, mode, token or _UNOBSERVED)]))
                return (new_holds, token or max_seen)
            case "release":
                if has_result and operation.result is False:
                    return state if client_hold is None else ILLEGAL
                if has_result and client_hold is None:
                    return ILLEGAL
                return (tuple(other_holds), max_seen)
            case "read":
                return _observe_holders(state, operation.result) if has_result else state
            case kind:
                raise ValueError(f"Lock does not support the operation {kind!r}")


def _observe_holders(state: Any, holders: dict[str, int]) -> Hashable | _Illegal:
    """Return the state after a read that returned `holders`, filling in unobserved tokens."""
    holds, max_seen = state
    if {hold.client for hold in holds} != holders.keys():
        return ILLEGAL
    if any(hold.token not in (_UNOBSERVED, holders[hold.client]) for hold in holds):
        return ILLEGAL
    observed_holds = tuple(hold._replace(token=holders[hold.client]) for hold in holds)
    return (observed_holds, max(max_seen, *holders.values(), 0))


def _is_compatible(mode: _LockMode, other_holds: list[_Hold]) -> bool:
    """Return whether the lock can be granted in `mode` alongside `other_holds`."""
    if not other_holds:
        return mode.permits <= mode.limit
    if mode.kind == "exclusive" or any(hold.mode.kind != mode.kind for hold in other_holds):
        return False
    if mode.kind == "shared":
        return True
    limits_agree = all(hold.mode.limit == mode.limit for hold in other_holds)
    used_permits = sum(hold.mode.permits for hold in other_holds)
    return limits_agree and used_permits + mode.permits <= mode.limit
