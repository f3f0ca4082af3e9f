"""Consistency checks of the transition tables and of the diagrams in DESIGN.md.

One table is for *lines* (a node's cached copy of a key), and the other is for the directory entries
at the key's *home* (the node that stores it). Each maps (state, event) to (next state, actions).
"""

from pathlib import Path

import pytest
from draw_diagrams import diagrams

from mesi_cache.core.cache import requester
from mesi_cache.core.cache import table as lines
from mesi_cache.core.directory import table as entries

DESIGN = Path(__file__).parents[3] / "DESIGN.md"


def test_every_line_action_is_implemented() -> None:
    assert set(requester._ACTION_HANDLERS) == set(lines.Action)


@pytest.mark.parametrize("event", [lines.Event.INV, lines.Event.FETCH_KEEP, lines.Event.FETCH_DROP])
def test_every_state_acknowledges_revocations(event: lines.Event) -> None:
    """Each state must acknowledge, or the home would have to wait for the lease to expire."""
    acknowledgments = {lines.Action.ACK_INV, lines.Action.ACK_GONE, lines.Action.ACK_KEPT}
    for state in lines.State:
        _, actions = lines.TABLE[state, event]
        assert acknowledgments & set(actions), f"{state} does not acknowledge {event}"


def test_copy_is_dropped_exactly_when_line_becomes_unreadable() -> None:
    for (state, event), (after, actions) in lines.TABLE.items():
        becomes_unreadable = state in lines.READABLE and after not in lines.READABLE
        assert becomes_unreadable == (lines.Action.DROP in actions), (state, event)


def test_request_finishes_exactly_when_line_stops_waiting() -> None:
    for (state, event), (after, actions) in lines.TABLE.items():
        stops_waiting = state in lines.REQUESTING and after not in lines.REQUESTING
        assert stops_waiting == (lines.Action.FINISH in actions), (state, event)


def test_dead_grant_is_never_installed() -> None:
    """A grant is dead if it was invalidated or expired in flight."""
    for (state, event), (_, actions) in lines.TABLE.items():
        dead = event in (lines.Event.DATA_DEAD, lines.Event.DATA_NONE)
        assert not (dead and lines.Action.INSTALL in actions), (state, event)


def test_every_state_is_reachable_and_has_an_exit() -> None:
    for table, states, initial_state in (
        (lines.TABLE, set(lines.State), lines.State.I),
        (entries.TABLE, set(entries.State), entries.State.N),
    ):
        reached = {initial_state}
        while True:
            successors = {after for (state, _), (after, _) in table.items() if state in reached}
            if successors <= reached:
                break
            reached |= successors
        assert reached == states
        states_with_exit = {state for (state, _), (after, _) in table.items() if after is not state}
        assert states_with_exit == states


def test_home_logs_before_granting_ownership() -> None:
    for _, actions in entries.TABLE.values():
        if entries.Action.GRANT_M in actions:
            assert actions.index(entries.Action.LOG) < actions.index(entries.Action.GRANT_M)


def test_design_diagrams_match_tables() -> None:
    text = DESIGN.read_text(encoding="utf-8")
    for name, diagram in diagrams().items():
        assert diagram in text, f"the {name} diagram is outdated: run tests/draw_diagrams.py"
