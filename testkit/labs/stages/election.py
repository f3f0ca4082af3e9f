"""The stages of the lab on Raft's election.

Every vote comes from a node that has received the request. Requests are injected, because stage 1
cannot use `start_election`. Their sender therefore starts with the term, the vote and the log of a
candidate that has restarted while its requests were in flight.
"""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from lock_manager.core.raft import RequestVote, VoteReply, election
from lock_manager.core.raft.effects import VoteReason
from testkit.labs.checks import Scripts, Stage, checks_of, random_faults, require

_scripts = Scripts("lock")
_CLASSIC = {"nodes": [1, 2, 3], "pre_vote": False, "check_quorum": False}
_PRE_VOTE = {"nodes": [1, 2, 3]}
_FIVE = [1, 2, 3, 4, 5]
_LOG = {"1": {"term": 3, "log_terms": [1, 2, 2]}}


def _candidate(node: int, term: int, *log_terms: int) -> dict[str, object]:
    """Return the initial state of a node whose last campaign was for `term`."""
    return {str(node): {"term": term, "vote": node, "log_terms": log_terms}}


def _request(candidate: int, term: int, **fields: object) -> list[Any]:
    return ["send", {"type": "request_vote", "from": candidate, "to": 1, "term": term, **fields}]


def _poll(voter: int) -> tuple[list[Any], ...]:
    """Return the steps that deliver node 1's requests to a voter, and then the voter's replies."""
    return ["deliver", 1, voter], ["deliver", voter, 1]


def _expect(**fields: object) -> list[Any]:
    return ["expect", {"1": fields}]


def _describe(message: object) -> str:
    if not isinstance(message, VoteReply):
        return str(message)
    return (
        f"{'a grant' if message.granted else 'a denial'} to node{message.to} in term {message.term}"
    )


def _compare_logs(last_term: int, last_index: int, *, is_up_to_date: bool) -> Callable[[Any], None]:
    def check(player: Any) -> None:
        state = player.cluster.nodes[1].core.state
        request = RequestVote(sender=2, to=1, term=4, last_term=last_term, last_index=last_index)
        result = election._is_up_to_date(state, request)
        player.cluster.frame(f"node1 compares its log with {request}")
        require(
            bool(result) == is_up_to_date,
            f"the result is {result!r} for a request with last_term={last_term} and "
            f"last_index={last_index}. The voter has last_term={state.log.last_term} and "
            f"last_index={state.log.last_index}",
        )

    return check


def _judge(
    term: int, last_term: int, last_index: int, expected: VoteReason
) -> Callable[[Any], None]:
    """Return a step that passes a request from node 2 to `_judge_request` alone."""

    def check(player: Any) -> None:
        state = player.cluster.nodes[1].core.state
        request = RequestVote(sender=2, to=1, term=term, last_term=last_term, last_index=last_index)
        term_and_vote = (state.term, state.voted_for)
        reason = election._judge_request(state, request)
        player.cluster.frame(f"node1 judges {request}")
        require(
            isinstance(reason, VoteReason),
            f"`_judge_request` returned {reason!r} instead of a VoteReason",
        )
        require(
            (state.term, state.voted_for) == term_and_vote,
            "`_judge_request` changed the term or the vote, but must change nothing",
        )
        require(
            reason is expected,
            f"the result is {reason.name} instead of {expected.name} for a request with "
            f"term={term}, last_term={last_term} and last_index={last_index}. "
            f"The voter has term={state.term}, "
            f"voted_for={state.voted_for}, last_term={state.log.last_term} and "
            f"last_index={state.log.last_index}",
        )

    return check


def _start_election(*, transfer: bool) -> Callable[[Any], None]:
    def start(player: Any) -> None:
        core = player.cluster.nodes[1].core
        election.start_election(core.state, transfer=transfer)
        core.has_effects = True
        player.cluster.settle(1)
        player.cluster.frame(f"node1 starts an election with transfer={transfer}")

    return start


def _expect_requests(*, transfer: bool) -> Callable[[Any], None]:
    def check(player: Any) -> None:
        for peer in (2, 3):
            sent = list(player.cluster.link(1, peer))
            expected = RequestVote(
                sender=1, to=peer, term=1, last_index=0, last_term=0, transfer=transfer
            )
            require(expected in sent, f"node1 sent {sent or 'nothing'}, but must send {expected}")

    return check


