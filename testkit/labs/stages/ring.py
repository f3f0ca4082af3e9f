"""The stages of the lab on the hash ring and quorum writes."""

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

from message_queue.core.messages import AppendReply
from message_queue.core.placement import ring
from message_queue.core.replication.step import Quorum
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

_scripts = Scripts("queue")
_POINTS = {0: (60, 10), 1: (30, 40), 4: (80, 20)}  # The small ring of the handout.


def _small_hash(partition_point: int, text: str) -> int:
    """Replace `stable_hash`, in order to build the small ring."""
    if text.startswith("partition/"):
        return partition_point
    hashes = {
        f"node/{node}/{number}": point
        for node, points in _POINTS.items()
        for number, point in enumerate(points)
    }
    require(text in hashes, f"{text!r} was hashed, but the virtual nodes are {list(hashes)}")
    return hashes[text]


def _walk_example(rule: str, *cases: tuple[int, tuple[int, ...]]) -> Check:
    """Return a check that places a partition at each point, and expects the given replicas."""
    rows = {f"node {node}": {"points": str(sorted(points))} for node, points in _POINTS.items()}

    def find_replicas(point: int, copies: int) -> tuple[int, ...]:
        with patch.object(ring, "stable_hash", partial(_small_hash, point)):
            return ring.HashRing(list(_POINTS), 2, copies).preference[0]

    def check(recording: Recording) -> None:
        for point, replicas in cases:
            description = f"on the handout's ring, _walk({point}, {len(replicas)})"
            expect_call(
                recording, description, partial(find_replicas, point, len(replicas)), replicas, rows
            )

    return Check(rule, check)


def _check_placement(recording: Recording) -> None:
    with (
        patch.object(ring, "stable_hash", partial(_small_hash, 0)),
        patch.object(ring.HashRing, "_walk"),
    ):
        expected = [(10, 0), (20, 4), (30, 1), (40, 1), (60, 0), (80, 4)]
        description = "on the handout's ring, _place_nodes()"
        expect_call(
            recording,
            description,
            lambda: list(ring.HashRing(list(_POINTS), 2, 1)._points),
            expected,
            {},
        )


def _check_growth(recording: Recording) -> None:
    for size in range(1, 6):
        before, after = (
            ring.HashRing(range(count), 128, 3).preference for count in (size, size + 1)
        )
        rows = {
            f"node {node}": {"partitions led": str(sum(replicas[0] == node for replicas in after))}
            for node in range(size + 1)
        }
        recording.frame(f"node {size} joins", rows)
        require(before != after, f"node {size} received no partition")
        for old, new in zip(before, after, strict=True):
            remaining = tuple(node for node in new if node != size)
            require(
                remaining == old[: len(remaining)],
                f"node {size} joined, and the replicas {old} became {new}",
            )


def _quorum_example(rule: str, method: str, *cases: tuple[Quorum, object, object]) -> Check:
    def check(recording: Recording) -> None:
        for quorum, argument, expected in cases:
            rows = {
                f"group {number}": {"nodes": str(group)}
                for number, group in enumerate(quorum.groups, 1)
            }
            expect_call(
                recording,
                f"{quorum}.{method}({argument})",
                partial(getattr(quorum, method), argument),
                expected,
                rows,
            )

    return Check(rule, check)


def _leadership(player: Any) -> Any:
    return player.nodes[0].core.replicas[0].leadership


def _reply(peer: int, upto: int, *, gap: bool = False, **expected: int) -> Callable[[Any], None]:
    """Return a step that gives the leader a reply, and then checks its view of node 1."""

    def check(player: Any) -> None:
        leadership = _leadership(player)
        event = f"node {peer} acknowledges record {upto} of {leadership.last}"
        event += ", with a gap" if gap else ""
        leadership.on_append_reply(peer, AppendReply(0, leadership.epoch, upto, gap=gap))
        player.frame(event)
        for name, value in expected.items():
            actual = getattr(leadership.followers[1], name)
            require(
                actual == value,
                f"{event}. Then `followers[1].{name}` is {actual}, but must be {value}",
            )

    return check


def _expect_calls(
    method: str, step: Callable[[Any], None], *, is_called: bool
) -> Callable[[Any], None]:
    """Return a step that runs `step` and checks whether it calls one of the leader's methods."""

    def check(player: Any) -> None:
        with patch.object(_leadership(player), method) as mock:
            step(player)
        require(mock.called == is_called, f"`{method}` was {'not ' * is_called}called")

    return check


