"""Leader election (§5.2 and §5.4.1 of the Raft paper) and PreVote (§9.6 of Ongaro's thesis)."""

from lock_manager.core.raft import quorum, replication, roles
from lock_manager.core.raft.effects import (
    ElectionStarted,
    Role,
    VoteCounted,
    VoteDecided,
    VoteReason,
    WonElection,
)
from lock_manager.core.raft.messages import RequestVote, TimeoutNow, VoteReply
from lock_manager.core.raft.roles import RoleEvent
from lock_manager.core.raft.state import FollowerState, RaftState


def campaign(state: RaftState) -> None:
    """Handle an election timeout. Leaders and non-voters do not campaign."""
    if state.leader_state is not None:
        return
    state.reset_election_timer()
    if not state.is_voter:
        return
    if state.config.pre_vote:
        _start_pre_vote(state)
    else:
        start_election(state, transfer=False)


def _start_pre_vote(state: RaftState) -> None:
    """Find out whether a majority would vote for this node.

    A pre-vote changes neither the term nor the vote. A partitioned node therefore cannot inflate
    its term and depose the leader when it reconnects.
    """
    roles.transition(state, RoleEvent.START_PRE_VOTE)
    _leave_leader(state, state.term + 1, pre_vote=True, transfer=False)
    state.votes = {state.me: True}
    if quorum.has_majority(state.votes, state.members.voters):
        start_election(state, transfer=False)
        return
    _request_votes(state, state.term + 1, pre_vote=True, transfer=False)


def start_election(state: RaftState, *, transfer: bool) -> None:
    """Increment the term, vote for this node and request the other nodes' votes.

    The requests and the node's own vote are held back until the vote is durable. Otherwise the node
    could crash, forget its vote, and vote for another candidate in the same term. The node sends
    its own vote to itself as a `VoteReply`, which `on_vote_reply` counts like any other.

    `transfer` means that the leader requested this election. The vote requests carry that flag.
    """
    roles.transition(state, RoleEvent.START_ELECTION)
    _leave_leader(state, state.term + 1, pre_vote=False, transfer=transfer)
    state.set_hard_state(state.term + 1, state.me)
    state.reset_election_timer()
    state.votes = {}
    state.send_when_durable(VoteReply(sender=state.me, to=state.me, term=state.term, granted=True))
    _request_votes(state, state.term, pre_vote=False, transfer=transfer)


def _leave_leader(state: RaftState, term: int, *, pre_vote: bool, transfer: bool) -> None:
    """Stop following the current leader, if any, and report the campaign for `term`."""
    last_contact_ms = state.follower_state.last_contact_ms
    campaign_started = ElectionStarted(
        term=term,
        pre_vote=pre_vote,
        leader_id=state.leader_id,
        silent_ms=None if last_contact_ms is None else state.now_ms - last_contact_ms,
        transfer=transfer,
        waits_for_timeout=not state.config.campaigns_early,
    )
    state.follower_state = FollowerState(state.commit_index)
    roles.set_leader(state, None)
    state.notifications.append(campaign_started)


def _request_votes(state: RaftState, term: int, *, pre_vote: bool, transfer: bool) -> None:
    """Send a `RequestVote` for `term` to every other voter."""
    for peer in sorted(state.members.voters - {state.me}):
        request = RequestVote(
            sender=state.me,
            to=peer,
            term=term,
            last_index=state.log.last_index,
            last_term=state.log.last_term,
            pre_vote=pre_vote,
            transfer=transfer,
        )
        if pre_vote:
            state.send(request)
        else:
            state.send_when_durable(request)


def on_request_vote(state: RaftState, request: RequestVote) -> None:
    """Handle a vote or pre-vote request.

    A node that has recently heard from a leader denies pre-votes. With `check_quorum`, it also
    denies real votes without adopting their term (§6). This is safe because that setting makes a
    leader step down when it has lost its majority.
    """
    protects_leader = state.config.pre_vote if request.pre_vote else state.config.check_quorum
    if protects_leader and state.has_active_leader and not request.transfer:
        _deny(state, request, VoteReason.LEADER_ACTIVE)
    elif request.pre_vote:
        _decide_pre_vote(state, request)
    else:
        _decide_vote(state, request)


def _is_up_to_date(state: RaftState, request: RequestVote) -> bool:
    """Return whether the candidate's log is at least as up to date as this node's (§5.4.1)."""
    return (request.last_term, request.last_index) >= (state.log.last_term, state.log.last_index)


def _judge_request(state: RaftState, request: RequestVote) -> VoteReason:
    """Return `GRANTED`, or the reason to deny the vote. Change nothing.

    A node votes for at most one candidate per term, never in an earlier term than its own, and only
    if the candidate's log is up to date. `request.term` can exceed `state.term`, and
    `state.voted_for` applies only to `state.term`.
    """
    if request.term < state.term:
        return VoteReason.STALE_TERM
    if request.term == state.term and state.voted_for not in (None, request.sender):
        return VoteReason.ALREADY_VOTED
    return VoteReason.GRANTED if _is_up_to_date(state, request) else VoteReason.LOG_IS_BEHIND


