"""Sequential specifications for the linearizability checker.

A model is a small state machine for one key. Given a state and an operation, it returns the next
state, or `ILLEGAL` if the operation could not have returned its result in that state. An operation
with an unknown outcome has no result, so it is applied without that comparison. States must be
hashable. Arguments and results are plain JSON values.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from testkit.history import Operation


class _Illegal:
    def __repr__(self) -> str:
        return "ILLEGAL"


ILLEGAL: Final = _Illegal()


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
        known = operation.status == "ok"
        match operation.kind:
            case "read":
                return ILLEGAL if known and freeze(operation.result) != state else state
            case "write":
                return freeze(operation.argument)
            case "delete":
                return None
            case "cas":
                expected, new = operation.argument
                swapped = freeze(expected) == state
                if known and operation.result is not swapped:
                    return ILLEGAL
                return freeze(new) if swapped else state
            case "incr":
                total = (state or 0) + operation.argument
                return ILLEGAL if known and operation.result != total else total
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
        return (None, 0, 0)  # Version 0 means absent, and -1 means not observed yet.

    def is_read(self, operation: Operation) -> bool:
        """Return whether the operation is a read or a compare-and-swap that did not swap."""
        return operation.kind == "read" or (
            operation.kind == "cas" and operation.status == "ok" and operation.result is False
        )

    def step(self, state: Any, operation: Operation) -> Hashable | _Illegal:
        """Return the state after `operation`, or ILLEGAL if its result is impossible."""
        value, version, greatest = state
        known = operation.status == "ok"
        result = operation.result
        match operation.kind:
            case "read":
                if not known:
                    return state  # type: ignore[no-any-return]  # The state is always a tuple.
                if result is None:
                    return state if version == 0 else ILLEGAL
                if freeze(result["value"]) != value or version == 0:
                    return ILLEGAL
                return _learn(state, result["version"])
            case "write":
                return _changed(freeze(operation.argument), greatest, result if known else None)
            case "delete":
                return (None, 0, greatest)
            case "cas":
                wanted = operation.argument["expected_version"]
                new = freeze(operation.argument["value"])
                if known and result is False:
                    return ILLEGAL if version == wanted else state
                # An unobserved version can equal any version above the highest one seen.
                matches = version == wanted or (version == -1 and wanted > greatest)
                if matches:
                    return _changed(new, max(greatest, wanted), result if known else None)
                return ILLEGAL if known else state
            case "incr":
                total = (value or 0) + operation.argument
                if known and result is not None and result["value"] != total:
                    return ILLEGAL
                return _changed(total, greatest, result["version"] if known and result else None)
            case kind:
                raise ValueError(f"VersionedRegister does not support the operation {kind!r}")


def _learn(state: tuple[Any, int, int], seen: int) -> Hashable | _Illegal:
    value, version, greatest = state
    if version == seen:
        return state
    if version == -1 and seen > greatest:
        return (value, seen, seen)
    return ILLEGAL


def _changed(value: Hashable, greatest: int, seen: int | None) -> Hashable | _Illegal:
    if seen is None:
        return (value, -1, greatest)
    return (value, seen, seen) if seen > greatest else ILLEGAL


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
        return ((), 0)  # A hold is (client, type, permits, limit, token). Token -1 is unobserved.

    def is_read(self, operation: Operation) -> bool:
        """Return whether the operation is a read or the release of a lock that was not held."""
        return operation.kind == "read" or (
            operation.kind == "release" and operation.status == "ok" and operation.result is False
        )

    def step(self, state: Any, operation: Operation) -> Hashable | _Illegal:
        """Return the state after `operation`, or ILLEGAL if its result is impossible."""
        holds, greatest = state
        client = operation.process
        mine = [hold for hold in holds if hold[0] == client]
        others = [hold for hold in holds if hold[0] != client]
        known = operation.status == "ok"
        match operation.kind:
            case "acquire":
                argument = operation.argument or {}
                wanted = (
                    argument.get("type", "exclusive"),
                    argument.get("permits", 1),
                    argument.get("limit", 1),
                )
                token = operation.result if known else None
                if mine and mine[0][1:4] == wanted:
                    if token is None or token == mine[0][4]:
                        return state  # type: ignore[no-any-return]  # Always a tuple.
                    if mine[0][4] != -1:
                        return ILLEGAL
                    held = tuple(sorted([*others, (client, *wanted, token)]))
                    return (held, max(token, greatest))
                if not _compatible(wanted, others):
                    return ILLEGAL if known else state
                if token is not None and token <= greatest:
                    return ILLEGAL
                held = tuple(sorted([*others, (client, *wanted, token or -1)]))
                return (held, token or greatest)
            case "release":
                if known and operation.result is False:
                    return ILLEGAL if mine else state
                if known and not mine:
                    return ILLEGAL
                return (tuple(others), greatest)
            case "read":
                return _seen(state, operation.result) if known else state
            case kind:
                raise ValueError(f"Lock does not support the operation {kind!r}")


def _seen(state: Any, holders: dict[str, int]) -> Hashable | _Illegal:
    """Return the state after a read that returned `holders`, filling in unobserved tokens."""
    holds, greatest = state
    if {hold[0] for hold in holds} != holders.keys():
        return ILLEGAL
    if any(hold[4] not in (-1, holders[hold[0]]) for hold in holds):
        return ILLEGAL
    learnt = tuple((*hold[:4], holders[hold[0]]) for hold in holds)
    return (learnt, max(greatest, *holders.values(), 0))


def _compatible(wanted: tuple[str, int, int], others: list[tuple[Any, ...]]) -> bool:
    kind, permits, limit = wanted
    if not others:
        return permits <= limit
    if kind == "exclusive" or any(hold[1] != kind for hold in others):
        return False
    if kind == "shared":
        return True
    return all(hold[3] == limit for hold in others) and (
        permits + sum(hold[2] for hold in others) <= limit
    )
