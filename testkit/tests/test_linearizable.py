"""Tests for the linearizability checker, using known histories and a brute-force reference."""

from itertools import permutations
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from testkit.checkers import linearizable
from testkit.checkers.models import ILLEGAL, Lock, Model, Register, VersionedRegister, freeze
from testkit.history import History, Operation

pytestmark = pytest.mark.full

type Row = tuple[str, str, Any, int, int | None, Any]


def make_history(*rows: Row, key: str = "x") -> list[Operation]:
    """Build a history from (process, kind, argument, start, end, result) rows.

    An end time of None means that the outcome is unknown.
    """
    return [
        Operation(
            number=number,
            process=process,
            kind=kind,
            key=key,
            argument=argument,
            invoked_us=invoked,
            completed_us=completed,
            status="unknown" if completed is None else "ok",
            result=result,
        )
        for number, (process, kind, argument, invoked, completed, result) in enumerate(rows)
    ]


VALID: dict[str, tuple[Model, list[Operation]]] = {
    "empty history": (Register(), []),
    "read concurrent with a write sees either value": (
        Register(),
        make_history(
            ("a", "write", 1, 0, 10, None),
            ("b", "read", None, 1, 3, None),
            ("c", "read", None, 4, 6, 1),
        ),
    ),
    "unknown write takes effect late": (
        Register(),
        make_history(
            ("a", "write", 1, 0, None, None),
            ("b", "read", None, 5, 6, None),
            ("b", "read", None, 100, 101, 1),
        ),
    ),
    "unknown write never takes effect": (
        Register(),
        make_history(("a", "write", 1, 0, None, None), ("b", "read", None, 5, 6, None)),
    ),
    "failed compare-and-swap leaves the value unchanged": (
        Register(),
        make_history(
            ("a", "write", 1, 0, 1, None),
            ("b", "cas", [2, 3], 2, 3, False),
            ("b", "cas", [1, 3], 4, 5, True),
            ("b", "read", None, 6, 7, 3),
        ),
    ),
    "concurrent increments": (
        Register(),
        make_history(
            ("a", "incr", 1, 0, 9, 2),
            ("b", "incr", 1, 0, 9, 1),
            ("b", "incr", 5, 10, 11, 7),
        ),
    ),
    "version of an unknown write is inferred from a read": (
        VersionedRegister(),
        make_history(
            ("a", "write", "u", 0, None, None),
            ("b", "read", None, 5, 6, {"value": "u", "version": 4}),
            ("b", "cas", {"expected_version": 4, "value": "v"}, 7, 8, 5),
            ("b", "delete", None, 9, 10, None),
            ("b", "read", None, 11, 12, None),
            ("b", "cas", {"expected_version": 0, "value": "w"}, 13, 14, 6),
        ),
    ),
    "overlapping shared holds with increasing tokens": (
        Lock(),
        make_history(
            ("a", "acquire", {"type": "shared"}, 0, 1, 1),
            ("b", "acquire", {"type": "shared"}, 2, 3, 2),
            ("a", "release", None, 4, 5, True),
            ("b", "release", None, 4, 5, True),
            ("c", "acquire", {"type": "exclusive"}, 3, 9, 3),
            ("c", "acquire", {"type": "exclusive"}, 10, 11, 3),
        ),
    ),
    "unknown acquire has no effect": (
        Lock(),
        make_history(
            ("a", "acquire", None, 0, None, None),
            ("b", "acquire", None, 5, 6, 7),
            ("b", "release", None, 7, 8, True),
            ("a", "acquire", None, 9, 10, 8),
        ),
    ),
    "reads observe a release and an unknown acquire": (
        Lock(),
        make_history(
            ("a", "acquire", None, 0, 1, 1),
            ("r", "read", None, 2, 3, {"a": 1}),
            ("a", "release", None, 4, 5, True),
            ("r", "read", None, 6, 7, {}),
            ("b", "acquire", None, 6, None, None),
            ("r", "read", None, 8, 9, {"b": 4}),
        ),
    ),
}
INVALID: dict[str, tuple[Model, list[Operation]]] = {
    "stale read": (
        Register(),
        make_history(
            ("a", "write", 1, 0, 1, None),
            ("a", "write", 2, 2, 3, None),
            ("b", "read", None, 4, 5, 1),
        ),
    ),
    "later read returns an older value": (
        Register(),
        make_history(
            ("a", "write", 1, 0, 100, None),
            ("b", "read", None, 10, 11, 1),
            ("c", "read", None, 12, 13, None),
        ),
    ),
    "unknown write is visible and then disappears": (
        Register(),
        make_history(
            ("a", "write", 1, 0, None, None),
            ("b", "read", None, 10, 11, 1),
            ("c", "read", None, 12, 13, None),
        ),
    ),
    "value is read before it is written": (
        Register(),
        make_history(("b", "read", None, 0, 1, 7), ("a", "write", 7, 2, 3, None)),
    ),
    "two successful swaps from the same value": (
        Register(),
        make_history(
            ("a", "write", 1, 0, 1, None),
            ("b", "cas", [1, 2], 2, 9, True),
            ("c", "cas", [1, 3], 2, 9, True),
        ),
    ),
    "lost increment": (
        Register(),
        make_history(("a", "incr", 1, 0, 9, 1), ("b", "incr", 1, 0, 9, 1)),
    ),
    "1 is read back as True": (
        Register(),
        make_history(("a", "write", 1, 0, 1, None), ("b", "read", None, 2, 3, True)),
    ),
    "version is reused": (
        VersionedRegister(),
        make_history(
            ("a", "write", "u", 0, 1, 1),
            ("a", "delete", None, 2, 3, None),
            ("a", "write", "v", 4, 5, 1),
        ),
    ),
    "deleted key is still readable": (
        VersionedRegister(),
        make_history(
            ("a", "write", "u", 0, 1, 1),
            ("a", "delete", None, 2, 3, None),
            ("b", "read", None, 4, 5, {"value": "u", "version": 1}),
        ),
    ),
    "two exclusive holders": (
        Lock(),
        make_history(("a", "acquire", None, 0, 1, 1), ("b", "acquire", None, 2, 3, 2)),
    ),
    "decreasing token": (
        Lock(),
        make_history(
            ("a", "acquire", None, 0, 1, 5),
            ("a", "release", None, 2, 3, True),
            ("b", "acquire", None, 4, 5, 4),
        ),
    ),
    "semaphore exceeds its limit": (
        Lock(),
        make_history(
            ("a", "acquire", {"type": "semaphore", "permits": 2, "limit": 3}, 0, 1, 1),
            ("b", "acquire", {"type": "semaphore", "permits": 2, "limit": 3}, 2, 3, 2),
        ),
    ),
    "holder is observed after its release": (
        Lock(),
        make_history(
            ("a", "acquire", None, 0, 1, 1),
            ("a", "release", None, 2, 3, True),
            ("r", "read", None, 4, 5, {"a": 1}),
        ),
    ),
    "holder is observed with the wrong token": (
        Lock(),
        make_history(("a", "acquire", None, 0, 1, 1), ("r", "read", None, 4, 5, {"a": 2})),
    ),
    "release by the holder is rejected": (
        Lock(),
        make_history(("a", "acquire", None, 0, 1, 1), ("a", "release", None, 2, 3, False)),
    ),
}