def _decide_vote(state: RaftState, request: RequestVote) -> None:
    """Adopt the request's term if it is higher, and then grant or deny the vote (§5.2).

    A granted vote restarts the election timer, and must be durable before its reply is sent.
    """
    if request.term > state.term:
        roles.adopt_term(state, request.term, request.sender)
    if (reason := _judge_request(state, request)) is not VoteReason.GRANTED:
        _deny(state, request, reason)
        return
    _report_decision(state, request, reason)
    if state.voted_for is None:
        state.set_hard_state(state.term, request.sender)
    state.reset_election_timer()
    state.send_when_durable(
        VoteReply(sender=state.me, to=request.sender, term=state.term, granted=True)
    )


def _decide_pre_vote(state: RaftState, request: RequestVote) -> None:
    """Reply whether this node would grant the vote, without changing its term or its vote."""
    if (reason := _judge_request(state, request)) is not VoteReason.GRANTED:
        _deny(state, request, reason)
        if not _is_up_to_date(state, request):
            _campaign_instead(state)
        return
    _report_decision(state, request, reason)
    state.send(
        VoteReply(
            sender=state.me, to=request.sender, term=request.term, granted=True, pre_vote=True
        )
    )
    _yield_to_lower_id(state, request)


def _campaign_instead(state: RaftState) -> None:
    """Start this node's early election now, because the candidate ahead of it lacks entries.

    After the leader's connection breaks, followers campaign in order of node ID. A paced follower
    usually lacks the last entries, so waiting for its turn to pass would only prolong the outage.
    """
    if state.is_leader_suspected and state.config.campaigns_early:
        state.election_deadline = min(state.election_deadline, state.now_ms + 1)


def _yield_to_lower_id(state: RaftState, request: RequestVote) -> None:
    """Postpone this node's own election if the candidate has a lower ID.

    When a leader dies, all followers start a pre-vote at almost the same time. Pre-votes are not
    binding, so two nodes could grant each other's and then split the real vote. To avoid this, the
    node with the higher ID restarts its election timer.

    A node yields only once between its own attempts, because the other candidate may be able to
    send messages but not receive them.
    """
    follower_state = state.follower_state
    if not state.config.campaigns_early or request.sender > state.me or follower_state.has_yielded:
        return
    if state.role in (Role.FOLLOWER, Role.PRE_CANDIDATE):
        follower_state.has_yielded = True
        state.votes = {}
        state.reset_election_timer()


def _report_decision(state: RaftState, request: RequestVote, reason: VoteReason) -> None:
    state.notifications.append(
        VoteDecided(
            term=request.term,
            candidate=request.sender,
            pre_vote=request.pre_vote,
            reason=reason,
            candidate_log=(request.last_term, request.last_index),
            own_log=(state.log.last_term, state.log.last_index),
            other_node=state.leader_id if reason is VoteReason.LEADER_ACTIVE else state.voted_for,
        )
    )


def _deny(state: RaftState, request: RequestVote, reason: VoteReason) -> None:
    """Deny a vote. The reply carries this node's term to update a stale candidate (etcd #8501)."""
    _report_decision(state, request, reason)
    state.send(
        VoteReply(
            sender=state.me,
            to=request.sender,
            term=state.term,
            granted=False,
            pre_vote=request.pre_vote,
        )
    )


def on_vote_reply(state: RaftState, reply: VoteReply) -> None:
    """Count a vote, unless it belongs to an earlier term or phase of the election.

    A candidate counts the votes of its term, and becomes the leader with a majority. A
    pre-candidate counts the pre-votes for the next term, and starts the election with a majority.
    `RaftCore.step` has already adopted the term of a reply that shows this node to be behind.
    """
    if reply.pre_vote:
        if state.role is not Role.PRE_CANDIDATE:
            return
        if reply.granted and reply.term != state.term + 1:
            return
    elif state.role is not Role.CANDIDATE or reply.term != state.term:
        return
    state.votes[reply.sender] = state.votes.get(reply.sender, False) or reply.granted
    _report_vote_count(state, reply)
    if not quorum.has_majority(state.votes, state.members.voters):
        return
    if reply.pre_vote:
        start_election(state, transfer=False)
    else:
        _become_leader(state)


def _report_vote_count(state: RaftState, reply: VoteReply) -> None:
    voters = state.members.voters
    vote_count = sum(1 for voter in voters if state.votes.get(voter, False))
    term = state.term + 1 if reply.pre_vote else state.term
    state.notifications.append(
        VoteCounted(
            term, state.me, reply.sender, reply.granted, reply.pre_vote, vote_count, len(voters)
        )
    )


def _become_leader(state: RaftState) -> None:
    vote_count = sum(state.votes.values())
    roles.transition(state, RoleEvent.WIN)
    roles.set_leader(state, state.me)
    noop_index = replication.start_leading(state)
    state.notifications.append(WonElection(state.term, vote_count, noop_index))


def on_timeout_now(state: RaftState, message: TimeoutNow) -> None:
    """Start an election without a pre-vote, as part of a leadership transfer (thesis §3.10)."""
    if message.term == state.term and message.sender == state.leader_id and state.is_voter:
        start_election(state, transfer=True)
