"""A checker for mutual exclusion and fencing tokens, based on when each lock was certainly held.

The client is the operation's `process`, and the lock is its `key`. The checker recognizes these
kinds of operations:

* `acquire`: the argument may contain "type", "permits", "limit" and "ttl_ms". The result is the
  fencing token. If one request grants several locks, record one operation per lock and give them
  the same "together" value in their arguments.
* `keepalive`: the argument may contain "ttl_ms".
* `release`, `release_all` and `downgrade`.
* `force_release`, which any process may perform.

A client certainly holds a lock from the completion of its acquire until it invokes an operation
that gives up the lock, or until its lease expires. The lease is counted from the *invocation* of
the acquire, as a careful client would count it. If two such holds conflict and overlap, that is a
violation regardless of clocks and network delays. The checker's running time is linear in the
length of the history.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from testkit.checkers.verdict import Verdict
from testkit.history import History, Operation

FOREVER: Final = 1 << 62  # The end time of a hold that has no lease and is never released.
RELEASING_KINDS: Final = ("release", "release_all", "force_release", "downgrade")


@dataclass(slots=True)
class Hold:
    """An interval [start_us, end_us) during which `client` certainly held `lock`.

    `kind` is "exclusive", "shared" or "semaphore". For a semaphore, the client holds `permits` of
    the `limit` permits that exist. `acquire` is the operation that returned the fencing `token`.
    """

    lock: str
    client: str
    kind: str
    permits: int
    limit: int
    token: int
    start_us: int
    end_us: int
    acquire: Operation
    # The earliest time at which the token may have been granted. This is normally the invocation of
    # `acquire`, but is earlier if an operation with an unknown outcome may have obtained the token.
    earliest_grant_us: int


def check(history: History | Iterable[Operation], *, slack_ms: float = 0) -> Verdict:
    """Check that no conflicting holds overlap and that fencing tokens are unique and increasing.

    Tokens must increase with real time across all locks. `slack_ms` shortens every lease, to allow
    for clock drift on real machines.
    """
    operations = sorted(history, key=lambda operation: operation.invoked_us)
    holds = _find_holds(operations, slack_ms)
    for problem in (_check_tokens(holds), _check_overlaps(holds)):
        if problem is not None:
            return problem
    return Verdict(True, "", (), {"holds": len(holds), "operations": len(operations)})


def _find_holds(operations: list[Operation], slack_ms: float) -> list[Hold]:
    """Derive the holds from operations that are sorted by invocation time."""
    holds: list[Hold] = []
    active_holds: dict[tuple[str, str], Hold] = {}  # Keyed by (lock, client).
    # After an operation with an unknown outcome, the client may hold a token without knowing it,
    # and a later acquire may return that token. For each (lock, client), this stores the earliest
    # time at which such a token may have been granted.
    uncertain_since_us: dict[tuple[str, str], int] = {}
    for operation in operations:
        key = (operation.key, operation.process)
        if operation.kind in RELEASING_KINDS and operation.status != "fail":
            for released_key in [
                hold_key for hold_key in active_holds if _releases(operation, hold_key)
            ]:
                released_hold = active_holds.pop(released_key)
                released_hold.end_us = min(released_hold.end_us, operation.invoked_us)
                uncertain_since_us.setdefault(released_key, released_hold.earliest_grant_us)
        if operation.kind in RELEASING_KINDS and operation.status == "ok":
            for ended_key in [
                hold_key for hold_key in uncertain_since_us if _releases(operation, hold_key)
            ]:
                del uncertain_since_us[ended_key]
        if operation.kind == "keepalive" and operation.status == "ok":
            client_holds = [
                hold for hold in active_holds.values() if hold.client == operation.process
            ]
            _extend_leases(operation, client_holds, slack_ms)
        if operation.kind != "acquire":
            continue
        previous_hold = active_holds.get(key)
        if operation.status == "unknown":
            uncertain_since_us.setdefault(key, operation.invoked_us)
        if operation.status == "unknown" and previous_hold is not None:
            # The lock may have been converted to another type, so the old hold is no longer
            # certain.
            previous_hold.end_us = min(previous_hold.end_us, operation.invoked_us)
            del active_holds[key]
        if operation.status != "ok" or operation.completed_us is None:
            continue
        hold = _new_hold(operation, slack_ms)
        hold.earliest_grant_us = uncertain_since_us.pop(key, hold.earliest_grant_us)
        if previous_hold is not None and (previous_hold.kind, previous_hold.token) == (
            hold.kind,
            hold.token,
        ):
            # A repeated acquire extends the same hold.
            previous_hold.end_us = max(previous_hold.end_us, hold.end_us)
            continue
        if previous_hold is not None:
            previous_hold.end_us = min(previous_hold.end_us, operation.invoked_us)
        active_holds[key] = hold
        holds.append(hold)
    return holds


def _releases(operation: Operation, hold_key: tuple[str, str]) -> bool:
    """Return whether `operation` gives up the hold identified by (lock, client)."""
    lock, client = hold_key
    if operation.kind == "force_release":  # An operator releases the holds of all clients.
        return lock == operation.key
    # An empty key, as in `release_all`, applies to all of the client's locks.
    return client == operation.process and operation.key in ("", lock)


def _extend_leases(operation: Operation, holds: list[Hold], slack_ms: float) -> None:
    """Extend the holds that the client certainly still had when it sent a successful keepalive."""
    ttl_ms = (operation.argument or {}).get("ttl_ms")
    for hold in holds:
        if hold.end_us == FOREVER or hold.end_us <= operation.invoked_us:
            continue
        lease_ms = ttl_ms if ttl_ms is not None else hold.acquire.argument["ttl_ms"]
        end_us = operation.invoked_us + round((lease_ms - slack_ms) * 1000)
        hold.end_us = max(hold.end_us, end_us)


def _new_hold(operation: Operation, slack_ms: float) -> Hold:
    argument: dict[str, Any] = operation.argument or {}
    ttl_ms = argument.get("ttl_ms")
    lease_us = FOREVER if ttl_ms is None else round((ttl_ms - slack_ms) * 1000)
    assert operation.completed_us is not None
    return Hold(
        lock=operation.key,
        client=operation.process,
        kind=argument.get("type", "exclusive"),
        permits=argument.get("permits", 1),
        limit=argument.get("limit", 1),
        token=operation.result,
        start_us=operation.completed_us,
        end_us=min(operation.invoked_us + lease_us, FOREVER),
        acquire=operation,
        earliest_grant_us=operation.invoked_us,
    )


def _check_tokens(holds: list[Hold]) -> Verdict | None:
    """Check that tokens are unique and that a later grant has a greater token.

    A grant counts as later if it started after the other grant completed.
    """
    hold_by_token: dict[int, Hold] = {}
    for hold in holds:
        first_hold = hold_by_token.setdefault(hold.token, hold)
        if first_hold is not hold and not _is_same_grant(first_hold, hold):
            return Verdict(
                False,
                f"fencing token {hold.token} was issued twice",
                (first_hold.acquire, hold.acquire),
            )
    # Visit the grants in the order in which they started. `highest_hold` has the highest token
    # among the grants that completed before the current grant started.
    by_completion = sorted(holds, key=lambda hold: hold.start_us)
    highest_hold: Hold | None = None
    index = 0
    for hold in sorted(holds, key=lambda hold: hold.earliest_grant_us):
        while index < len(by_completion) and by_completion[index].start_us < hold.earliest_grant_us:
            if highest_hold is None or by_completion[index].token > highest_hold.token:
                highest_hold = by_completion[index]
            index += 1
        if highest_hold is not None and hold.token < highest_hold.token:
            return Verdict(
                False,
                f"fencing token {hold.token} was issued after token {highest_hold.token}",
                (highest_hold.acquire, hold.acquire),
            )
    return None


def _is_same_grant(hold: Hold, other_hold: Hold) -> bool:
    """Return whether two holds may share a token, because they come from the same grant."""
    if hold.client != other_hold.client:
        return False
    request_group = (hold.acquire.argument or {}).get("together")
    return hold.lock == other_hold.lock or (
        request_group is not None
        and request_group == (other_hold.acquire.argument or {}).get("together")
    )


def _check_overlaps(holds: list[Hold]) -> Verdict | None:
    """Check that no conflicting holds overlap and that no semaphore exceeds its limit."""
    holds_by_lock: dict[str, list[Hold]] = {}
    for hold in sorted(holds, key=lambda hold: hold.start_us):
        if hold.end_us <= hold.start_us:  # The hold had ended before the acquire completed.
            continue
        overlapping = [
            other_hold
            for other_hold in holds_by_lock.get(hold.lock, ())
            if other_hold.end_us > hold.start_us
        ]
        overlapping = [other_hold for other_hold in overlapping if other_hold.client != hold.client]
        conflicts = [other_hold for other_hold in overlapping if _conflicts(hold, other_hold)]
        if conflicts:
            return Verdict(
                False,
                f"lock {hold.lock!r} held by {conflicts[0].client} ({conflicts[0].kind}) and "
                f"{hold.client} ({hold.kind}) at once",
                (conflicts[0].acquire, hold.acquire),
            )
        if hold.kind == "semaphore":
            used_permits = hold.permits + sum(other_hold.permits for other_hold in overlapping)
            if used_permits > hold.limit:
                window = (*(other_hold.acquire for other_hold in overlapping), hold.acquire)
                return Verdict(
                    False,
                    f"semaphore {hold.lock!r}: {used_permits} permits of {hold.limit} held",
                    window,
                )
        holds_by_lock[hold.lock] = [*overlapping, hold]
    return None


def _conflicts(hold: Hold, other_hold: Hold) -> bool:
    return "exclusive" in (hold.kind, other_hold.kind) or hold.kind != other_hold.kind