def _check_own_write(player: Any) -> None:
    leadership = _leadership(player)
    leadership.on_own_write(1)
    require(
        leadership.own_match == 1,
        f"after on_own_write(1) with 2 records, `own_match` is {leadership.own_match}",
    )


def _time_out(player: Any) -> None:
    follower = _leadership(player).followers[1]
    follower.sent = follower.match


def _outcome(**outcomes: str) -> list[Any]:
    return ["expect", {"outcome": outcomes}]


_ONE, _THREE, _FOUR, _MOVING = (
    Quorum((5,)),
    Quorum((0, 1, 2)),
    Quorum((0, 1, 2, 3)),
    Quorum((2, 3, 4), (0, 1, 2)),
)
_START = ["wait", 500]  # The clock starts at 1,000 ms.
_TWO_RECORDS = (_START, ["produce", 0, "a"], ["produce", 0, "b"], ["deliver", 0, 1])

STAGES = (
    Stage(
        "The ring",
        [
            Check("Each virtual node has one pair, and the pairs are sorted.", _check_placement),
            _walk_example("`_walk` returns a tuple of `copies` nodes.", (5, (0,))),
            _walk_example(
                "A partition belongs to the next node clockwise.",
                (15, (4,)),
                (35, (1,)),
                (50, (0,)),
                (70, (4,)),
            ),
            _walk_example(
                "The replicas are distinct nodes, in clockwise order. A set has no order.",
                (25, (1, 0)),
                (15, (4, 1, 0)),
            ),
            _walk_example(
                "The walk continues from the highest point to the lowest.",
                (90, (0,)),
                (70, (4, 0)),
                (50, (0, 4, 1)),
            ),
            Check(
                "A new node takes over partitions, and none moves between the other nodes.",
                _check_growth,
            ),
        ],
    ),
    Stage(
        "Majorities",
        [
            _quorum_example(
                "A majority is more than half of each group. Other nodes do not count.",
                "has_majority",
                (_ONE, [5], True),
                (_THREE, [0, 2], True),
                (_THREE, [1], False),
                (_THREE, [1, 7, 8], False),
                (_FOUR, [0, 1], False),
                (_FOUR, [0, 1, 3], True),
                (_MOVING, [0, 1, 2], False),
                (_MOVING, [2, 3, 4], False),
                (_MOVING, [1, 2, 3], True),
            ),
            _quorum_example(
                "A quorum is blocked if the remaining nodes of any group are not a majority of it.",
                "is_blocked_by",
                (_ONE, [], False),
                (_THREE, [0, 7], False),
                (_THREE, [0, 1], True),
                (_FOUR, [3], False),
                (_FOUR, [0, 3], True),
                (_MOVING, [0, 4], False),
                (_MOVING, [0, 1], True),
                (_MOVING, [3, 4], True),
            ),
            _quorum_example(
                "`majority_seq` is the highest seq that more than half of each group has stored.",
                "majority_seq",
                (_ONE, {5: 3}, 3),
                (_THREE, {0: 9, 1: 2, 2: 5}, 5),
                (_THREE, {0: 0, 1: -1, 2: -1}, -1),
                (_THREE, {0: 9, 1: 2, 2: 1, 7: 9, 8: 9}, 2),
                (_FOUR, {0: 9, 1: 2, 2: 5, 3: 7}, 5),
                (_MOVING, {0: 9, 1: 9, 2: 9, 3: 4, 4: 1}, 4),
                (_MOVING, {0: 1, 1: 3, 2: 9, 3: 9, 4: 9}, 3),
            ),
        ],
    ),
    Stage(
        "Quorum writes",
        [
            *checks_of(
                "on_own_write",
                *_scripts.existing(
                    "The leader records its own write in `own_match` and commits, also for seq 0. "
                    "Until then, the partition has no serving leader (owner).",
                    "single-node",
                ),
            ),
            *checks_of(
                "on_append_reply",
                *_scripts.existing(
                    "A reply up to `last` raises `match` and commits, also for seq 0. Until then, "
                    "the partition has no serving leader (owner).",
                    "three-nodes-bootstrap-a-cluster",
                ),
            ),
            *checks_of(
                "on_own_write",
                _scripts.new(
                    "The leader's own disk has only the records up to `upto`.",
                    _START,
                    ["hold_sync", 0],
                    ["produce", 0, "a"],
                    ["produce", 0, "b"],
                    _check_own_write,
                ),
                _scripts.new(
                    "A message is committed when a majority has it on disk, also if the leader is "
                    "last.",
                    _START,
                    ["hold_sync", 0],
                    ["hold_sync", 2],
                    ["produce", 0, "a"],
                    ["settle"],
                    _outcome(a="pending"),
                    ["sync", 0],
                    _outcome(a="ok"),
                ),
            ),
            *checks_of(
                "on_append_reply",
                _scripts.new(
                    "A reply raises `sent` to `match`, and the leader then sends the records after "
                    "`sent`.",
                    *_TWO_RECORDS,
                    _time_out,
                    _expect_calls("send_missing", _reply(1, 1, match=1, sent=1), is_called=True),
                ),
                _scripts.new(
                    "A late reply lowers neither `match` nor `sent`.",
                    *_TWO_RECORDS,
                    ["produce", 0, "c"],
                    _reply(1, 2, match=2, sent=3),
                    _reply(1, 1, match=2, sent=3),
                ),
                _scripts.new(
                    "`send_missing` restarts the resend timer, so call it only if `sent` is below "
                    "`last`.",
                    *_TWO_RECORDS,
                    _reply(1, 2),
                    _expect_calls("send_missing", _reply(1, 2), is_called=False),
                ),
                _scripts.new(
                    "A reply restarts the resend timer exactly if it advances `match`.",
                    *_TWO_RECORDS,
                    ["produce", 0, "c"],
                    ["sleep", 10],
                    ["tick", 0],
                    _reply(1, 2, last_request_ms=1510),
                    ["sleep", 10],
                    ["tick", 0],
                    _reply(1, 1, last_request_ms=1510),
                    _reply(1, 2, last_request_ms=1510),
                ),
                _scripts.new(
                    "A gap causes a resend only if its reply advances `match`.",
                    _START,
                    ["produce", 0, "a"],
                    ["deliver", 0, 1],
                    ["deliver", 1, 0],
                    ["produce", 0, "b"],
                    ["drop", 0, 1],
                    ["produce", 0, "c"],
                    ["deliver", 0, 1],
                    _expect_calls("send_missing", _reply(1, 1, gap=True, sent=3), is_called=False),
                ),
                _scripts.new(
                    "A reply from an unknown node, or for a record that does not exist, is "
                    "ignored.",
                    _START,
                    ["produce", 0, "a"],
                    _reply(7, 1, match=0),
                    _reply(1, 2, match=0),
                ),
                _scripts.new(
                    "Without a gap, a reply does not cause a resend of the records that are in "
                    "flight.",
                    _START,
                    ["produce", 0, "a"],
                    ["produce", 0, "b"],
                    ["deliver_one", 0, 1],
                    ["deliver", 1, 0],
                    ["expect", {"in_flight": {"0>1": 1}}],
                ),
                _scripts.new(
                    "If a reply advances `match` and reports a gap, the leader resends "
                    "immediately.",
                    _START,
                    ["hold_sync", 1],
                    ["hold_sync", 2],
                    ["produce", 0, "a"],
                    ["deliver", 0, 1],
                    ["produce", 0, "b"],
                    ["drop", 0, 1],
                    ["produce", 0, "c"],
                    ["deliver", 0, 1],
                    ["release_sync", 1],
                    ["settle"],
                    _outcome(c="ok"),
                ),
            ),
            *checks_of(
                ("on_own_write", "on_append_reply"),
                *_scripts.existing(
                    "A message is committed exactly when a majority has it on disk.",
                    "produce-commits-on-two-disks",
                    "five-nodes-tolerate-two-failures",
                    "two-nodes-tolerate-no-failure",
                ),
                *_scripts.existing(
                    "A committed message survives lost frames and a change of the leader.",
                    "lost-and-reordered-frames",
                    "fail-over",
                    "joining-node-receives-its-partition",
                ),
            ),
        ],
    ),
    random_faults(
        "Despite crashes and broken links, no committed message is lost, and the replicas "
        "converge.",
        "queue",
        faults=8,
        five=3,
    ),
)
