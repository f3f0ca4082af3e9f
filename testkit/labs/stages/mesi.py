"""The stages of the lab on MESI's transitions."""

from collections.abc import Callable, Collection
from typing import Any

from mesi_cache.core.cache import requester
from mesi_cache.core.cache.table import (
    OWNING,
    PUTTING,
    READABLE,
    REQUESTING,
    TABLE,
    Action,
    Event,
    Row,
    State,
)
from testkit.labs.checks import Check, Scripts, Stage, random_faults, require
from testkit.visualize import Recording

_scripts = Scripts("cache")
_REVOCATIONS = (Event.INV, Event.FETCH_KEEP, Event.FETCH_DROP)
_READING = (State.IS_D, State.IS_D_I)
_GRANTED_STATES = {Event.DATA_S: State.S, Event.DATA_E: State.E, Event.DATA_M: State.M}


class _StrictTable(dict[tuple[State, Event], Row]):
    """A table that names a missing row. A real node would ignore the event."""

    def get(self, key: tuple[State, Event], default: Any = None) -> Any:
        require(key in self, f"the state {key[0].name} has no row for {key[1].name}")
        return self[key]


_table = vars(requester)["TABLE"] = _StrictTable(TABLE)


def _check_form(recording: Recording) -> None:
    for (state, event), row in TABLE.items():
        match row:
            case (State(), [*actions]) if all(isinstance(action, Action) for action in actions):
                require(
                    isinstance(event, Event), f"{event!r} in the state {state.name} is not an event"
                )
            case _:
                raise AssertionError(
                    f"the row for {event.upper()} in the state {state.name} is {row!r}"
                )


def _each_row(
    rule: str,
    holds: Callable[[State, Event, State, tuple[Action, ...]], bool],
    events: tuple[Event, ...] = tuple(Event),
    states: Collection[State] = tuple(State),
) -> Check:
    """Return a check that `holds(state, event, next_state, actions)` for each matching row."""

    def check(recording: Recording) -> None:
        for (state, event), (after, actions) in TABLE.items():
            if event in events and state in states and not holds(state, event, after, actions):
                names = ", ".join(action.name for action in actions) or "no action"
                recording.frame(
                    event.name, {state.name: {"next state": after.name, "actions": names}}
                )
                raise AssertionError(
                    f"in the state {state.name}, {event.name} leads to {after.name} with {names}"
                )

    return Check(rule, check)


def _check_completeness(recording: Recording) -> None:
    for state in State:
        for event in _REVOCATIONS:
            _table.get((state, event))
    for state in sorted(REQUESTING):
        _table.get((state, Event.DATA_DEAD))


def _check_rows_of_e(recording: Recording) -> None:
    """Look up the rows, because a scenario can reach E only after an eviction."""
    _table.get((State.IS_D, Event.DATA_E))
    _table.get((State.E, Event.COMMIT))


def _installs_grant(state: State, event: Event, after: State, actions: tuple[Action, ...]) -> bool:
    if event not in _GRANTED_STATES:
        return Action.INSTALL not in actions
    return Action.INSTALL in actions and Action.FINISH in actions[actions.index(Action.INSTALL) :]


def _sends_request(state: State, event: Event, after: State, actions: tuple[Action, ...]) -> bool:
    sends = (Action.SEND_GETS in actions, Action.SEND_GETM in actions)
    if event is Event.LOAD:
        return sends == (True, False) and after is State.IS_D
    if event is Event.STORE:
        return sends == (False, True) and after in REQUESTING and after not in _READING
    return not any(sends)


def _is_acknowledged(state: State, event: Event, after: State, actions: tuple[Action, ...]) -> bool:
    sent = set(actions) & {Action.ACK_INV, Action.ACK_KEPT, Action.ACK_GONE}
    if event not in _REVOCATIONS:
        return not sent
    if event is Event.INV:
        return sent == {Action.ACK_INV}
    return sent == {Action.ACK_KEPT if after in READABLE else Action.ACK_GONE}


