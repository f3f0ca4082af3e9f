"""A checker for the lock manager's minimum hold times and watches.

It complements `locks`, and reads the same history. It recognizes these kinds of operations:

* `acquire`: the argument may contain "type", "ttl_ms", "min_hold_ms" and "value". The result is the
  fencing token. A client must not change the value of a lock that it already holds.
* `release`: an outcome of "ok" means that the client no longer holds the lock.
* `watch`: the result is a list of the lock's holders, each as `(client, token, value)`.

The history must not contain forced releases, which end a minimum hold time.
"""

import math
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from testkit.checkers.verdict import Verdict
from testkit.history import History, Operation


class _Grant(NamedTuple):
    """A successful acquire, with bounds on the time at which its hold ended."""

    acquire: Operation
    granted_us: int  # When the client received the grant.
    earliest_end_us: float
    latest_end_us: float

    def argument(self, name: str, default: Any) -> Any:
        return (self.acquire.argument or {}).get(name, default)


def check(history: History | Iterable[Operation], *, slack_ms: float = 0) -> Verdict:
    """Check that no grant cuts a minimum hold time short, and that no watch returns stale holders.

    `slack_ms` shortens every lease and minimum hold time, to allow for clock drift.
    """
    operations_by_lock: dict[str, list[Operation]] = {}
    for operation in sorted(history, key=lambda operation: operation.invoked_us):
        operations_by_lock.setdefault(operation.key, []).append(operation)
    counts = {"minimum holds": 0, "watches": 0}
    for operations in operations_by_lock.values():
        grants = _find_grants(operations, slack_ms)
        watches = [item for item in operations if item.kind == "watch" and item.status == "ok"]
        for problem in _check_minimum_holds(grants, slack_ms):
            return problem
        for watch in watches:
            for problem in _check_watch(watch, grants):
                return problem
        counts["minimum holds"] += sum(bool(grant.argument("min_hold_ms", 0)) for grant in grants)
        counts["watches"] += len(watches)
    return Verdict(True, counts=counts)


def _find_grants(operations: list[Operation], slack_ms: float) -> list[_Grant]:
    """Derive the grants from the operations on one lock, which are sorted by invocation time."""
    grants = []
    next_release: dict[str, Operation] = {}  # By client.
    for operation in reversed(operations):
        if operation.kind == "release" and operation.status != "fail":
            next_release[operation.process] = operation
        elif operation.kind == "acquire" and operation.status == "ok":
            assert operation.completed_us is not None
            ttl_ms = (operation.argument or {}).get("ttl_ms", math.inf)
            earliest_end_us = operation.invoked_us + (ttl_ms - slack_ms) * 1000
            latest_end_us = math.inf
            if (release := next_release.get(operation.process)) is not None:
                earliest_end_us = min(earliest_end_us, release.invoked_us)
                latest_end_us = release.completed_us or math.inf
            grants.append(_Grant(operation, operation.completed_us, earliest_end_us, latest_end_us))
    return grants[::-1]


def _check_minimum_holds(grants: list[_Grant], slack_ms: float) -> Iterator[Verdict]:
    """Yield a verdict for each conflicting grant that arrived within a minimum hold time."""
    for grant in grants:
        if not (min_hold_ms := grant.argument("min_hold_ms", 0)):
            continue
        end_us = grant.acquire.invoked_us + (min_hold_ms - slack_ms) * 1000
        for later in grants:
            types = (grant.argument("type", "exclusive"), later.argument("type", "exclusive"))
            is_later = later.acquire.result > grant.acquire.result
            if is_later and "exclusive" in types and later.granted_us < end_us:
                reason = f"lock {grant.acquire.key!r} was granted within a minimum hold time"
                yield Verdict(False, reason, (grant.acquire, later.acquire))


def _check_watch(watch: Operation, grants: list[_Grant]) -> Iterator[Verdict]:
    """Yield a verdict for each grant that contradicts the holders in a watch's result."""
    assert watch.completed_us is not None
    holders = {token: (client, value) for client, token, value in watch.result}
    for grant in grants:
        acquire = grant.acquire
        holder = holders.get(acquire.result)
        problem = ""
        if holder is None:
            if grant.granted_us < watch.invoked_us and watch.completed_us < grant.earliest_end_us:
                problem = "missed a holder"
        elif holder != (acquire.process, grant.argument("value", "")):
            problem = "returned the wrong client or value"
        elif grant.latest_end_us < watch.invoked_us:
            problem = "returned a holder that had released the lock"
        if problem:
            yield Verdict(False, f"a watch of lock {watch.key!r} {problem}", (acquire, watch))
