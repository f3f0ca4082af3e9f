"""Follow each task of the playground as it is written, and check the answers to its questions."""

from collections import Counter
from collections.abc import Callable
from itertools import groupby

import pytest

from testkit.playground.protocol import PLAYGROUNDS, list_clicks, load_protocol
from testkit.playground.session import Session
from testkit.visualize.recording import Frame

WATCH_MS = 700  # How long the student watches after each click while Play runs.
type Clicks = list[list[Frame]]  # For each click, the frames that it has added.
CHECKS: dict[tuple[str, int], Callable[[Clicks], None]] = {}


def checks(name, number):
    return lambda function: CHECKS.setdefault((name, number), function)


def follow(name: str, task: str) -> Clicks:
    session, is_playing = Session(name), False
    clicks: Clicks = []
    for button in list_clicks(task):
        if button == "Start over":
            assert not clicks
            continue
        frame_count = len(session.recording.frames)
        if button == "Play":
            is_playing = True
        else:
            offers = {}
            for control in session.controls():
                offers[control.name] = control.step
                if control.group == "message":
                    offers.setdefault(f"{control.label} next", control.step)
            session.append(offers[button])
        if is_playing:
            session.append(["run", WATCH_MS])
        assert session.recording.failure == ""
        clicks.append(session.recording.frames[frame_count:])
    return clicks


def texts(frame, node, column):
    cell = frame.rows[node][column]
    return [cell] if isinstance(cell, str) else [box.text for box in cell]


def state(frame, node):
    return texts(frame, node, next(iter(frame.rows[node])))[0]


def nodes_in(frame, label):
    return [node for node in frame.rows if state(frame, node) == label]


def states(frames, node):
    """Return the states that a node passes through."""
    return [key for key, _ in groupby(state(frame, node) for frame in frames)]


def first_index(frames, node, label):
    return [state(frame, node) for frame in frames].index(label)


def notes(frames):
    return "\n".join(note for frame in frames for note in frame.notes)


@checks("lock", 1)
def shortest_timeout_wins_and_heartbeats_restart_the_timers(clicks):
    played, crashed = clicks
    assert nodes_in(played[-1], "leader") == ["node1"]
    assert {row["term"] for row in played[-1].rows.values()} == {"1"}
    assert played[-1].figure["now_ms"] > 2 * played[-1].figure["longest_ms"]
    assert sorted(played[-1].figure["left_ms"]) == nodes_in(played[-1], "follower")
    (successor,) = nodes_in(crashed[-1], "leader")
    timers = crashed[0].figure["left_ms"]
    assert successor == min(timers, key=timers.get)


@checks("lock", 2)
def equal_timeouts_split_every_vote(clicks):
    _, equal, random = clicks
    assert not any(nodes_in(frame, "leader") for frame in equal)
    for node, row in equal[-1].rows.items():
        assert (row["term"], row["vote"]) == ("3", node)
    assert len(nodes_in(random[-1], "leader")) == 1


@checks("lock", 3)
def node_without_an_uncommitted_entry_wins_and_replaces_it(clicks):
    before, after = clicks[-3][-1], clicks[-1][-1]
    holders = [node for node in before.rows if texts(before, node, "log") == ["1", "1"]]
    assert holders == ["node1", "node2"]
    assert nodes_in(after, "leader") == ["node3"]
    assert after.rows["node2"]["vote"] == "-"
    assert texts(after, "node2", "log") == ["1", "2"]


def edges(frame):
    return {(edge["waiter"], edge["blocker"], edge["lock_name"]) for edge in frame.figure["edges"]}


@checks("deadlock", 1)
def request_that_closes_the_cycle_is_rejected(clicks):
    *_, (waiting,), (rejected,), (released,) = clicks
    assert (edges(waiting), waiting.figure["cycle"]) == ({("ann", "bob", "tape")}, ())
    assert edges(rejected) == {("ann", "bob", "tape"), ("bob", "ann", "disk")}
    assert rejected.figure["cycle"] == ("bob", "ann")
    assert rejected.rows == waiting.rows
    assert texts(released, "ann", "tape") == ["holds exclusive"]
    assert (edges(released), released.figure["cycle"]) == (set(), ())


