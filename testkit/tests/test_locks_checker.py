"""Tests for the checker of mutual exclusion and fencing tokens."""

from typing import Any

import pytest

from testkit.checkers import locks
from testkit.history import Operation

type Row = tuple[str, str, str, Any, int, int | None, Any]


def make_history(*rows: Row) -> list[Operation]:
    """Build a history from (process, kind, lock, argument, start_ms, end_ms, token) rows.

    An end time of None means that the outcome is unknown.
    """
    return [
        Operation(
            number=number,
            process=process,
            kind=kind,
            key=key,
            argument=argument,
            invoked_us=invoked * 1000,
            completed_us=None if completed is None else completed * 1000,
            status="unknown" if completed is None else "ok",
            result=result,
        )
        for number, (process, kind, key, argument, invoked, completed, result) in enumerate(rows)
    ]


SHARED = {"type": "shared"}
LEASE = {"ttl_ms": 100}
MULTI_LOCK_REQUEST = {"together": "r1"}
TWO_OF_THREE_PERMITS = {"type": "semaphore", "permits": 2, "limit": 3}
ONE_OF_THREE_PERMITS = {"type": "semaphore", "permits": 1, "limit": 3}

VALID = {
    "lock passes to a waiter": make_history(
        ("a", "acquire", "l", None, 0, 1, 1),
        ("b", "acquire", "l", None, 0, 6, 2),
        ("a", "release", "l", None, 5, 7, None),
    ),
    "two shared holders": make_history(
        ("a", "acquire", "l", SHARED, 0, 1, 1), ("b", "acquire", "l", SHARED, 2, 3, 2)
    ),
    "semaphore at its limit": make_history(
        ("a", "acquire", "l", TWO_OF_THREE_PERMITS, 0, 1, 1),
        ("b", "acquire", "l", ONE_OF_THREE_PERMITS, 2, 3, 2),
    ),
    "granted after the lease expired": make_history(
        ("a", "acquire", "l", LEASE, 0, 50, 1), ("b", "acquire", "l", None, 60, 101, 2)
    ),
    "unknown release took effect": make_history(
        ("a", "acquire", "l", None, 0, 1, 1),
        ("a", "release", "l", None, 2, None, None),
        ("b", "acquire", "l", None, 3, 4, 2),
    ),
    "different locks": make_history(
        ("a", "acquire", "l", None, 0, 1, 1), ("b", "acquire", "m", None, 2, 3, 2)
    ),
    "repeated acquire keeps its token": make_history(
        ("a", "acquire", "l", None, 0, 1, 1),
        ("a", "acquire", "l", None, 2, 3, 1),
        ("a", "release_all", "", None, 4, 5, None),
        ("b", "acquire", "l", None, 4, 5, 2),
    ),
    "force-released by an operator": make_history(
        ("a", "acquire", "l", None, 0, 1, 1),
        ("root", "force_release", "l", None, 2, 3, None),
        ("b", "acquire", "l", None, 4, 5, 2),
    ),
    "retry returns the token of an unknown acquire": make_history(
        ("a", "acquire", "l", None, 0, None, None),
        ("b", "acquire", "m", None, 1, 2, 8),
        ("a", "acquire", "l", None, 3, 4, 7),
    ),
    "unknown release had no effect": make_history(
        ("a", "acquire", "l", None, 0, 1, 7),
        ("b", "acquire", "m", None, 2, 3, 8),
        ("a", "release", "l", None, 4, None, None),
        ("a", "acquire", "l", None, 5, 6, 7),
    ),
    "several locks in one grant": make_history(
        ("a", "acquire", "l", MULTI_LOCK_REQUEST, 0, 1, 1),
        ("a", "acquire", "m", MULTI_LOCK_REQUEST, 0, 2, 1),
    ),
    "concurrent grants with tokens in either order": make_history(
        ("a", "acquire", "l", None, 0, 10, 2), ("b", "acquire", "m", None, 0, 9, 1)
    ),
}
INVALID = {
    "two exclusive holders": make_history(
        ("a", "acquire", "l", None, 0, 1, 1), ("b", "acquire", "l", None, 2, 3, 2)
    ),
    "shared and exclusive holders": make_history(
        ("a", "acquire", "l", SHARED, 0, 1, 1), ("b", "acquire", "l", None, 2, 3, 2)
    ),
    "granted before the release was requested": make_history(
        ("a", "acquire", "l", None, 0, 1, 1),
        ("b", "acquire", "l", None, 2, 3, 2),
        ("a", "release", "l", None, 4, 5, None),
    ),
    "granted during the lease": make_history(
        ("a", "acquire", "l", LEASE, 0, 50, 1), ("b", "acquire", "l", None, 60, 70, 2)
    ),
    "granted during a renewed lease": make_history(
        ("a", "acquire", "l", LEASE, 0, 1, 1),
        ("a", "keepalive", "", None, 90, 91, None),
        ("b", "acquire", "l", None, 110, 120, 2),
    ),
    "too many permits": make_history(
        ("a", "acquire", "l", TWO_OF_THREE_PERMITS, 0, 1, 1),
        ("b", "acquire", "l", TWO_OF_THREE_PERMITS, 2, 3, 2),
    ),
    "later grant has a lower token": make_history(
        ("a", "acquire", "l", None, 0, 1, 5), ("b", "acquire", "m", None, 2, 3, 4)
    ),
    "token is issued twice": make_history(
        ("a", "acquire", "l", None, 0, 10, 5), ("b", "acquire", "m", None, 0, 10, 5)
    ),
    "lower token after an unknown acquire was released": make_history(
        ("a", "acquire", "l", None, 0, None, None),
        ("b", "acquire", "m", None, 1, 2, 8),
        ("a", "release", "l", None, 3, 4, None),
        ("a", "acquire", "l", None, 5, 6, 7),
    ),
    "same token for two separate grants to one client": make_history(
        ("a", "acquire", "l", MULTI_LOCK_REQUEST, 0, 10, 5), ("a", "acquire", "m", None, 0, 10, 5)
    ),
    "old token is reused after a newer grant": make_history(
        ("a", "acquire", "l", None, 0, 1, 1),
        ("a", "release", "l", None, 2, 3, None),
        ("b", "acquire", "l", None, 4, 5, 2),
        ("b", "release", "l", None, 6, 7, None),
        ("a", "acquire", "l", None, 8, 9, 1),
    ),
}


@pytest.mark.parametrize("name", VALID)
def test_valid_history_is_accepted(name: str) -> None:
    locks.check(VALID[name]).require()


@pytest.mark.parametrize("name", INVALID)
def test_invalid_history_is_rejected(name: str) -> None:
    verdict = locks.check(INVALID[name])
    assert verdict.valid is False
    assert len(verdict.window) >= 2