def _check_copy_rule(*states: State) -> Check:
    return _each_row(
        "A revocation leaves no copy, except that FETCH_KEEP leaves an owner in S.",
        lambda state, event, after, _: (
            after is State.S
            if state in OWNING and event is Event.FETCH_KEEP
            else after not in READABLE
        ),
        _REVOCATIONS,
        states,
    )


def _keeps_request(state: State, event: Event, after: State, actions: tuple[Action, ...]) -> bool:
    if state not in REQUESTING:
        return after not in REQUESTING
    return (
        Action.MARK_DEAD in actions
        and after in REQUESTING
        and (state in _READING) == (after in _READING)
    )


def _states(**states: str) -> list[Any]:
    return ["expect", {node: {"x": state} for node, state in states.items()}]


_FLOW = ["flow"]
_B_WRITES = (["write", "b", "x", 1, "the first write"], _FLOW)
_C_READS = (["read", "c", "x", "the read"], _FLOW)

STAGES = (
    Stage(
        "Reads and writes",
        [
            Check(
                "A row has the form `E.EVENT: (S.STATE, (A.ACTION, ...))`. One action needs a "
                "comma: `(A.DROP,)`.",
                _check_form,
            ),
            _each_row(
                "A row has DROP exactly if the line loses its copy.",
                lambda state, _, after, actions: (
                    (Action.DROP in actions) == (state in READABLE and after not in READABLE)
                ),
            ),
            _each_row(
                "A row has FINISH exactly if the line stops waiting for a grant.",
                lambda state, _, after, actions: (
                    (Action.FINISH in actions) == (state in REQUESTING and after not in REQUESTING)
                ),
            ),
            _each_row(
                "A row has INSTALL exactly if a live grant arrives. It comes before FINISH.",
                _installs_grant,
            ),
            _each_row(
                "A row has WRITE exactly if the event is COMMIT.",
                lambda _state, event, _after, actions: (
                    (Action.WRITE in actions) == (event is Event.COMMIT)
                ),
            ),
            _each_row(
                "Only LOAD sends GetS, and only STORE sends GetM. The line then waits for the "
                "grant.",
                _sends_request,
            ),
            _each_row(
                "A line that waits to write has a copy exactly if it had one before.",
                lambda state, _event, after, _: (state in READABLE) == (after in READABLE),
                (Event.STORE,),
            ),
            _each_row(
                "DATA_S leads to S, DATA_E to E, and DATA_M to M.",
                lambda _state, event, after, _: after is _GRANTED_STATES[event],
                tuple(_GRANTED_STATES),
            ),
            _each_row(
                "An owner's write leaves the line in M.",
                lambda _state, _event, after, _: after is State.M,
                (Event.COMMIT,),
            ),
            _check_copy_rule(State.I, State.S, *OWNING),
            _each_row(
                "Exactly the revocations are acknowledged, and a Fetch's acknowledgment reports "
                "whether a copy remains.",
                _is_acknowledged,
            ),
            _scripts.new(
                "A write miss requests the line, and installs it in M.",
                *_B_WRITES,
                _states(b="M"),
                ["read", "b", "x", "the read"],
                ["answered", "the read", {"value": 1, "hit": True}],
            ),
            *_scripts.existing(
                "An owner's write takes effect in the line when the home has logged it.",
                "owner-does-not-serve-unlogged-write",
            ),
            _scripts.new(
                "A read by another node leaves the owner and the reader in S.",
                *_B_WRITES,
                *_C_READS,
                _states(b="S", c="S"),
                ["answered", "the read", {"value": 1}],
            ),
            _scripts.new(
                "A write by another node invalidates the owner's copy.",
                *_B_WRITES,
                ["write", "c", "x", 2, "the write"],
                _FLOW,
                _states(b="I", c="M"),
            ),
            _scripts.new(
                "A sharer that writes reaches M, and the other copies are invalidated.",
                *_B_WRITES,
                *_C_READS,
                ["write", "c", "x", 2, "the write"],
                _states(c="SM_D"),
                _FLOW,
                _states(b="I", c="M"),
                ["read", "c", "x", "the last read"],
                ["answered", "the last read", {"value": 2}],
            ),
            Check("The only reader gets E, and can then write as the owner.", _check_rows_of_e),
        ],
    ),
    Stage(
        "Evictions",
        [
            _each_row(
                "A line starts to wait for PutAck exactly if it sends a Put.",
                lambda state, _, after, actions: (
                    (Action.SEND_PUT in actions) == (state not in PUTTING and after in PUTTING)
                ),
            ),
            _scripts.new(
                "An evicted line reports to the home and waits for PutAck, in MI_A after M and "
                "in EI_A after E.",
                *_B_WRITES,
                ["evict", "b"],
                _states(b="MI_A"),
                _FLOW,
                _states(b="I"),
                *_C_READS,
                _states(c="E"),
                ["evict", "c"],
                _states(c="EI_A"),
                _FLOW,
                _states(c="I"),
            ),
            _scripts.new(
                "An evicted shared line also reports to the home and waits for PutAck.",
                *_B_WRITES,
                *_C_READS,
                ["evict", "c"],
                _states(c="SI_A"),
                _FLOW,
                _states(b="S", c="I"),
            ),
            *_scripts.existing(
                "A line in E is written without a request for ownership.",
                "first-reader-gets-E",
                "mesi",
            ),
            _scripts.new(
                "A line that is evicted during its write request keeps waiting, and sends nothing.",
                *_B_WRITES,
                *_C_READS,
                ["write", "c", "x", 2, "the write"],
                ["evict", "c"],
                _states(c="IM_D"),
                ["on_its_way", "c", "a", "GetM"],
                _FLOW,
                _states(c="M"),
            ),
        ],
    ),
    Stage(
        "Races",
        [
            Check(
                "A revocation can arrive in any state, and any grant can arrive too late.",
                _check_completeness,
            ),
            _check_copy_rule(*State),
            _each_row(
                "A revocation neither starts nor ends a request. During one, it marks older "
                "grants as dead.",
                _keeps_request,
                _REVOCATIONS,
            ),
            _each_row(
                "A read whose grant may have been revoked waits in IS_D_I.",
                lambda _state, _event, after, _: after is State.IS_D_I,
                _REVOCATIONS,
                _READING,
            ),
            _each_row(
                "An evicted line still waits for PutAck after a revocation, in II_A.",
                lambda _state, _event, after, _: after is State.II_A,
                _REVOCATIONS,
                PUTTING,
            ),
            _each_row(
                "A dead grant ends the request, and leaves no copy.",
                lambda _state, _event, after, actions: (
                    after is State.I and Action.INSTALL not in actions
                ),
                (Event.DATA_DEAD,),
            ),
            _each_row(
                "Only a dead grant for a read has SERVE_ONCE, which comes before FINISH.",
                lambda state, event, _after, actions: (
                    Action.SERVE_ONCE in actions[:-1]
                    if state in _READING and event is Event.DATA_DEAD
                    else Action.SERVE_ONCE not in actions
                ),
            ),
            *_scripts.existing(
                "A grant that an invalidation has overtaken serves the waiting readers once.",
                "overtaken",
                "an-invalidation-overtakes-its-grant",
            ),
            *_scripts.existing(
                "Of two sharers that write at the same time, the later one loses its copy first.",
                "two-writers",
                "an-upgrade-loses-to-another-writer",
            ),
        ],
    ),
    random_faults(
        "Despite crashes and partitions, a key has one owner or only sharers, and no read is "
        "stale.",
        "cache",
        races=16,
        power=8,
    ),
)
