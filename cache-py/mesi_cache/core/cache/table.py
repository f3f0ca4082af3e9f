"""The transition table of a cache line.

The state names follow gem5's directory protocols:

    I S E M          Stable states: invalid, shared, exclusive (clean) and modified.
    IS_D             Sent GetS and is waiting for data.
    IS_D_I           Like IS_D, but an invalidation arrived first. An older grant is dead.
    IM_D             Sent GetM and is waiting for data.
    SM_D             Like IM_D, but still holds a shared copy that can serve reads.
    MI_A EI_A SI_A   Evicted (holds no slot) and is waiting for the home's PutAck.
    II_A             Like the above, but an Inv or Fetch has arrived in the meantime.

A (state, event) pair that is missing from the table cannot occur between correct nodes. It is
counted and ignored, so that a faulty peer cannot crash a node.
"""

from enum import StrEnum


class State(StrEnum):
    """The state of a cache line. The module docstring describes each one."""

    I = "I"  # noqa: E741 - the state's name in MESI
    S = "S"
    E = "E"
    M = "M"
    IS_D = "IS_D"
    IS_D_I = "IS_D_I"
    IM_D = "IM_D"
    SM_D = "SM_D"
    MI_A = "MI_A"
    EI_A = "EI_A"
    SI_A = "SI_A"
    II_A = "II_A"


class Event(StrEnum):
    """An input to the transition table."""

    LOAD = "load"  # A client reads, and there is no copy.
    STORE = "store"  # A client writes, and this node is not the owner.
    EVICT = "evict"  # The slot is needed for another line.
    ERASED = "erased"  # The home has logged the owner's delete.
    COMMIT = "commit"  # The home has logged the owner's write.
    REFUSED = "refused"  # The home rejected a Backup.
    INV = "inv"
    FETCH_KEEP = "fetch_keep"  # The owner may keep a shared copy.
    FETCH_DROP = "fetch_drop"
    DATA_S = "data_s"
    DATA_E = "data_e"
    DATA_M = "data_m"
    DATA_DEAD = "data_dead"  # The grant is already invalidated or expired.
    DATA_NONE = "data_none"  # No copy was granted: absent key, or a write without effect.
    PUT_ACK = "put_ack"
    ASK_HOME = "ask_home"  # A write has an idempotency key, which only the home can check.
    PASSED = "passed"  # The value is about to expire, so only the home may serve it.
    LOST = "lost"  # The home restarted.
    GIVE_UP = "give_up"  # No call is waiting any longer, or an evicted line's lease has expired.


class Do(StrEnum):
    """A side effect of a transition. `Requester` implements each one."""

    SEND_GETS = "send_gets"
    SEND_GETM = "send_getm"
    SEND_PUT = "send_put"
    RESEND = "resend"
    KILL = "kill"  # Record the sequence number, so that older grants are treated as dead.
    DROP = "drop"  # Drop the copy, free its slot and resubmit pending writes.
    ACK_INV = "ack_inv"
    ACK_GONE = "ack_gone"  # Acknowledge a Fetch without keeping a copy.
    ACK_KEPT = "ack_kept"  # Acknowledge a Fetch and keep a shared copy.
    INSTALL = "install"
    SERVE_ONCE = "serve_once"  # Serve a dead grant to readers that predate the invalidation.
    SERVE_NONE = "serve_none"  # Report a missing key to readers that predate the request.
    SETTLE = "settle"  # Clear the line's request.
    WRITE = "write"  # Store the logged value in the line.


S, E, D = State, Event, Do
Row = tuple[State, tuple[Do, ...]]

