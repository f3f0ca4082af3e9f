"""The stages of the lab on Raft's replication and commit rule."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

from lock_manager.core.raft import AppendReply, LogEntry, follower, quorum, replication
from lock_manager.core.raft.state import RaftState
from testkit.labs.checks import Check, Scripts, Stage, expect_call, random_faults, require
from testkit.visualize import Recording

_scripts = Scripts("lock")
_CONFIG = {"nodes": [1, 2, 3], "pre_vote": False, "check_quorum": False}
_LOG = {"2": {"term": 3, "log_terms": [1, 1, 2, 2]}}


def _append(prev_index: int, prev_term: int, *terms: int, commit: int = 0) -> list[Any]:
    fields = {"prev_index": prev_index, "prev_term": prev_term, "commit": commit}
    return [
        "send",
        {"type": "append_entries", "from": 1, "to": 2, "term": 3, "entries_terms": terms, **fields},
    ]


def _expect(**fields: object) -> list[Any]:
    return ["expect", {"2": fields}]


def _expect_reply(match_index: int | None) -> Callable[[Any], None]:
    """Return a step that checks the follower's latest reply. None stands for a rejection."""

    def describe(index: int | None) -> str:
        return "a rejection" if index is None else f"a match up to entry {index}"

    def check(player: Any) -> None:
        link = player.cluster.link(2, 1)
        require(link, f"node2 sent no reply, but must report {describe(match_index)}")
        actual = link[-1].match_index if link[-1].success else None
        require(
            actual == match_index,
            f"node2 reported {describe(actual)} instead of {describe(match_index)}",
        )

    return check


def _follower_check(rule: str, *steps: Any) -> Check:
    check = _scripts.new(rule, *steps, config=_CONFIG, init=_LOG)
    append_entries = follower._append_entries

    def append_at_end(state: RaftState, new_entries: list[LogEntry]) -> None:
        end = state.log.last_index
        for entry in new_entries[:1]:
            require(
                entry.index == end + 1,
                f"entry {entry.index} was appended to a log that ends at {end}",
            )
        append_entries(state, new_entries)

    # The real function trusts its caller, so a misplaced entry would fail in unrelated code.
    return Check(rule, patch.object(follower, "_append_entries", append_at_end)(check.run))


def _check_majority_value(recording: Recording) -> None:
    for values, expected in (
        ([7], 7),
        ([9, 2, 5], 5),
        ([3, 3, 8], 3),
        ([4, 6], 4),
        ([1, 9, 4, 6], 4),
        ([0, 8, 8, 2, 5], 5),
        ([], 0),
    ):
        rows = {f"node{node}": {"value": str(value)} for node, value in enumerate(values, 1)}
        expect_call(
            recording,
            f"majority_value({values})",
            partial(quorum.majority_value, iter(values)),
            expected,
            rows,
        )


def _acknowledge_before_leader_syncs(player: Any) -> None:
    core = player.cluster.nodes[1].core
    core.propose([b'"x"'])
    core.drain()  # The write never completes.
    for peer, commit_index in ((2, 1), (3, 2)):
        core.step(AppendReply(sender=peer, to=1, term=1, success=True, match_index=2), 0)
        event = f"node{peer} acknowledges entry 2, which is not on the leader's disk yet"
        player.cluster.frame(event)
        require(
            core.commit_index == commit_index,
            f"{event}. The commit index is {core.commit_index}, but must be {commit_index}",
        )


def _check_leader_helper(player: Any) -> None:
    with patch.object(
        replication, "_commit_as_leader", wraps=replication._commit_as_leader
    ) as helper:
        player.cluster.stabilize()
    require(helper.called, "all nodes have entry 1, but `_commit_as_leader` was not called")


def _replace_followers(player: Any) -> None:
    state = player.cluster.nodes[2].core.state
    for progress in state.leader_state.peers.values():
        progress.match_index = 1
    replication.advance_commit(state)
    player.cluster.frame("the voters change, and the leader knows only that they have entry 1")


def _check_retry_index(player: Any) -> None:
    rejection = AppendReply(
        sender=2, to=1, term=4, success=False, prev_index=4, hint_index=4, hint_term=2
    )
    index = replication._find_possible_match(player.cluster.nodes[1].core.state, rejection)
    player.cluster.frame("node2 rejects prev_index 4")
    require(
        index in (2, 3),
        f"the result is {index}, but must be below the rejected index 4, and at least the last "
        "matching index 2",
    )