def _expect_reply(
    candidate: int, term: int, *, granted: bool, pre_vote: bool = False
) -> Callable[[Any], None]:
    def check(player: Any) -> None:
        link = player.cluster.link(1, candidate)
        expected = VoteReply(sender=1, to=candidate, term=term, granted=granted, pre_vote=pre_vote)
        sent = "; ".join(map(_describe, link)) or "nothing"
        require(expected in link, f"node1 sent {sent}, but must send {_describe(expected)}")
        link.clear()

    return check


def _run_timer_down(player: Any) -> None:
    player.cluster.nodes[1].core.state.election_deadline = 1


def _expect_timer(*, restarted: bool) -> Callable[[Any], None]:
    def check(player: Any) -> None:
        deadline = player.cluster.nodes[1].core.state.election_deadline
        verb = "did not restart" if restarted else "restarted"
        require((deadline > 1) == restarted, f"node1 {verb} its election timer")

    return check


def _check_own_vote(player: Any) -> None:
    core = player.cluster.nodes[1].core
    with patch.object(election, "on_vote_reply") as on_vote_reply:
        core.campaign(0)
        player.cluster.frame("node1 starts an election, and its vote is not on disk yet")
        require(
            not core.state.votes.get(1) and not on_vote_reply.called,
            "node1 counts its own vote before that vote is on disk",
        )
        player.cluster.settle(1)
    player.cluster.frame("node1's vote reaches the disk")
    expected = VoteReply(sender=1, to=1, term=1, granted=True)
    replies = [call.args[1] for call in on_vote_reply.call_args_list]
    sent = "; ".join(map(_describe, replies)) or "nothing"
    require(expected in replies, f"node1 sent itself {sent}, but must send {_describe(expected)}")


