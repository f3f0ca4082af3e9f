"""Constant-time checks of Raft's safety rules, which also run in production.

They run in `RaftCore.drain`, so a broken state never reaches the disk, a peer or a client. They
read only this node's own state. The thorough checks for the simulations are in
`tests/lock_support/raft_invariants.py`.

The rules are:

* The term and the commit index never fall.
* A vote never changes within a term.
* No committed entry is replaced.
* Only durable entries are acknowledged.

The lock state machine has no such checks, because a failed one would stop every node at the same
entry.
"""

from lock_manager.core.raft.effects import Persist
from lock_manager.core.raft.messages import AppendReply
from lock_manager.core.raft.state import RaftState
from lock_manager.vendor.nodekit.invariants import InvariantViolation


class SafetyCheck:
    """The values of the previous drain, with which the next one is compared."""

    __slots__ = ("_commit_index", "_term", "_voted_for")

    def __init__(self, state: RaftState) -> None:
        self._term = state.term
        self._voted_for = state.voted_for
        self._commit_index = state.commit_index

    def check(self, state: RaftState, write: Persist | None) -> None:
        """Check the state, the next write and the queued messages.

        Raises:
            InvariantViolation: A safety rule is broken.
        """
        log = state.log
        if state.term < self._term:
            raise InvariantViolation(f"the term fell from {self._term} to {state.term}")
        if state.term == self._term and self._voted_for not in (None, state.voted_for):
            raise InvariantViolation(
                f"the vote in term {state.term} changed from {self._voted_for} to {state.voted_for}"
            )
        if not self._commit_index <= state.commit_index <= log.last_index:
            raise InvariantViolation(
                f"the commit index moved from {self._commit_index} to {state.commit_index}, "
                f"in a log that ends at {log.last_index}"
            )
        if write is None or write.truncate_from is None:
            _check_acknowledgments(state)  # A truncation may have removed acknowledged entries.
        elif write.truncate_from <= self._commit_index:
            raise InvariantViolation(f"the committed entry {write.truncate_from} was replaced")
        self._term, self._voted_for = state.term, state.voted_for
        self._commit_index = state.commit_index


def _check_acknowledgments(state: RaftState) -> None:
    durable_index = state.log.durable_index
    for message in state.messages:
        if type(message) is AppendReply and message.match_index > durable_index:
            raise InvariantViolation(
                f"entry {message.match_index} was acknowledged, but the log is durable only up to "
                f"entry {durable_index}"
            )
