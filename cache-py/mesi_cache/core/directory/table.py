"""The transition table of a directory entry.

GetS requests a copy for reading, and GetM requests a write.

The states are:

    N           Not loaded. The value, if any, is in main memory.
    U           Loaded, and no cache holds a copy.
    S           One or more caches hold shared copies.
    EM          One cache owns the only copy. The home does not distinguish E from M.
    BUSY_LOAD   Waiting for main memory.
    BUSY_INV    Waiting until every sharer has acknowledged or its lease has expired.
    BUSY_FETCH  Waiting until the owner has acknowledged or its lease has expired.

A request that conflicts with existing copies first revokes them in a busy state. `RESUME` then
classifies it again in the resulting stable state. Compare-and-set, delete, increment and expiry
therefore need no states of their own, which keeps the table small.
"""

from enum import StrEnum


class State(StrEnum):
    """The state of a directory entry. The module docstring describes each one."""

    N = "N"
    U = "U"
    S = "S"
    EM = "EM"
    BUSY_LOAD = "BUSY_LOAD"
    BUSY_INV = "BUSY_INV"
    BUSY_FETCH = "BUSY_FETCH"


class Event(StrEnum):
    """An input to the transition table."""

    # Classifications of the current request:
    REQUEST = "request"  # Any request for a key that is not loaded.
    READ = "read"  # GetS for an existing key.
    LEND = "lend"  # GetS from the clients for an existing key without copies. They never own one.
    READ_NONE = "read_none"  # GetS for an absent key.
    CHANGE = "change"  # GetM that takes effect, unless the requester is the only sharer.
    CHANGE_ALONE = "change_alone"  # GetM that takes effect, sent by the only sharer.
    ERASE = "erase"  # GetM that leaves no copy, such as a delete.
    NO_CHANGE = "no_change"  # GetM without effect, such as a failed compare-and-set.
    EXPIRED = "expired"  # The value's TTL has expired.
    RETURN = "return"  # A request from the owner, which implies that it has lost its copy.
    # Other events:
    LOADED = "loaded"
    LOAD_FAILED = "load_failed"  # The requesters will retry.
    SHARED = "shared"  # The revocation is complete, and a shared copy remains.
    FREE = "free"  # The revocation is complete, and no copy remains.
    GONE = "gone"  # The last copy was evicted.
    OWNER_WRITE = "owner_write"  # The owner sends a write for the home to log.


class Action(StrEnum):
    """A side effect of a transition. `Directory` implements each one."""

    LOAD = "load"
    RESUME = "resume"  # Classify the current request again.
    GRANT_S = "grant_s"
    GRANT_E = "grant_e"
    GRANT_M = "grant_m"
    RESPOND = "respond"  # Respond without granting a copy.
    LOG = "log"  # Apply the operation and record its outcome.
    LOG_EXPIRY = "log_expiry"  # Delete the expired value.
    INVALIDATE = "invalidate"
    FETCH_KEEP = "fetch_keep"
    FETCH_DROP = "fetch_drop"
    FORGET = "forget"  # Remove the owner's copy from the entry.


S, E, A = State, Event, Action  # Abbreviations that keep each row on one line.
type Row = tuple[State, tuple[Action, ...]]  # The next state, and the actions to run.

_ROWS: dict[State, dict[Event, Row]] = {
    S.N: {E.REQUEST: (S.BUSY_LOAD, (A.LOAD,))},
    S.BUSY_LOAD: {E.LOADED: (S.U, (A.RESUME,)), E.LOAD_FAILED: (S.N, ())},
    S.U: {
        E.READ: (S.EM, (A.GRANT_E,)),
        E.LEND: (S.S, (A.GRANT_S,)),
        E.READ_NONE: (S.U, (A.RESPOND,)),
        E.CHANGE: (S.EM, (A.LOG, A.GRANT_M)),
        E.ERASE: (S.U, (A.LOG, A.RESPOND)),
        E.NO_CHANGE: (S.U, (A.LOG, A.RESPOND)),
        E.EXPIRED: (S.U, (A.LOG_EXPIRY, A.RESUME)),
    },
    S.S: {
        E.READ: (S.S, (A.GRANT_S,)),
        E.CHANGE: (S.BUSY_INV, (A.INVALIDATE,)),
        E.CHANGE_ALONE: (S.EM, (A.LOG, A.GRANT_M)),
        E.ERASE: (S.BUSY_INV, (A.INVALIDATE,)),
        E.NO_CHANGE: (S.S, (A.LOG, A.RESPOND)),
        E.EXPIRED: (S.BUSY_INV, (A.INVALIDATE,)),
        E.GONE: (S.U, ()),
    },
    S.EM: {
        E.READ: (S.BUSY_FETCH, (A.FETCH_KEEP,)),
        E.CHANGE: (S.BUSY_FETCH, (A.FETCH_DROP,)),
        E.EXPIRED: (S.BUSY_FETCH, (A.FETCH_DROP,)),
        E.RETURN: (S.U, (A.FORGET, A.RESUME)),
        E.GONE: (S.U, ()),
        E.OWNER_WRITE: (S.EM, ()),
    },
    S.BUSY_INV: {
        E.SHARED: (S.S, (A.RESUME,)),
        E.FREE: (S.U, (A.RESUME,)),
    },
    S.BUSY_FETCH: {
        E.SHARED: (S.S, (A.RESUME,)),
        E.FREE: (S.U, (A.RESUME,)),
        # An owner's write is handled immediately, because the transaction waits for that owner.
        E.OWNER_WRITE: (S.BUSY_FETCH, ()),
    },
}

TABLE: dict[tuple[State, Event], Row] = {
    (state, event): row for state, rows in _ROWS.items() for event, row in rows.items()
}

BUSY = frozenset({S.BUSY_LOAD, S.BUSY_INV, S.BUSY_FETCH})
STABLE = frozenset({S.U, S.S, S.EM})
