"""Exhaustive model checking of small clusters for stale reads and deadlocks.

A *world* is one global state of the model. Set `MODEL_WORLDS=1000000` to explore the large cases
much further, which takes minutes.
"""

import os
from collections.abc import Callable
from typing import Any

import pytest

from cache_support.model_cases import INCR, LARGE, PAST_LEASE, READ, SMALL, three_nodes, two_nodes
from cache_support.model_checker import Case, FaultBudget, explore
from mesi_cache.core.cache import requester
from mesi_cache.core.cache.controller import CacheController
from mesi_cache.core.cache.line import Line
from mesi_cache.core.cache.requester import Requester
from mesi_cache.core.cache.table import Action

pytestmark = pytest.mark.full

MAX_WORLDS = int(os.environ.get("MODEL_WORLDS", "0"))  # 0 selects a small default.


@pytest.mark.parametrize("name", SMALL)
def test_small_case_is_safe_and_deadlock_free(name: str) -> None:
    result = explore(SMALL[name], max_worlds=100_000)
    print(name, result)
    assert result.complete
    assert result.terminal > 0


@pytest.mark.parametrize("name", LARGE)
def test_large_case_up_to_world_limit(name: str) -> None:
    result = explore(LARGE[name], max_worlds=MAX_WORLDS or 60)
    print(name, result)
    assert result.complete or result.worlds == (MAX_WORLDS or 60)


def test_symmetry_reduction_at_most_halves_the_worlds() -> None:
    scripts = three_nodes([INCR], [READ], [READ])
    full = explore(Case(scripts, max_in_flight=3), max_worlds=10_000)
    reduced = explore(Case(scripts, max_in_flight=3, symmetric=("b", "c")), max_worlds=10_000)
    assert reduced.complete
    assert full.complete
    assert full.worlds / 2 <= reduced.worlds < full.worlds


def _do_nothing(*_: Any) -> None:
    """Do nothing, in place of a method that a mutation disables."""


# Deliberate bugs that the checker must find: (class, method, replacement, case that exposes it).
# A dead grant is a copy that was invalidated or expired while it was in flight.
MUTATIONS: dict[str, tuple[type, str, Callable[..., Any], Case]] = {
    "a copy outlives its lease": (
        Line,
        "is_valid",
        lambda line, now_ms: now_ms < line.ttl_deadline_ms,
        Case(
            two_nodes([READ, INCR], [INCR, READ]),
            FaultBudget(drop=1, time=(PAST_LEASE,)),
            max_in_flight=3,
        ),
    ),
    "a dead grant is installed": (
        Requester,
        "_do_record_invalidation",
        _do_nothing,
        SMALL["two writers that read back"],
    ),
    "messages are never resent": (
        CacheController,
        "_resend",
        _do_nothing,
        Case(two_nodes([], [INCR]), FaultBudget(drop=1), max_in_flight=3),
    ),
}


@pytest.mark.parametrize("mutation", MUTATIONS)
def test_mutation_is_found_with_trace(mutation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cls, name, replacement, case = MUTATIONS[mutation]
    monkeypatch.setattr(cls, name, replacement)
    if name == "_do_record_invalidation":
        monkeypatch.setitem(requester._ACTION_HANDLERS, Action.MARK_DEAD, replacement)
    with pytest.raises(AssertionError) as raised:
        explore(case, max_worlds=20_000)
    assert "\nsubmit " in str(raised.value)
