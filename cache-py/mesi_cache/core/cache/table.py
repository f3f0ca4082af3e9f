"""The transition table of a cache line.

A grant is *dead* if it was revoked or had expired before it arrived. `core/messages.py` describes
the messages.

The state names follow gem5's directory protocols:

    I S E M          Stable states: invalid, shared, exclusive (clean) and modified.
    IS_D             Sent GetS and is waiting for data.
    IS_D_I           Like IS_D, but an invalidation arrived first. An older grant is not cached.
    IM_D             Sent GetM and is waiting for data.
    SM_D             Like IM_D, but still holds a shared copy that can serve reads.
    MI_A EI_A SI_A   Evicted (holds no slot) and is waiting for the home's PutAck.
    II_A             Like SI_A, but an Inv or Fetch has revoked the copy since the eviction.

A (state, event) pair that is missing from the table cannot occur between correct nodes. It is
counted and ignored, so that a faulty peer cannot crash a node.
"""

from enum import StrEnum
from typing import Literal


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
    REFUSED = "refused"  # The home rejected an OwnerWrite.
    INV = "inv"  # The home revokes a shared copy.
    FETCH_KEEP = "fetch_keep"  # A Fetch that lets the owner keep a shared copy.
    FETCH_DROP = "fetch_drop"  # A Fetch that makes the owner drop its copy.
    DATA_S = "data_s"  # The home grants a shared copy.
    DATA_E = "data_e"  # The home grants the only copy to a reader.
    DATA_M = "data_m"  # The home has logged the write, and grants the only copy.
    DATA_DEAD = "data_dead"  # The grant is already invalidated or expired.
    DATA_NONE = "data_none"  # No copy was granted: absent key, or a write without effect.
    PUT_ACK = "put_ack"
    ASK_HOME = "ask_home"  # A write has an idempotency key, which only the home can check.
    TTL_REACHED = "ttl_reached"  # The value is about to expire, so reads must go to the home.
    LOST = "lost"  # The home restarted.
    GIVE_UP = "give_up"  # No call is waiting any longer, or an evicted line's lease has expired.


class Action(StrEnum):
    """A side effect of a transition. `Requester` implements each one."""

    SEND_GETS = "send_gets"  # Start a request for a copy to read.
    SEND_GETM = "send_getm"  # Start a request for a write.
    SEND_PUT = "send_put"  # Report an eviction to the home.
    RESEND = "resend"
    MARK_DEAD = "mark_dead"  # Record the sequence number, which makes older grants dead.
    DROP = "drop"  # Drop the copy, free its slot and resubmit pending writes.
    ACK_INV = "ack_inv"  # Acknowledge an Inv.
    ACK_GONE = "ack_gone"  # Acknowledge a Fetch without keeping a copy.
    ACK_KEPT = "ack_kept"  # Acknowledge a Fetch and keep a shared copy.
    INSTALL = "install"  # Store the granted copy. It needs the request, so it precedes FINISH.
    SERVE_ONCE = "serve_once"  # Serve a dead grant to readers that predate the invalidation.
    SERVE_NONE = "serve_none"  # Report a missing key to readers that predate the request.
    FINISH = "finish"  # Clear the line's request.
    WRITE = "write"  # Store the logged value in the line.


S, E, A = State, Event, Action  # Abbreviations that keep each row on one line.
Row = tuple[State, tuple[Action, ...]]  # The next state, and the actions to run.

