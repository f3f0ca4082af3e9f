"""Agreement on the next view, by one instance of Paxos per view number.

See Lamport, "Paxos Made Simple" (2001). Every member is an acceptor, and any member may propose.
Agreement never depends on time. It only decides what the next view is. `leases.py` decides when
that view takes effect.
"""

from dataclasses import dataclass, field

from msgspec.structs import replace

from mesi_cache.core.members import Members
from mesi_cache.core.replication_messages import (
    NO_BALLOT,
    Accept,
    Accepted,
    AgreementMessage,
    AnyReplicationMessage,
    Ballot,
    Prepare,
    Promise,
    ViewChosen,
)
from mesi_cache.core.step import Step
from mesi_cache.core.view import View
from mesi_cache.core.view_state import ViewState
from mesi_cache.vendor.nodekit.invariants import InvariantViolation


@dataclass(slots=True, eq=False)
class _Round:
    """One attempt of this member to get a view chosen."""

    ballot: Ballot
    view: View  # The own proposal, until a promise reports an accepted one.
    resend_at_ms: float
    view_ballot: Ballot = NO_BALLOT  # The ballot under which `view` was accepted before.
    is_accepting: bool = False  # False in phase 1, and true in phase 2.
    voters: set[str] = field(default_factory=set)  # The members that have responded in this phase.