_ASKED_TO_READ: dict[Event, Row] = {
    E.INV: (S.IS_D_I, (D.KILL, D.ACK_INV)),
    E.FETCH_KEEP: (S.IS_D_I, (D.KILL, D.ACK_GONE)),
    E.FETCH_DROP: (S.IS_D_I, (D.KILL, D.ACK_GONE)),
    E.DATA_S: (S.S, (D.INSTALL, D.SETTLE)),
    E.DATA_E: (S.E, (D.INSTALL, D.SETTLE)),
    E.DATA_DEAD: (S.I, (D.SERVE_ONCE, D.SETTLE)),
    E.DATA_NONE: (S.I, (D.SERVE_NONE, D.SETTLE)),
    E.GIVE_UP: (S.I, (D.SETTLE,)),
}
_OWNED: dict[Event, Row] = {
    E.COMMIT: (S.M, (D.WRITE,)),
    E.ERASED: (S.MI_A, (D.DROP, D.SEND_PUT)),
    E.REFUSED: (S.I, (D.DROP,)),
    E.INV: (S.I, (D.DROP, D.ACK_INV)),
    E.FETCH_KEEP: (S.S, (D.ACK_KEPT,)),
    E.FETCH_DROP: (S.I, (D.DROP, D.ACK_GONE)),
    E.ASK_HOME: (S.I, (D.DROP,)),
    E.PASSED: (S.I, (D.DROP,)),
    E.LOST: (S.I, (D.DROP,)),
}
_GIVEN_UP: dict[Event, Row] = {
    E.INV: (S.II_A, (D.ACK_INV,)),
    E.FETCH_KEEP: (S.II_A, (D.ACK_GONE,)),
    E.FETCH_DROP: (S.II_A, (D.ACK_GONE,)),
    E.PUT_ACK: (S.I, ()),
    E.LOST: (S.I, ()),
    E.GIVE_UP: (S.I, ()),
}
_ROWS: dict[State, dict[Event, Row]] = {
    S.I: {
        E.LOAD: (S.IS_D, (D.SEND_GETS,)),
        E.STORE: (S.IM_D, (D.SEND_GETM,)),
        E.INV: (S.I, (D.ACK_INV,)),
        E.FETCH_KEEP: (S.I, (D.ACK_GONE,)),
        E.FETCH_DROP: (S.I, (D.ACK_GONE,)),
    },
    S.S: {
        E.STORE: (S.SM_D, (D.SEND_GETM,)),
        E.EVICT: (S.SI_A, (D.DROP, D.SEND_PUT)),
        E.INV: (S.I, (D.DROP, D.ACK_INV)),
        E.FETCH_KEEP: (S.I, (D.DROP, D.ACK_GONE)),
        E.FETCH_DROP: (S.I, (D.DROP, D.ACK_GONE)),
        E.PASSED: (S.I, (D.DROP,)),
        E.LOST: (S.I, (D.DROP,)),
    },
    S.E: {E.EVICT: (S.EI_A, (D.DROP, D.SEND_PUT)), **_OWNED},
    S.M: {E.EVICT: (S.MI_A, (D.DROP, D.SEND_PUT)), **_OWNED},
    S.IS_D: {E.LOST: (S.IS_D, (D.RESEND,)), **_ASKED_TO_READ},
    S.IS_D_I: {E.LOST: (S.IS_D_I, (D.RESEND,)), **_ASKED_TO_READ},
    S.IM_D: {
        E.INV: (S.IM_D, (D.KILL, D.ACK_INV)),
        E.FETCH_KEEP: (S.IM_D, (D.KILL, D.ACK_GONE)),
        E.FETCH_DROP: (S.IM_D, (D.KILL, D.ACK_GONE)),
        E.DATA_M: (S.M, (D.INSTALL, D.SETTLE)),
        E.DATA_DEAD: (S.I, (D.SETTLE,)),
        E.DATA_NONE: (S.I, (D.SETTLE,)),
        E.LOST: (S.IM_D, (D.RESEND,)),
        E.GIVE_UP: (S.I, (D.SETTLE,)),
    },
    S.SM_D: {
        E.EVICT: (S.IM_D, (D.DROP,)),
        E.INV: (S.IM_D, (D.DROP, D.KILL, D.ACK_INV)),
        E.FETCH_KEEP: (S.IM_D, (D.DROP, D.KILL, D.ACK_GONE)),
        E.FETCH_DROP: (S.IM_D, (D.DROP, D.KILL, D.ACK_GONE)),
        E.DATA_M: (S.M, (D.INSTALL, D.SETTLE)),
        E.DATA_DEAD: (S.I, (D.DROP, D.SETTLE)),
        E.DATA_NONE: (S.S, (D.SETTLE,)),
        E.PASSED: (S.IM_D, (D.DROP,)),
        E.LOST: (S.IM_D, (D.DROP, D.RESEND)),
        # The home may already have applied the write, so the shared copy must be dropped too.
        E.GIVE_UP: (S.I, (D.DROP, D.SETTLE)),
    },
    S.MI_A: dict(_GIVEN_UP),
    S.EI_A: dict(_GIVEN_UP),
    S.SI_A: dict(_GIVEN_UP),
    S.II_A: dict(_GIVEN_UP),
}

TABLE: dict[tuple[State, Event], Row] = {
    (state, event): row for state, rows in _ROWS.items() for event, row in rows.items()
}

READABLE = frozenset({S.S, S.E, S.M, S.SM_D})
LETTER = {S.S: "S", S.E: "E", S.M: "M", S.SM_D: "S"}  # The state that clients see.
OWNING = frozenset({S.E, S.M})
ASKING = frozenset({S.IS_D, S.IS_D_I, S.IM_D, S.SM_D})
PUTTING = frozenset({S.MI_A, S.EI_A, S.SI_A, S.II_A})