# The rows that IS_D and IS_D_I share.
_WAITING_FOR_READ: dict[Event, Row] = {
    E.INV: (S.IS_D_I, (A.MARK_DEAD, A.ACK_INV)),
    E.FETCH_KEEP: (S.IS_D_I, (A.MARK_DEAD, A.ACK_GONE)),
    E.FETCH_DROP: (S.IS_D_I, (A.MARK_DEAD, A.ACK_GONE)),
    E.DATA_S: (S.S, (A.INSTALL, A.FINISH)),
    E.DATA_E: (S.E, (A.INSTALL, A.FINISH)),
    E.DATA_DEAD: (S.I, (A.SERVE_ONCE, A.FINISH)),
    E.DATA_NONE: (S.I, (A.SERVE_NONE, A.FINISH)),
    E.GIVE_UP: (S.I, (A.FINISH,)),
}
# The rows that E and M share.
_OWNED: dict[Event, Row] = {
    E.COMMIT: (S.M, (A.WRITE,)),
    E.ERASED: (S.MI_A, (A.DROP, A.SEND_PUT)),
    E.REFUSED: (S.I, (A.DROP,)),
    E.INV: (S.I, (A.DROP, A.ACK_INV)),
    E.FETCH_KEEP: (S.S, (A.ACK_KEPT,)),
    E.FETCH_DROP: (S.I, (A.DROP, A.ACK_GONE)),
    E.ASK_HOME: (S.I, (A.DROP,)),
    E.TTL_REACHED: (S.I, (A.DROP,)),
    E.LOST: (S.I, (A.DROP,)),
}
# The rows of the four states after an eviction.
_EVICTING: dict[Event, Row] = {
    E.INV: (S.II_A, (A.ACK_INV,)),
    E.FETCH_KEEP: (S.II_A, (A.ACK_GONE,)),
    E.FETCH_DROP: (S.II_A, (A.ACK_GONE,)),
    E.PUT_ACK: (S.I, ()),
    E.LOST: (S.I, ()),
    E.GIVE_UP: (S.I, ()),
}
_ROWS: dict[State, dict[Event, Row]] = {
    S.I: {
        E.LOAD: (S.IS_D, (A.SEND_GETS,)),
        E.STORE: (S.IM_D, (A.SEND_GETM,)),
        E.INV: (S.I, (A.ACK_INV,)),
        E.FETCH_KEEP: (S.I, (A.ACK_GONE,)),
        E.FETCH_DROP: (S.I, (A.ACK_GONE,)),
    },
    S.S: {
        E.STORE: (S.SM_D, (A.SEND_GETM,)),
        E.EVICT: (S.SI_A, (A.DROP, A.SEND_PUT)),
        E.INV: (S.I, (A.DROP, A.ACK_INV)),
        E.FETCH_KEEP: (S.I, (A.DROP, A.ACK_GONE)),
        E.FETCH_DROP: (S.I, (A.DROP, A.ACK_GONE)),
        E.TTL_REACHED: (S.I, (A.DROP,)),
        E.LOST: (S.I, (A.DROP,)),
    },
    S.E: {
        E.EVICT: (S.EI_A, (A.DROP, A.SEND_PUT)),
        **_OWNED,
    },
    S.M: {
        E.EVICT: (S.MI_A, (A.DROP, A.SEND_PUT)),
        **_OWNED,
    },
    S.IS_D: {E.LOST: (S.IS_D, (A.RESEND,)), **_WAITING_FOR_READ},
    S.IS_D_I: {E.LOST: (S.IS_D_I, (A.RESEND,)), **_WAITING_FOR_READ},
    S.IM_D: {
        E.INV: (S.IM_D, (A.MARK_DEAD, A.ACK_INV)),
        E.FETCH_KEEP: (S.IM_D, (A.MARK_DEAD, A.ACK_GONE)),
        E.FETCH_DROP: (S.IM_D, (A.MARK_DEAD, A.ACK_GONE)),
        E.DATA_M: (S.M, (A.INSTALL, A.FINISH)),
        E.DATA_DEAD: (S.I, (A.FINISH,)),
        E.DATA_NONE: (S.I, (A.FINISH,)),
        E.LOST: (S.IM_D, (A.RESEND,)),
        E.GIVE_UP: (S.I, (A.FINISH,)),
    },
    S.SM_D: {
        E.EVICT: (S.IM_D, (A.DROP,)),
        E.INV: (S.IM_D, (A.DROP, A.MARK_DEAD, A.ACK_INV)),
        E.FETCH_KEEP: (S.IM_D, (A.DROP, A.MARK_DEAD, A.ACK_GONE)),
        E.FETCH_DROP: (S.IM_D, (A.DROP, A.MARK_DEAD, A.ACK_GONE)),
        E.DATA_M: (S.M, (A.INSTALL, A.FINISH)),
        E.DATA_DEAD: (S.I, (A.DROP, A.FINISH)),
        E.DATA_NONE: (S.S, (A.FINISH,)),
        E.TTL_REACHED: (S.IM_D, (A.DROP,)),
        E.LOST: (S.IM_D, (A.DROP, A.RESEND)),
        # The home may already have applied the write, so the shared copy must be dropped too.
        E.GIVE_UP: (S.I, (A.DROP, A.FINISH)),
    },
    S.MI_A: dict(_EVICTING),
    S.EI_A: dict(_EVICTING),
    S.SI_A: dict(_EVICTING),
    S.II_A: dict(_EVICTING),
}

TABLE: dict[tuple[State, Event], Row] = {
    (state, event): row for state, rows in _ROWS.items() for event, row in rows.items()
}

READABLE = frozenset({S.S, S.E, S.M, S.SM_D})
type MesiState = Literal["M", "E", "S"]  # The state that clients see.
MESI_LETTER: dict[State, MesiState] = {S.S: "S", S.E: "E", S.M: "M", S.SM_D: "S"}
OWNING = frozenset({S.E, S.M})
REQUESTING = frozenset({S.IS_D, S.IS_D_I, S.IM_D, S.SM_D})
PUTTING = frozenset({S.MI_A, S.EI_A, S.SI_A, S.II_A})