STAGES = (
    Stage(
        "The follower",
        [
            _follower_check(
                "A follower appends entries that continue its log, and acknowledges them.",
                _append(4, 2, 3, 3),
                _expect(log_terms=[1, 1, 2, 2, 3, 3]),
                _expect_reply(6),
            ),
            _follower_check(
                "A follower rejects an append unless it has the previous entry, with the same "
                "term.",
                _append(5, 3, 3),
                _expect_reply(None),
                _append(4, 3, 3),
                _expect_reply(None),
                _append(3, 1),
                _expect_reply(None),
                _expect(log_terms=[1, 1, 2, 2]),
            ),
            _follower_check(
                "A conflicting entry is replaced, together with all entries after it.",
                _append(0, 0, 1, 1, 3),
                _expect(log_terms=[1, 1, 3]),
                _expect_reply(3),
            ),
            _follower_check(
                "A conflicting entry is also replaced if it is the last one.",
                _append(3, 2, 3, 3),
                _expect(log_terms=[1, 1, 2, 3, 3]),
            ),
            _follower_check(
                "A late or repeated append removes no entries, and lowers no index.",
                _append(4, 2, 3, commit=1),
                _append(1, 1, 1),
                _expect(log_terms=[1, 1, 2, 2, 3], commit=1),
                _expect_reply(5),
            ),
            _follower_check(
                "A follower commits what the leader has committed, but only as far as the logs "
                "are known to match.",
                _append(2, 1, commit=1),
                _expect(commit=1),
                _expect_reply(2),
                _append(2, 1, commit=4),
                _expect(commit=2),
                _append(1, 1, commit=4),
                _expect(commit=2),
            ),
        ],
    ),
    Stage(
        "The commit rule",
        [
            Check(
                "`majority_value` returns the largest value that more than half of the voters "
                "have reached.",
                _check_majority_value,
            ),
            _scripts.new(
                "The leader commits with `_commit_as_leader`.",
                ["campaign", 1],
                _check_leader_helper,
                config=_CONFIG,
            ),
            *_scripts.existing(
                "The leader commits an entry that a majority has stored.", "entries-reach-all-nodes"
            ),
            _scripts.new(
                "A minority commits nothing, and a majority does not wait for the rest.",
                ["campaign", 2],
                ["stabilize"],
                ["propose", 2, "x"],
                _expect(commit=1),
                ["deliver", 2, 1],
                ["deliver", 1, 2],
                _expect(commit=2),
                config=_CONFIG,
            ),
            _scripts.new(
                "The leader counts its own copy only once it is on disk.",
                ["campaign", 1],
                ["stabilize"],
                _acknowledge_before_leader_syncs,
                config=_CONFIG,
            ),
            *_scripts.existing(
                "The only voter is a majority by itself.", "single-node-elects-itself"
            ),
            _scripts.new(
                "The leader's commit index never decreases.",
                ["campaign", 2],
                ["stabilize"],
                ["propose", 2, "x"],
                ["stabilize"],
                _replace_followers,
                _expect(commit=2),
                config=_CONFIG,
            ),
            _scripts.new(
                "The leader never commits an entry of an earlier term by counting copies (figure "
                "8).",
                ["campaign", 2],
                ["deliver", 2, 1],
                ["deliver", 1, 2],
                [
                    "send",
                    {
                        "type": "append_entries_reply",
                        "from": 1,
                        "to": 2,
                        "term": 4,
                        "success": True,
                        "match_index": 4,
                    },
                ],
                _expect(role="leader", commit=0),
                config=_CONFIG,
                init=_LOG,
            ),
        ],
    ),
    Stage(
        "Catching up",
        [
            _scripts.new(
                "After a rejection, the leader steps back, but not past the last matching entry.",
                ["campaign", 1],
                ["deliver", 1, 3],
                ["deliver", 3, 1],
                _check_retry_index,
                config=_CONFIG,
                init={**_LOG, "1": {"log_terms": [1, 1, 3, 3]}},
            ),
            *_scripts.existing(
                "The leader makes every follower's log equal to its own.",
                "lost-appends-are-detected-by-the-next-heartbeat",
                "long-divergent-tail-is-replaced",
                "figure7-every-kind-of-follower",
                "minority-leaders-entries-are-replaced",
                "follower-far-behind-gets-the-snapshot",
            ),
            *_scripts.existing(
                "An entry of the leader's own term commits all earlier entries.",
                "figure8-current-term-entry-commits-earlier-entries",
            ),
            *_scripts.existing(
                "Only the nodes in `state.members.voters` count, which may exclude a peer or the "
                "leader.",
                "learner-does-not-count-toward-majority",
                "leader-that-leaves-does-not-count-itself",
            ),
        ],
    ),
    random_faults(
        "Despite crashes and partitions, all nodes apply the same entries, and no committed "
        "entry is lost.",
        "lock",
        raft=8,
        five=4,
    ),
)