@pytest.mark.parametrize("name", VALID)
def test_valid_history_is_accepted(name: str) -> None:
    model, operations = VALID[name]
    linearizable.check(operations, model).require()


@pytest.mark.parametrize("name", INVALID)
def test_invalid_history_is_rejected(name: str) -> None:
    model, operations = INVALID[name]
    verdict = linearizable.check(operations, model)
    assert verdict.valid is False
    with pytest.raises(AssertionError, match="not linearizable"):
        verdict.require()


def is_linearizable_by_brute_force(operations: list[Operation], model: Model) -> bool:
    """Decide linearizability by trying every order, with and without each unknown operation."""
    candidates = [operation for operation in operations if operation.status != "fail"]
    completed = [operation for operation in candidates if operation.status == "ok"]
    unknown = [operation for operation in candidates if operation.status != "ok"]
    for mask in range(1 << len(unknown)):
        chosen = completed + [operation for bit, operation in enumerate(unknown) if mask >> bit & 1]
        if any(_is_valid_order(order, model) for order in permutations(chosen)):
            return True
    return False


def _is_valid_order(order: tuple[Operation, ...], model: Model) -> bool:
    for index, operation in enumerate(order):
        for later in order[index + 1 :]:
            if later.completed_us is not None and later.completed_us < operation.invoked_us:
                return False
    state: Any = model.initial()
    for operation in order:
        state = model.step(state, operation)
        if state is ILLEGAL:
            return False
    return True