STAGES = (
    Stage(
        "Granting votes",
        [
            *checks_of(
                "_is_up_to_date",
                _scripts.new(
                    "A candidate's log must be at least as up to date as the voter's. The last "
                    "terms decide first, and then the lengths.",
                    _compare_logs(2, 4, is_up_to_date=True),
                    _compare_logs(2, 3, is_up_to_date=True),
                    _compare_logs(2, 2, is_up_to_date=False),
                    _compare_logs(1, 9, is_up_to_date=False),
                    _compare_logs(3, 1, is_up_to_date=True),
                    config=_CLASSIC,
                    init=_LOG,
                ),
            ),
            *checks_of(
                "_judge_request",
                _scripts.new(
                    "A node that has not voted grants a request of its own term or a later one, "
                    "but not of an earlier one.",
                    _judge(3, 2, 3, VoteReason.GRANTED),
                    _judge(4, 2, 3, VoteReason.GRANTED),
                    _judge(2, 0, 0, VoteReason.STALE_TERM),
                    config=_CLASSIC,
                    init={"1": {"term": 3}},
                ),
                _scripts.new(
                    "A node votes only for a log that is at least as up to date as its own.",
                    _judge(3, 2, 4, VoteReason.GRANTED),
                    _judge(3, 2, 3, VoteReason.GRANTED),
                    _judge(3, 2, 2, VoteReason.LOG_IS_BEHIND),
                    _judge(4, 1, 9, VoteReason.LOG_IS_BEHIND),
                    _judge(4, 3, 1, VoteReason.GRANTED),
                    config=_CLASSIC,
                    init=_LOG,
                ),
                _scripts.new(
                    "A node votes for one candidate per term, and is free again in a later term.",
                    _judge(3, 0, 0, VoteReason.ALREADY_VOTED),
                    _judge(4, 0, 0, VoteReason.GRANTED),
                    config=_CLASSIC,
                    init={"1": {"term": 3, "vote": 3}} | _candidate(3, 3),
                ),
                _scripts.new(
                    "A candidate that repeats its request gets the same vote again.",
                    _judge(3, 0, 0, VoteReason.GRANTED),
                    config=_CLASSIC,
                    init={"1": {"term": 3, "vote": 2}} | _candidate(2, 3),
                ),
            ),
            *checks_of(
                "_decide_vote",
                _scripts.new(
                    "A node adopts a higher term, and stores its vote before it replies.",
                    _request(2, 5),
                    _expect(term=5, vote=2),
                    _expect_reply(2, 5, granted=True),
                    config=_CLASSIC,
                    init=_candidate(2, 5),
                ),
                _scripts.new(
                    "A node votes for one candidate per term, and replies to every request.",
                    _request(2, 5),
                    _expect_reply(2, 5, granted=True),
                    _request(3, 5),
                    _expect_reply(3, 5, granted=False),
                    _request(2, 5),
                    _expect_reply(2, 5, granted=True),
                    _request(3, 6),
                    _expect_reply(3, 6, granted=True),
                    config=_CLASSIC,
                    init=_candidate(2, 5) | _candidate(3, 6),
                ),
                _scripts.new(
                    "A vote survives a crash.",
                    _request(2, 5),
                    ["crash", 1],
                    ["restart", 1],
                    _expect(term=5, vote=2),
                    _request(3, 5),
                    _expect_reply(3, 5, granted=False),
                    config=_CLASSIC,
                    init=_candidate(2, 5) | _candidate(3, 5),
                ),
                _scripts.new(
                    "A request from an earlier term is denied, and the reply has the voter's term.",
                    _request(2, 2, last_term=1, last_index=1),
                    _expect(term=3, vote=None),
                    _expect_reply(2, 3, granted=False),
                    config=_CLASSIC,
                    init={"1": {"term": 3}} | _candidate(2, 2, 1),
                ),
                _scripts.new(
                    "A node adopts a higher term even if it denies the vote.",
                    _request(2, 4),
                    _expect(term=4, vote=None),
                    _expect_reply(2, 4, granted=False),
                    config=_CLASSIC,
                    init=_LOG | _candidate(2, 4),
                ),
                _scripts.new(
                    "A vote is written with `set_hard_state`, also if the term stays the same.",
                    _request(2, 3, last_term=2, last_index=3),
                    _expect_reply(2, 3, granted=True),
                    config=_CLASSIC,
                    init=_LOG | _candidate(2, 3, 1, 2, 2),
                ),
                _scripts.new(
                    "Within a term, a granted vote restarts the election timer, and a denial does "
                    "not.",
                    _run_timer_down,
                    _request(2, 3),
                    _expect_timer(restarted=False),
                    _request(3, 3, last_term=2, last_index=3),
                    _expect_timer(restarted=True),
                    config=_CLASSIC,
                    init=_LOG | _candidate(2, 3) | _candidate(3, 3, 1, 2, 2),
                ),
                _scripts.new(
                    "A node that sees a higher term becomes a follower, with `roles.adopt_term`.",
                    ["campaign", 1],  # A pre-vote needs none of the functions of stage 2.
                    _request(2, 5),
                    _expect(role="follower"),
                    config=_PRE_VOTE,
                    init=_candidate(2, 5),
                ),
            ),
        ],
    ),
    Stage(
        "Winning an election",
        [
            *checks_of(
                "start_election",
                *(
                    _scripts.new(
                        "A candidate increments its term, votes for itself, restarts its timer and "
                        "requests the other votes.",
                        _run_timer_down,
                        _start_election(transfer=transfer),
                        _expect_requests(transfer=transfer),
                        _expect(role="candidate", term=1, vote=1),
                        _expect_timer(restarted=True),
                        config=_CLASSIC,
                    )
                    for transfer in (False, True)
                ),
                _scripts.new(
                    "A candidate's own vote counts only once it is on disk. The candidate sends "
                    "itself a `VoteReply` with `send_when_durable`.",
                    _check_own_vote,
                    config=_CLASSIC,
                ),
            ),
            *checks_of(
                "on_vote_reply",
                _scripts.new(
                    "A candidate wins with a majority, which includes its own vote but no denials.",
                    ["campaign", 1],
                    _expect(role="candidate"),
                    *_poll(2),
                    _expect(role="candidate"),
                    *_poll(3),
                    _expect(role="leader"),
                    config=_CLASSIC,
                    init=_candidate(2, 1),
                ),
                _scripts.new(
                    "The only voter wins with its own vote.",
                    ["campaign", 1],
                    _expect(role="leader"),
                    config={**_CLASSIC, "nodes": [1]},
                ),
                _scripts.new(
                    "Half of the votes is not a majority.",
                    ["campaign", 1],
                    *_poll(2),
                    _expect(role="candidate"),
                    *_poll(3),
                    _expect(role="leader"),
                    config={**_CLASSIC, "nodes": [1, 2, 3, 4]},
                ),
                *_scripts.existing(
                    "Only a candidate counts votes. A late vote changes nothing.", "election"
                ),
                _scripts.new(
                    "Each voter counts once.",
                    ["campaign", 1],
                    ["duplicate", 1, 2],
                    *_poll(2),
                    _expect(role="candidate"),
                    *_poll(3),
                    _expect(role="leader"),
                    config={**_CLASSIC, "nodes": _FIVE},
                ),
                _scripts.new(
                    "Votes from an earlier term do not count.",
                    ["campaign", 1],
                    ["deliver", 1, 2],
                    ["campaign", 1],
                    ["deliver", 2, 1],
                    _expect(role="candidate", term=2),
                    *_poll(2),
                    _expect(role="leader"),
                    config=_CLASSIC,
                ),
            ),
            *checks_of(
                "start_election",
                _scripts.new(
                    "Each election starts without the votes of the previous one.",
                    ["campaign", 1],
                    *_poll(2),
                    ["drop", 1, 3],
                    ["campaign", 1],
                    *_poll(3),
                    _expect(role="candidate", term=2),
                    config={**_CLASSIC, "nodes": _FIVE},
                ),
                _scripts.new(
                    "A candidate stops following its leader.",
                    ["campaign", 2],
                    ["stabilize"],
                    ["campaign", 1],
                    _expect(leader=None),
                    config=_CLASSIC,
                ),
            ),
            *checks_of(
                "_decide_vote",
                _scripts.new(
                    "A leader steps down for a higher term, with `roles.adopt_term`.",
                    ["campaign", 2],
                    ["stabilize"],
                    ["campaign", 1],
                    ["stabilize"],
                    ["expect", {"1": {"role": "leader"}, "2": {"role": "follower"}}],
                    config=_CLASSIC,
                ),
            ),
            *_scripts.existing(
                "A split vote elects no leader, and a later term settles it.",
                "split-vote-is-settled-in-a-later-term",
            ),
        ],
    ),
    Stage(
        "Pre-votes",
        checks_of(
            "on_vote_reply",
            _scripts.new(
                "A majority of pre-votes starts the election, with `transfer=False`.",
                ["campaign", 1],
                *_poll(2),
                _expect(role="candidate", term=1),
                _expect_requests(transfer=False),
                ["stabilize"],
                _expect(role="leader"),
                config=_PRE_VOTE,
            ),
            _scripts.new(
                "A minority of pre-votes starts no election.",
                ["campaign", 1],
                *_poll(2),
                _expect(role="pre_candidate", term=0),
                *_poll(3),
                _expect(role="candidate", term=1),
                config={"nodes": _FIVE},
            ),
            _scripts.new(
                "A pre-vote does not count as a vote.",
                ["campaign", 1],
                ["deliver", 1, 3],
                *_poll(2),
                ["deliver", 3, 1],
                _expect(role="candidate", term=1),
                config=_PRE_VOTE,
            ),
            _scripts.new(
                "A denied pre-vote does not count.",
                ["campaign", 1],
                *_poll(2),
                _expect(role="pre_candidate", term=3),
                config=_PRE_VOTE,
                init={"1": {"term": 3}, "2": {"term": 3, "log_terms": [1, 2]}},
            ),
            _scripts.new(
                "A pre-candidate counts only pre-votes for its next term, and no late votes.",
                ["campaign", 1],
                ["deliver", 1, 3],
                *_poll(2),
                ["deliver", 1, 2],
                ["campaign", 1],
                ["deliver", 3, 1],
                _expect(role="pre_candidate", term=1),
                ["deliver", 2, 1],
                _expect(role="pre_candidate", term=1),
                config=_PRE_VOTE,
            ),
            _scripts.new(
                "A follower ignores pre-votes.",
                ["campaign", 1],
                ["crash", 1],
                ["restart", 1],
                *_poll(2),
                *_poll(3),
                _expect(role="follower", term=0),
                config=_PRE_VOTE,
            ),
        ),
    ),
    random_faults(
        "Despite crashes and partitions, each term has at most one leader, and it has all "
        "committed entries.",
        "lock",
        raft=8,
        five=4,
    ),
)
