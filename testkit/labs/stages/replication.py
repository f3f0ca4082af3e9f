"""The stages of the lab on Raft's replication and commit rule."""

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

from lock_manager.core.raft import EntryKind, LogEntry, follower, quorum, replication
from lock_manager.core.raft.state import RaftState
from testkit.labs.checks import (
    Check,
    Scripts,
    Stage,
    checks_of,
    expect_call,
    random_faults,
    require,
)
from testkit.visualize import Recording

_scripts = Scripts("lock")
_CONFIG = {"nodes": [1, 2, 3], "pre_vote": False, "check_quorum": False}
_FOLLOWER_LOG = [1, 1, 2, 2]
_LOG = {"2": {"term": 3, "log_terms": _FOLLOWER_LOG}}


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


def _compare(
    prev_index: int, prev_term: int, *terms: int, missing: list[int] | None
) -> Callable[[Any], None]:
    """Return a step that calls `_missing_entries` alone. `missing` has the expected indexes."""

    def describe(indexes: list[int] | None) -> str:
        return "None" if indexes is None else f"the list of the entries {indexes}"

    def check(player: Any) -> None:
        entries = tuple(
            LogEntry(index, term, EntryKind.COMMAND, b"")
            for index, term in enumerate(terms, prev_index + 1)
        )
        state = player.cluster.nodes[2].core.state
        result = follower._missing_entries(state, prev_index, prev_term, entries)
        append = (
            f"an append with prev_index={prev_index}, prev_term={prev_term} and the terms "
            f"{list(terms)}"
        )
        player.cluster.frame(f"node2 compares its log with {append}")
        indexes = None if result is None else [entry.index for entry in result]
        require(
            indexes == missing,
            f"the log has the terms {_FOLLOWER_LOG}. For {append}, the result is "
            f"{describe(indexes)}, but must be {describe(missing)}",
        )

    return check


def _follower_check(rule: str, leader_log: list[int], *steps: Any) -> Check:
    """Return a check of node 2. Its leader has restarted, because leading needs stage 2."""
    leader = {"term": 3, "vote": 1, "log_terms": leader_log}
    check = _scripts.new(
        rule,
        ["say", "node1 has led term 3 and restarted. Its appends to node2 are still in flight."],
        *steps,
        config=_CONFIG,
        init={**_LOG, "1": leader, "3": leader},
    )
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
    for append in core.drain().messages:  # The leader's own write never completes.
        player.cluster.deliver_message(append)
    for peer, commit_index in ((2, 1), (3, 2)):
        while replies := player.cluster.link(peer, 1):
            core.step(replies.popleft(), 0)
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


def _advance_follower(player: Any) -> None:
    replication.advance_commit(player.cluster.nodes[2].core.state)


def _retry_check(leader_log: list[int], follower_log: list[int], last_match: int) -> Check:
    """Return a check that passes the follower's first rejection to `_find_possible_match` alone."""

    def check(player: Any) -> None:
        rejection = player.cluster.link(2, 1)[-1]
        index = replication._find_possible_match(player.cluster.nodes[1].core.state, rejection)
        player.cluster.frame(f"node1 examines the rejection of prev_index {rejection.prev_index}")
        require(
            index in range(last_match, rejection.prev_index),
            f"the result is {index}, but must be below the rejected index {rejection.prev_index}, "
            f"and at least the last matching index {last_match}",
        )

    return _scripts.new(
        "After a rejection, the leader steps back, but not past the last matching entry.",
        ["campaign", 1],
        ["deliver", 1, 3],
        ["deliver", 3, 1],
        ["deliver", 1, 2],
        check,
        config=_CONFIG,
        init={"1": {"log_terms": leader_log}, "2": {"log_terms": follower_log}, "3": {"term": 3}},
    )


