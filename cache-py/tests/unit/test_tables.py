"""Consistency checks of the transition tables and of the diagrams in DESIGN.md."""

from __future__ import annotations

from pathlib import Path

import pytest
from draw_diagrams import diagrams

from mesi_cache.core.cache import requester
from mesi_cache.core.cache import table as lines
from mesi_cache.core.directory import table as entries

DESIGN = Path(__file__).parents[2] / "DESIGN.md"


def test_every_action_of_a_line_is_implemented() -> None:
    assert set(requester._ACTION_HANDLERS) == set(lines.Action)


@pytest.mark.parametrize("event", [lines.Event.INV, lines.Event.FETCH_KEEP, lines.Event.FETCH_DROP])
def test_every_state_answers_what_its_home_asks(event: lines.Event) -> None:
    """Without an acknowledgment, the home would have to wait for the lease."""
    answers = {lines.Action.ACK_INV, lines.Action.ACK_GONE, lines.Action.ACK_KEPT}
    for state in lines.State:
        _, actions = lines.TABLE[state, event]
        assert answers & set(actions), f"{state} does not acknowledge {event}"


def test_a_copy_is_dropped_whenever_its_line_stops_being_readable_and_only_then() -> None:
    for (state, event), (after, actions) in lines.TABLE.items():
        loses = state in lines.READABLE and after not in lines.READABLE
        assert loses == (lines.Action.DROP in actions), (state, event)


def test_a_request_is_settled_whenever_its_line_stops_waiting_for_data() -> None:
    for (state, event), (after, actions) in lines.TABLE.items():
        ends = state in lines.REQUESTING and after not in lines.REQUESTING
        assert ends == (lines.Action.FINISH in actions), (state, event)


def test_data_that_is_dead_is_never_installed() -> None:
    for (state, event), (_, actions) in lines.TABLE.items():
        dead = event in (lines.Event.DATA_DEAD, lines.Event.DATA_NONE)
        assert not (dead and lines.Action.INSTALL in actions), (state, event)


def test_every_state_is_reached_and_left() -> None:
    for table, states, first in (
        (lines.TABLE, set(lines.State), lines.State.I),
        (entries.TABLE, set(entries.State), entries.State.N),
    ):
        reached = {first}
        while True:
            more = {after for (state, _), (after, _) in table.items() if state in reached}
            if more <= reached:
                break
            reached |= more
        assert reached == states
        left = {state for (state, _), (after, _) in table.items() if after is not state}
        assert left == states


def test_the_home_logs_before_it_grants_ownership_with_a_change() -> None:
    for _, actions in entries.TABLE.values():
        if entries.Action.GRANT_M in actions:
            assert actions.index(entries.Action.LOG) < actions.index(entries.Action.GRANT_M)


def test_the_diagrams_in_the_design_are_drawn_from_the_tables() -> None:
    text = DESIGN.read_text(encoding="utf-8")
    for name, diagram in diagrams().items():
        assert diagram in text, f"the {name} diagram is outdated: run tests/draw_diagrams.py"
