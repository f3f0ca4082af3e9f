"""The output of the core: log entries, messages, responses and other effects."""

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from mesi_cache.core.records import LogEntry, Outcome

if TYPE_CHECKING:  # Clients import the responses, and need none of the messages between nodes.
    from mesi_cache.core.members import Members
    from mesi_cache.core.messages import Message, PageRequest, PageResponse, RecordRequest
    from mesi_cache.core.near_messages import ToBorrower
    from mesi_cache.core.replication_messages import CopyPage, CopyRequest
    from mesi_cache.core.view_state import ViewState

NEVER = float("inf")  # The time of a deadline or timer that is not set.
FORGOTTEN_REASON = "Too many recent writes: the outcome of this one is unknown"


def usable_ms(duration_ms: float) -> float:
    """Return the part of a duration granted by another node that is safe to rely on.

    The factor allows for 1% of clock drift. The fixed margin covers the time between reading the
    clock and sending the response.
    """
    return 0.99 * duration_ms - 20.0


class Found(msgspec.Struct, frozen=True):
    """The response to a read of an existing key. `hit` is true if no message was needed."""

    value: bytes
    version: int
    state: str  # The MESI state of this node's copy.
    hit: bool
    # 0 if the value does not expire. The core uses cluster time, which the node converts to the
    # local wall clock before a caller receives it.
    expires_ms: int = 0


class Missing(msgspec.Struct, frozen=True):
    """The response to a read of an absent key."""


class WriteResult(msgspec.Struct, frozen=True):
    """The response to a write. `outcome` indicates whether the write had an effect."""

    outcome: Outcome


class Unavailable(msgspec.Struct, frozen=True):
    """The response to a call that could not be served.

    If `definite` is true, the call had no effect and will not take effect later.
    """

    definite: bool
    reason: str


type Response = Found | Missing | WriteResult | Unavailable


class ClearProgress(NamedTuple):
    """The result of one step of `clear`. `next_cursor` is None once all keys are deleted."""

    deleted: int
    next_cursor: str | None


class Transition(msgspec.Struct, frozen=True):
    """A change of a line's state, for logging.

    `caused_by` is the ID of the node whose request caused the change, or empty if it was local.
    """

    key: str
    before: str
    after: str
    event: str
    caused_by: str


class Step(msgspec.Struct, eq=False):
    """The effects of one or more inputs.

    The caller must pass the step to `Machine.finish`, and then execute the effects in this order.

    1. `log`: Append these entries to the write log. No effect that reveals one of these writes may
       leave the node until the entries are as durable as the flags require (see
       `node/commit_queue.py`).
    2. `send`: Send these messages. Pass those addressed to this member to `Machine.receive`,
       and those addressed to `CLIENTS` to `Machine.receive_for_clients`.
    3. `responses`: Deliver these to the waiting clients.
    4. `load`: Read these keys from main memory, and call `Machine.loaded` for each.
    5. `hand_over`: Read the requested records from main memory and send them to their new home.
    6. `take_over`: Store these pages, and call `Membership.page_stored` for each.
    7. `adopt`: Store this member list and a new epoch durably, and call `Machine.adopt`.
    8. `save_view`: Store this state durably, and call `Machine.view_saved`.
    9. `prune`: If this view is still current, delete the keys that this member does not hold from
       main memory, and call `Replication.pruned`.
    10. `copy_out`: Read the requested pages from main memory and send them to their learners.
    11. `copy_in`: Store these pages, and call `Replication.page_stored` for each.
    12. `transitions`: Log these state changes.

    `to_clients` reveals no uncommitted write, so it does not wait for the log. Its messages must be
    sent in order, and none may be dropped without closing the session's connection.
    """

    now_ms: float  # A monotonic clock that includes time spent suspended.
    cluster_ms: float  # Used only for expiry times.
    log: list[LogEntry] = []
    send: list[tuple[str, Message]] = []  # (recipient, message)
    responses: list[tuple[int, Response]] = []  # (token of the client call, response)
    # (session ID, message). None in place of a message closes the connection.
    to_clients: list[tuple[int, ToBorrower | None]] = []
    load: list[str] = []
    hand_over: list[tuple[str, RecordRequest | PageRequest]] = []
    take_over: list[tuple[str, PageResponse]] = []
    adopt: Members | None = None
    transitions: list[Transition] = []
    save_view: ViewState | None = None
    prune: int = 0  # A view number, or 0 for none.
    copy_out: list[tuple[str, CopyRequest]] = []
    copy_in: list[tuple[str, CopyPage]] = []
    # `Machine.finish` adds these to `log` and `send`, after it has shipped the other entries.
    replicated: list[LogEntry] = []  # Entries that this member logs for another home.
    confirmed: list[tuple[str, Message]] = []  # Messages that waited for a backup.

    @property
    def has_background_work(self) -> bool:
        """Whether the step has any of the effects 5 to 11."""
        return bool(
            self.adopt
            or self.hand_over
            or self.take_over
            or self.save_view
            or self.prune
            or self.copy_out
            or self.copy_in
        )