STAGES = (
    Stage(
        "The follower",
        [
            *checks_of(
                "_missing_entries",
                _follower_check(
                    "A follower lacks all entries that continue its log.",
                    [1, 1, 2, 2, 3, 3],
                    _compare(4, 2, 3, 3, missing=[5, 6]),
                ),
                _follower_check(
                    "A follower rejects an append unless it has the previous entry, with the same "
                    "term.",
                    [1, 1, 1, 3, 3, 3],
                    _compare(5, 3, 3, missing=None),
                    _compare(4, 3, 3, missing=None),
                    _compare(3, 1, missing=None),
                ),
                _follower_check(
                    "A late or repeated append removes no entries, because none is missing.",
                    [1, 1, 2, 2, 3],
                    _compare(1, 1, 1, missing=[]),
                    _compare(4, 2, missing=[]),
                ),
                _follower_check(
                    "Every log matches at index 0, whose term is 0.",
                    [1, 1, 2, 2, 3],
                    _compare(0, 0, missing=[]),
                ),
                _follower_check(
                    "The missing entries start at the first one that conflicts.",
                    [1, 1, 3, 3, 3],
                    _compare(1, 1, 1, 3, 3, 3, missing=[3, 4, 5]),
                ),
                _follower_check(
                    "An append can overlap the end of the log. Only its new entries are missing.",
                    [1, 1, 2, 2, 3],
                    _compare(2, 1, 2, 2, 3, missing=[5]),
                ),
            ),
            *checks_of(
                "_accept_append",
                _follower_check(
                    "A follower appends entries that continue its log, and acknowledges them.",
                    [1, 1, 2, 2, 3, 3],
                    _append(4, 2, 3, 3),
                    _expect(log_terms=[1, 1, 2, 2, 3, 3]),
                    _expect_reply(6),
                ),
                _follower_check(
                    "A conflicting entry is replaced, together with all entries after it.",
                    [1, 1, 3],
                    _append(0, 0, 1, 1, 3),
                    _expect(log_terms=[1, 1, 3]),
                    _expect_reply(3),
                ),
                _follower_check(
                    "A conflicting entry is also replaced if it is the last one.",
                    [1, 1, 2, 3, 3],
                    _append(3, 2, 3, 3),
                    _expect(log_terms=[1, 1, 2, 3, 3]),
                ),
                _follower_check(
                    "An append proves that the logs match only up to its last entry.",
                    [1, 1, 3, 3],
                    _append(2, 1),
                    _expect_reply(2),
                ),
                _follower_check(
                    "A follower commits what the leader has committed, but only as far as the logs "
                    "are known to match.",
                    [1, 1, 3, 3],
                    _append(2, 1, commit=1),
                    _expect(commit=1),
                    _append(2, 1, commit=4),
                    _expect(commit=2),
                ),
                _follower_check(
                    "A late or repeated append removes no entries, and lowers no index.",
                    [1, 1, 2, 2, 3],
                    _append(4, 2, 3, commit=2),
                    _append(1, 1, 1, commit=1),
                    _append(0, 0, 1, commit=2),
                    _expect(log_terms=[1, 1, 2, 2, 3], commit=2),
                    _expect_reply(5),
                ),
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
            *checks_of(
                "advance_commit",
                _scripts.new(
                    "The leader commits with `_commit_as_leader`.",
                    ["campaign", 1],
                    _check_leader_helper,
                    config=_CONFIG,
                ),
                *_scripts.existing(
                    "The leader commits an entry that a majority has stored.",
                    "entries-reach-all-nodes",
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
                    "The leader commits exactly the entries that a majority has, even if its own "
                    "log is longer.",
                    ["campaign", 2],
                    ["stabilize"],
                    ["propose", 2, "x"],
                    ["propose", 2, "y"],
                    ["deliver", 2, 1],
                    ["propose", 2, "z"],
                    ["deliver_last", 1, 2],
                    _expect(commit=3),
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
                    "The leader never commits an entry of an earlier term by counting copies "
                    "(figure 8).",
                    ["campaign", 2],
                    ["deliver", 2, 1],
                    ["deliver", 1, 2],
                    [
                        "say",
                        "The append with the new leader's no-op is lost, but a heartbeat arrives.",
                    ],
                    ["drop", 2, 1],
                    [
                        "send",
                        {
                            "type": "append_entries",
                            "from": 2,
                            "to": 1,
                            "term": 4,
                            "prev_index": 4,
                            "prev_term": 2,
                        },
                    ],
                    ["deliver", 1, 2],
                    _expect(role="leader", commit=0),
                    config=_CONFIG,
                    init={**_LOG, "1": _LOG["2"]},
                ),
                _scripts.new(
                    "`advance_commit` does nothing on a node that is not the leader.",
                    _advance_follower,
                    _expect(commit=0),
                    config=_CONFIG,
                    init=_LOG,
                ),
            ),
        ],
    ),
    Stage(
        "Catching up",
        [
            *checks_of(
                "_find_possible_match",
                _retry_check([1, 1, 3, 3], [1, 1, 2, 2], last_match=2),
                _retry_check([1, 1, 1, 3], [1, 1, 1, 2], last_match=3),
                _retry_check([1, 1, 3, 3], [1, 1], last_match=2),
                _retry_check([3], [], last_match=0),
            ),
            *_scripts.existing(
                "The leader makes every follower's log equal to its own.",
                "lost-appends-are-detected-by-the-next-heartbeat",
                "long-divergent-tail-is-replaced",
                "figure7-every-kind-of-follower",
                "minority-leaders-entries-are-replaced",
                "follower-far-behind-gets-the-snapshot",
            ),
            *checks_of(
                "advance_commit",
                *_scripts.existing(
                    "An entry of the leader's own term commits all earlier entries.",
                    "figure8-current-term-entry-commits-earlier-entries",
                ),
                *_scripts.existing(
                    "Only the nodes in `state.members.voters` count, which may exclude a peer or "
                    "the leader.",
                    "learner-does-not-count-toward-majority",
                    "leader-that-leaves-does-not-count-itself",
                ),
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
