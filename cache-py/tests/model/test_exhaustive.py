"""Exhaustive model checking of small clusters for stale reads and deadlocks.

Set `MODEL_WORLDS=1000000` to explore the large cases much further, which takes minutes.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest

from cache_support.model_cases import LARGE, MORE, OVER, READ, SMALL, three_nodes, two_nodes
from cache_support.model_checker import Budget, Case, explore
from mesi_cache.core.cache import requester
from mesi_cache.core.cache.controller import CacheController
from mesi_cache.core.cache.line import Line
from mesi_cache.core.cache.requester import Requester
from mesi_cache.core.cache.table import Action

WORLDS = int(os.environ.get("MODEL_WORLDS", "0"))


@pytest.mark.parametrize("name", SMALL)
def test_no_order_of_arrival_shows_an_old_value_or_leaves_anyone_waiting(name: str) -> None:
    explored = explore(SMALL[name], most_worlds=100_000)
    print(name, explored)
    assert explored.complete
    assert explored.quiet > 0


@pytest.mark.parametrize("name", LARGE)
def test_larger_cases_as_far_as_asked(name: str) -> None:
    explored = explore(LARGE[name], most_worlds=WORLDS or 60)
    print(name, explored)
    assert explored.complete or explored.worlds == (WORLDS or 60)


def test_nodes_that_play_the_same_part_are_told_apart_only_when_asked_to() -> None:
    scripts = three_nodes([MORE], [READ], [READ])
    whole = explore(Case(scripts, most_letters=3), most_worlds=10_000)
    half = explore(Case(scripts, most_letters=3, alike=("b", "c")), most_worlds=10_000)
    assert half.complete
    assert whole.complete
    assert whole.worlds / 2 <= half.worlds < whole.worlds


def _nothing(*_: Any) -> None:
    """A step that somebody forgot."""


BUGS: dict[str, tuple[type, str, Callable[..., Any], Case]] = {
    "a copy outlives its lease": (
        Line,
        "is_valid",
        lambda line, now_ms: now_ms < line.ttl_deadline_ms,
        Case(two_nodes([READ, MORE], [MORE, READ]), Budget(drop=1, time=(OVER,)), most_letters=3),
    ),
    "a dead grant is installed": (
        Requester,
        "_do_record_invalidation",
        _nothing,
        SMALL["two writers that read back"],
    ),
    "messages are never resent": (
        CacheController,
        "_resend",
        _nothing,
        Case(two_nodes([], [MORE]), Budget(drop=1), most_letters=3),
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found_with_the_moves_that_lead_to_it(
    bug: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind, name, wrong, case = BUGS[bug]
    monkeypatch.setattr(kind, name, wrong)
    if name == "_do_record_invalidation":
        monkeypatch.setitem(requester._ACTION_HANDLERS, Action.MARK_DEAD, wrong)
    with pytest.raises(AssertionError) as found:
        explore(case, most_worlds=20_000)
    assert "\nask " in str(found.value)