@checks("deadlock", 2)
def two_upgrades_deadlock_on_one_lock(clicks):
    _, (shared,), _, (rejected,) = clicks
    assert texts(shared, "ann", "disk") == texts(shared, "bob", "disk") == ["holds shared"]
    assert edges(rejected) == {("ann", "bob", "disk"), ("bob", "ann", "disk")}
    assert rejected.figure["cycle"] == ("bob", "ann")


@checks("deadlock", 3)
def reader_waits_behind_a_queued_writer(clicks):
    *_, (queued,), (rejected,) = clicks
    assert edges(queued) == {("bob", "ann", "disk"), ("eve", "bob", "disk")}
    assert rejected.figure["cycle"] == ("ann", "eve", "bob")


def queue_moves(frame):
    """Return the old and the new leader of each queue that has moved."""
    partitions = {name: frame.figure["partitions"][index] for name, index in frame.figure["queues"]}
    return {
        name: (partition["previous_leader"], partition["replicas"][0])
        for name, partition in partitions.items()
        if partition["previous_leader"] != partition["replicas"][0]
    }


@checks("ring", 1)
def only_the_queues_of_the_changed_node_move(clicks):
    (added,), (removed,) = clicks
    moves = queue_moves(added)
    assert 0 < len(moves) < 8
    assert {new for _, new in moves.values()} == {"nodeD"}
    assert list(moves) == texts(added, "nodeD", "leads the queues")
    assert f"{len(moves)} of 16 queues" in notes([added])
    assert list(queue_moves(removed)) == texts(added, "nodeB", "leads the queues") != []


@checks("ring", 2)
def virtual_nodes_even_out_the_shares(clicks):
    def spread(frame):
        counts = Counter(item["replicas"][0] for item in frame.figure["partitions"]).values()
        return max(counts) - min(counts)

    (one,), (many,) = clicks
    assert spread(one) > 2 * spread(many)


@checks("queue", 1)
def new_leader_has_the_acknowledged_message(clicks):
    assert "'m1': ok" in notes(clicks[1])
    (leader,) = nodes_in(clicks[-1][-1], "leader")
    assert leader != "nodeA"
    assert texts(clicks[-1][-1], leader, "messages") == ["m1"]


@checks("cache", 1)
def write_invalidates_the_sharer_and_ends_in_m(clicks):
    assert states([frame for frames in clicks for frame in frames], "nodeA") == list("IESM")
    assert states(clicks[-1], "nodeB") == ["S", "I"]
    assert first_index(clicks[-1], "nodeB", "I") < first_index(clicks[-1], "nodeA", "M")


@checks("cache", 2)
def write_waits_for_the_lease_and_its_grant_has_expired(clicks):
    (response,) = (frame for frame in clicks[-1] if '"done"' in notes([frame]))
    assert "lease expired" in texts(response, "nodeB", "line x")
    assert states(clicks[-1], "nodeA") == ["S", "I"]
    assert "expired" in notes([response])


@checks("secure", 1)
def primary_stops_serving_before_the_takeover(clicks):
    assert "'x = 1': ok" in notes(clicks[1])
    timeout, end = clicks[-2][-1], clicks[-1][-1]
    assert (state(timeout, "A"), state(timeout, "B")) == ("primary, not serving", "replica")
    assert nodes_in(end, "primary") == ["B"]


@pytest.mark.parametrize(("name", "number"), CHECKS)
def test_task_shows_what_it_claims(name, number):
    task = load_protocol(name).tasks[number - 1]
    # A later task follows another one, so it must not depend on the state that it finds.
    assert number == 1 or list_clicks(task)[0] == "Start over"
    CHECKS[name, number](follow(name, task))


def test_every_task_is_checked():
    assert set(CHECKS) == {
        (name, number)
        for name in PLAYGROUNDS
        for number, _ in enumerate(load_protocol(name).tasks, 1)
    }