@st.composite
def tiny_histories(draw: st.DrawFn) -> list[Operation]:
    rows: list[Row] = []
    kinds = ["read", "write", "delete", *draw(st.sampled_from([[], ["cas", "incr"]]))]
    for number in range(draw(st.integers(1, 6))):
        start = draw(st.integers(0, 12))
        end = draw(st.one_of(st.none(), st.integers(1, 6)))
        value = st.integers(0, 2)
        kind = draw(st.sampled_from(kinds))
        argument: Any = None
        result: Any = None
        match kind:
            case "read":
                result = draw(st.one_of(st.none(), value))
            case "write":
                argument = draw(value)
            case "cas":
                argument = [draw(st.one_of(st.none(), value)), draw(value)]
                result = draw(st.booleans())
            case "incr":
                argument, result = 1, draw(st.integers(1, 3))
            case _:  # A delete has no argument and no result.
                pass
        # Use distinct times, so that the reference does not need to break ties.
        invoked = start * 100 + number
        completed = None if end is None else (start + end) * 100 + 50 + number
        rows.append((f"p{number}", kind, argument, invoked, completed, result))
    return make_history(*rows)


@given(tiny_histories())
@settings(max_examples=400, deadline=None)
def test_checker_agrees_with_brute_force(operations: list[Operation]) -> None:
    verdict = linearizable.check(operations, Register())
    assert verdict.valid is is_linearizable_by_brute_force(operations, Register())
    if verdict.valid is False:
        assert not is_linearizable_by_brute_force(list(verdict.window), Register()), (
            "the window must itself be invalid"
        )


def test_keys_are_independent_and_failed_operations_are_ignored() -> None:
    valid_operations = make_history(
        ("a", "write", 1, 0, 1, None), ("a", "read", None, 2, 3, 1), key="x"
    )
    invalid_operations = make_history(
        ("a", "write", 1, 0, 1, None), ("a", "read", None, 2, 3, None), key="y"
    )
    verdict = linearizable.check(valid_operations + invalid_operations, Register())
    assert verdict.valid is False
    assert "'y'" in verdict.reason
    invalid_operations[0].status = "fail"
    linearizable.check(valid_operations + invalid_operations, Register()).require()


def test_counterexample_omits_unneeded_reads() -> None:
    rows: list[Row] = []
    for step in range(200):
        rows.append(("a", "write", step, step * 10, step * 10 + 1, None))
        rows.append(("b", "read", None, step * 10 + 2, step * 10 + 3, step))
    rows.append(("c", "read", None, 1505, 1506, 3))
    verdict = linearizable.check(make_history(*rows), Register())
    assert verdict.valid is False
    assert verdict.window[-1].result == 3
    assert sum(operation.kind == "read" for operation in verdict.window) == 1


def test_verdict_is_inconclusive_at_the_search_limit() -> None:
    rows: list[Row] = [(f"p{number}", "incr", 1, 0, 1000, None) for number in range(12)]
    rows.append(("q", "read", None, 2000, 2001, 99))
    operations = make_history(*rows)
    for operation in operations[:12]:
        operation.status, operation.completed_us = "unknown", None
    verdict = linearizable.check(operations, Register(default=0), max_configurations=50)
    assert verdict.valid is None
    with pytest.raises(AssertionError, match="GAVE UP"):
        verdict.require()


def test_large_history_stays_within_the_search_limit() -> None:
    rows: list[Row] = []
    for step in range(2_500):
        base = step * 100
        rows += [
            ("a", "write", step, base, base + 50, None),
            ("b", "read", None, base + 10, base + 60, step),
            ("c", "read", None, base + 55, base + 90, step),
            ("d", "cas", [step, step], base + 61, base + 95, True),
        ]
    linearizable.check(make_history(*rows), Register()).require()


@pytest.mark.parametrize("kind", ["read", "write"])
@pytest.mark.parametrize(("last_value", "is_valid"), [("new", True), ("old", False)])
def test_history_with_a_long_outage_is_decided(kind: str, last_value: str, is_valid: bool) -> None:
    operations = make_history(
        ("a", "write", "old", 0, 1, None),
        ("a", "write", "lost", 2, None, None),
        *(("b", kind, number, 10 + number, None, None) for number in range(100)),
        ("a", "read", None, 200, 201, "old"),
        ("a", "write", "new", 202, 203, None),
        ("a", "read", None, 204, 205, last_value),
    )
    assert linearizable.check(operations, Register(), max_configurations=1000).valid is is_valid


def test_history_round_trips_through_a_file(tmp_path: Path) -> None:
    clock = iter([5, 5, 5, 9])
    original = History(clock=lambda: next(clock))
    first = original.invoke("a", "write", "x", {"deep": [1, None]})
    original.ok(first, {"version": 1}, info=200)
    second = original.invoke("b", "read", "x")
    original.unknown(second, "timeout")
    assert first.invoked_us < (first.completed_us or 0) < second.invoked_us
    original.save(tmp_path / "h.jsonl")
    assert list(History.load(tmp_path / "h.jsonl")) == list(original)
    assert freeze({"b": 1, "a": [True]}) == freeze({"a": [True], "b": 1})
