"""The stages of the lab on Raft's election."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lock_manager.core.raft import RequestVote, Role, TimeoutNow, VoteReply, election
from lock_manager.core.raft.effects import VoteReason
from testkit.labs.checks import Scripts, Stage, random_faults, require

_scripts = Scripts("lock")
_CLASSIC = {"nodes": [1, 2, 3], "pre_vote": False, "check_quorum": False}
_PRE_VOTE = {"nodes": [1, 2, 3]}
_LOG = {"1": {"term": 3, "log_terms": [1, 2, 2]}}


def _request(candidate: int, term: int, **fields: object) -> list[Any]:
    return ["send", {"type": "request_vote", "from": candidate, "to": 1, "term": term, **fields}]


def _vote(voter: int, term: int, **fields: object) -> list[Any]:
    reply = {"type": "request_vote_reply", "from": voter, "to": 1, "term": term, "granted": True}
    return ["send", reply | fields]


def _expect(**fields: object) -> list[Any]:
    return ["expect", {"1": fields}]


def _describe(message: object) -> str:
    if not isinstance(message, VoteReply):
        return str(message)
    return (
        f"{'a grant' if message.granted else 'a denial'} to node{message.to} in term {message.term}"
    )


def _judge(term: int, last_term: int, last_index: int, *, granted: bool) -> Callable[[Any], None]:
    """Return a step that passes a request from node 2 to `_judge_request` alone."""

    def check(player: Any) -> None:
        state = player.cluster.nodes[1].core.state
        request = RequestVote(sender=2, to=1, term=term, last_term=last_term, last_index=last_index)
        reason = election._judge_request(state, request)
        player.cluster.frame(f"node1 judges {request}")
        require(
            isinstance(reason, VoteReason),
            f"`_judge_request` returned {reason!r} instead of a VoteReason",
        )
        require(
            (reason is VoteReason.GRANTED) == granted,
            f"the result is {reason.name} for a request with term={term}, last_term={last_term} "
            f"and last_index={last_index}. The voter has term={state.term}, "
            f"voted_for={state.voted_for}, last_term={state.log.last_term} and "
            f"last_index={state.log.last_index}",
        )

    return check


def _start_transfer(player: Any) -> None:
    core = player.cluster.nodes[1].core
    core.state.leader_id = 2
    core.step(TimeoutNow(sender=2, to=1, term=0), 0)
    player.cluster.settle(1)
    player.cluster.frame("node1 starts an election with transfer=True")
    for peer in (2, 3):
        sent = list(player.cluster.link(1, peer))
        expected = RequestVote(sender=1, to=peer, term=1, last_index=0, last_term=0, transfer=True)
        require(expected in sent, f"node1 sent {sent or 'nothing'}, but must send {expected}")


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


def _campaign_without_disk(player: Any) -> None:
    core = player.cluster.nodes[1].core
    core.campaign(0)
    require(core.role is Role.CANDIDATE, f"node1 is a {core.role} before its vote is on disk")


STAGES = (
    Stage(
        "Granting votes",
        [
            _scripts.new(
                "A candidate's log must be at least as up to date as the voter's. The last terms "
                "decide first, and then the lengths.",
                _judge(3, 2, 4, granted=True),
                _judge(3, 2, 3, granted=True),
                _judge(3, 2, 2, granted=False),
                _judge(3, 1, 9, granted=False),
                _judge(4, 3, 1, granted=True),
                config=_CLASSIC,
                init=_LOG,
            ),
            _scripts.new(
                "A node votes for one candidate per term, and is free again in a later term.",
                _judge(3, 0, 0, granted=False),
                _judge(4, 0, 0, granted=True),
                config=_CLASSIC,
                init={"1": {"term": 3, "vote": 3}},
            ),
            _scripts.new(
                "A node adopts a higher term, and stores its vote before it replies.",
                _request(2, 5),
                _expect(term=5, vote=2),
                _expect_reply(2, 5, granted=True),
                config=_CLASSIC,
            ),
            _scripts.new(
                "A node votes for one candidate per term, and repeats that vote on request.",
                _request(2, 5),
                _expect_reply(2, 5, granted=True),
                _request(3, 5),
                _expect_reply(3, 5, granted=False),
                _request(2, 5),
                _expect_reply(2, 5, granted=True),
                _request(3, 6),
                _expect_reply(3, 6, granted=True),
                config=_CLASSIC,
            ),
            *_scripts.existing("A vote survives a crash.", "vote-survives-a-crash"),
            _scripts.new(
                "A request from an earlier term is denied, and the reply has the voter's term.",
                _request(2, 2, last_term=2, last_index=9),
                _expect(term=3, vote=None),
                _expect_reply(2, 3, granted=False),
                config=_CLASSIC,
                init=_LOG,
            ),
            _scripts.new(
                "A node adopts a higher term even if it denies the vote.",
                _request(2, 4),
                _expect(term=4, vote=None),
                _expect_reply(2, 4, granted=False),
                config=_CLASSIC,
                init=_LOG,
            ),
            _scripts.new(
                "A vote is written with `set_hard_state`, also if the term stays the same.",
                _request(2, 3, last_term=2, last_index=3),
                _expect_reply(2, 3, granted=True),
                config=_CLASSIC,
                init=_LOG,
            ),
            _scripts.new(
                "Within a term, a granted vote restarts the election timer, and a denial does not.",
                _run_timer_down,
                _request(2, 3),
                _expect_timer(restarted=False),
                _request(3, 3, last_term=2, last_index=3),
                _expect_timer(restarted=True),
                config=_CLASSIC,
                init=_LOG,
            ),
        ],
    ),
    Stage(
        "Winning an election",
        [
            _scripts.new(
                "A candidate increments its term, votes for itself, restarts its timer and "
                "requests the other votes.",
                _run_timer_down,
                _start_transfer,
                _expect(role="candidate", term=1, vote=1),
                _expect_timer(restarted=True),
                config=_CLASSIC,
            ),
            _scripts.new(
                "A candidate wins with a majority, which includes its own vote but no denials.",
                ["campaign", 1],
                _vote(2, 1, granted=False),
                _expect(role="candidate"),
                _vote(3, 1),
                _expect(role="leader"),
                config=_CLASSIC,
            ),
            _scripts.new(
                "A candidate's own vote counts only once it is on disk.",
                _campaign_without_disk,
                config={**_CLASSIC, "nodes": [1]},
            ),
            *_scripts.existing(
                "Only a candidate counts votes. A late vote changes nothing.", "election"
            ),
            *_scripts.existing("Each voter counts once.", "duplicate-vote-counts-once"),
            *_scripts.existing(
                "Votes from an earlier term do not count.", "votes-of-an-earlier-term-do-not-count"
            ),
            _scripts.new(
                "Each election starts without the votes of the previous one.",
                ["campaign", 1],
                _vote(2, 1),
                ["campaign", 1],
                _vote(3, 2),
                _expect(role="candidate", term=2),
                config={**_CLASSIC, "nodes": [1, 2, 3, 4, 5]},
            ),
            *_scripts.existing(
                "Half of the votes is not a majority.", "split-vote-is-settled-in-a-later-term"
            ),
            _scripts.new(
                "A candidate stops following its leader, and a leader steps down for a higher "
                "term.",
                ["campaign", 2],
                ["stabilize"],
                ["campaign", 1],
                _expect(leader=None),
                ["stabilize"],
                ["expect", {"1": {"role": "leader"}, "2": {"role": "follower"}}],
                config=_CLASSIC,
            ),
        ],
    ),
    Stage(
        "Pre-votes",
        [
            _scripts.new(
                "A vote in this term does not prevent a pre-vote for a later term.",
                _request(2, 1),
                _request(3, 2, pre_vote=True),
                _expect_reply(3, 2, granted=True, pre_vote=True),
                _expect(term=1, vote=2),
                config=_PRE_VOTE,
            ),
            _scripts.new(
                "A majority of pre-votes starts the election.",
                ["campaign", 1],
                _vote(2, 1, pre_vote=True),
                _expect(role="candidate", term=1),
                ["stabilize"],
                _expect(role="leader"),
                config=_PRE_VOTE,
            ),
            *_scripts.existing(
                "A pre-vote does not count as a vote.", "granted-pre-vote-does-not-count-as-vote"
            ),
            _scripts.new(
                "A pre-candidate counts only granted pre-votes for its next term.",
                ["campaign", 1],
                _vote(2, 3, pre_vote=True),
                _vote(2, 3),
                _vote(3, 3, pre_vote=True, granted=False),
                _expect(role="pre_candidate", term=3),
                config=_PRE_VOTE,
                init=_LOG,
            ),
            _scripts.new(
                "A follower ignores pre-votes.",
                _vote(2, 1, pre_vote=True),
                _vote(3, 1, pre_vote=True),
                _expect(role="follower", term=0),
                config=_PRE_VOTE,
            ),
        ],
    ),
    random_faults(
        "Despite crashes and partitions, each term has at most one leader, and it has all "
        "committed entries.",
        "lock",
        raft=8,
        five=4,
    ),
)