class Agreement:
    """One member's acceptor and proposer.

    A change of `state` is requested through `Step.save_view`. Votes are sent only after
    `on_saved` has reported that they are durable.

    Attributes:
        state: The latest state, which may not be durable yet. Its view number never decreases, and
            its promise decreases only when a later view is chosen.
    """

    def __init__(self, me: str, members: Members, state: ViewState, resend_ms: float) -> None:
        self._me = me
        self._members = members
        self._resend_ms = resend_ms
        self._majority = len(members.names) // 2 + 1
        self.state = state
        self._saved_state = state  # The state that a restart would find.
        self.is_saving = False  # At most one save is in progress, so saves cannot be reordered.
        # Votes that wait for the save in progress, and for the one after it.
        self._votes_in_save: list[tuple[str, AnyReplicationMessage]] = []
        self._votes_after_save: list[tuple[str, AnyReplicationMessage]] = []
        self._round: _Round | None = None  # None while this member is not proposing.
        # The highest round number in any ballot for the next view. A new round must exceed it.
        self.highest_round = state.promised[0]

    @property
    def chosen_number(self) -> int:
        """The number of the latest view that is known to be chosen. It may not be durable yet."""
        return self.state.view.number if self.state.view else 0

    @property
    def is_proposing(self) -> bool:
        """Whether a round of this member is in progress."""
        return self._round is not None

    @property
    def saved_term(self) -> int:
        """The term of the view that a restart would find."""
        return self._saved_state.view.term if self._saved_state.view else 0

    # --- Durable state ---

    def update(self, step: Step, state: ViewState) -> None:
        """Replace the state, and start to save it."""
        previous = self.chosen_number, self.state.promised
        self.state = state
        if (self.chosen_number, state.promised) < previous:
            raise InvariantViolation(
                "the chosen view and the promise for the next one never decrease, but "
                f"{(self.chosen_number, state.promised)} follows {previous}"
            )
        self._start_save(step)

    def _start_save(self, step: Step) -> None:
        """Send the waiting votes if `state` is durable, and otherwise request a save for them.

        Each vote depends on the state at the time it was cast. A save that is already in progress
        may lack that state, so the vote waits for the next one, which `on_saved` starts.
        """
        if self.is_saving:
            return
        votes, self._votes_after_save = self._votes_after_save, []
        if self.state == self._saved_state:
            step.send += votes
        else:
            self.is_saving, self._votes_in_save = True, votes
            step.save_view = self.state

    def on_saved(self, step: Step, state: ViewState) -> None:
        """Send the votes that waited for `state`, and save any later changes."""
        step.send += self._votes_in_save
        self._saved_state, self.is_saving, self._votes_in_save = state, False, []
        self._start_save(step)

    def learn(self, step: Step, view: View) -> None:
        """Record a chosen view, unless a later one is known."""
        if view.number > self.chosen_number:
            self._round, self.highest_round = None, 0
            self.update(step, self.state.without_votes(self._members.version, view))

    # --- Acceptor ---

    def receive(self, step: Step, source: str, message: AgreementMessage) -> None:
        """Handle a Paxos message. Messages about any view but the next one are ignored."""
        number = message.view.number if isinstance(message, Accept) else message.view_number
        if number != self.chosen_number + 1:
            return
        self.highest_round = max(self.highest_round, message.ballot[0])
        match message:
            case Prepare() | Accept():
                self._vote(step, source, number, message)
            case Promise() | Accepted():
                self._count_vote(step, source, message)

    def _vote(self, step: Step, source: str, number: int, request: Prepare | Accept) -> None:
        state, version, ballot = self.state, self._members.version, request.ballot
        vote: Promise | Accepted
        if isinstance(request, Accept) and ballot >= state.promised:
            state = replace(
                state, promised=ballot, accepted_ballot=ballot, accepted_view=request.view
            )
            vote = Accepted(version, number, ballot)
        else:
            # There is no separate message for a rejection. A `Prepare` or `Accept` whose ballot is
            # too low gets a `Promise` with the higher one, which ends the proposer's round.
            state = replace(state, promised=max(ballot, state.promised))
            vote = Promise(
                version, number, state.promised, state.accepted_ballot, state.accepted_view
            )
        if (source, vote) not in self._votes_after_save:  # Retries must not pile up on a slow disk.
            self._votes_after_save.append((source, vote))
        self.update(step, state)

    # --- Proposer ---

    def propose(self, step: Step, view: View) -> None:
        """Start a round for `view`. The round may end up choosing an earlier proposal instead."""
        self.highest_round += 1
        self._round = _Round((self.highest_round, self._me), view, 0.0)
        self.resend(step)

    def abandon_round(self) -> None:
        """Stop the round in progress, and forget the votes that it has collected."""
        self._round = None

    def resend(self, step: Step) -> None:
        """Send the current phase's request to the members that have not responded, if it is due."""
        attempt, version = self._round, self._members.version
        if attempt is None or step.now_ms < attempt.resend_at_ms:
            return
        attempt.resend_at_ms = step.now_ms + self._resend_ms
        request = (
            Accept(version, attempt.ballot, attempt.view)
            if attempt.is_accepting
            else Prepare(version, attempt.view.number, attempt.ballot)
        )
        step.send += [(name, request) for name in self._members.names if name not in attempt.voters]

    def _count_vote(self, step: Step, source: str, vote: Promise | Accepted) -> None:
        attempt = self._round
        if attempt is None:
            return
        if vote.ballot > attempt.ballot:
            self._round = None  # Another member is proposing.
            return
        if vote.ballot < attempt.ballot or isinstance(vote, Accepted) != attempt.is_accepting:
            return
        attempt.voters.add(source)
        if (
            isinstance(vote, Promise)
            and vote.accepted_view is not None
            and vote.accepted_ballot > attempt.view_ballot
        ):
            attempt.view, attempt.view_ballot = vote.accepted_view, vote.accepted_ballot
        if len(attempt.voters) < self._majority:
            return
        if attempt.is_accepting:
            chosen = ViewChosen(self._members.version, attempt.view)
            step.send += [(name, chosen) for name in self._members.names if name != self._me]
            self.learn(step, attempt.view)
        elif self._me in attempt.voters:
            # Its own durable promise keeps a proposer from reusing this ballot after a restart.
            attempt.is_accepting, attempt.voters, attempt.resend_at_ms = True, set(), 0.0
            self.resend(step)
