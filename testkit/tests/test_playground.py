"""Tests for the playground's sessions, its server and its saved stories."""

import argparse
import json
import os
import random
import re
import socket
import subprocess
import sys
import urllib.request
from dataclasses import make_dataclass, replace
from graphlib import TopologicalSorter
from http import HTTPStatus
from typing import Any

import aiohttp
import pytest

from testkit import story
from testkit.playground import __main__ as command
from testkit.playground import session as session_module
from testkit.playground.protocol import PLAYGROUNDS, load_protocol
from testkit.playground.server import MAX_BODY_BYTES, serve
from testkit.playground.session import (
    MAX_PLAY_MS,
    MAX_STEPS,
    Session,
    SessionCache,
    StepError,
    new_story,
)
from testkit.sim.loading import ROOT, load
from testkit.visualize import format_fields, scenarios

FIRST_SEED = int(os.environ.get("SIM_SEED_FROM", "1"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("SIM_SEEDS", "2")))

# The marks of a `repr()`: a keyword argument, a call, an enum member, bytes, or a constant.
PYTHON_SYNTAX = re.compile(r"\w=|\w\(|[A-Z]\w+\.[A-Z]|\bb['\"]|,\)|\b(True|False|None)\b")


def click(session, label, *nodes):
    """Click the first control with this label, and return whether there is one."""
    for control in session.controls():
        if control.label == label and nodes in ((), control.nodes):
            session.append(control.step)
            assert session.recording.failure == ""
            return True
    return False


def walk(name, seed, clicks):
    """Click and play at random. Each seed prefers other kinds of steps."""
    session, rng = Session(name), random.Random(seed)
    weights: dict[str, int] = {}
    for _ in range(clicks):
        while session.play_left_ms and rng.random() < 0.2:
            session.append(["run", rng.randint(1, 100)])
        controls = list(session.controls())
        verbs = sorted({control.step[0] for control in controls})
        for verb in verbs:
            weights.setdefault(verb, rng.choice((1, 4, 4, 12)))
        (verb,) = rng.choices(verbs, [weights[verb] for verb in verbs])
        control = rng.choice([control for control in controls if control.step[0] == verb])
        on_link = [
            arrow
            for arrow in session.recording.arrows_in_flight
            if (arrow.message.source, arrow.message.target) == control.nodes
        ]
        assert len({control.name for control in controls}) == len(controls)
        session.append(control.step)
        assert session.recording.failure == ""
        if control.group == "message":  # The button acts on the message beside which it is shown.
            assert on_link[0].ended is not None
            assert on_link[0].lost == (control.label == "Drop")
        if control.label == "Deliver all":
            assert session.recording.arrows_in_flight == []
    return session


def assert_recovers(session):
    """Repair all faults, and require that a request succeeds."""
    while click(session, "Restart") or click(session, "Heal"):
        pass
    names = list(session.recording.frames[-1].rows)
    for name in names * 2:
        click(session, "Timeout", name)
        click(session, "Run for 1 s")
        click(session, "Deliver all")
    session.recording.client_messages.clear()
    for name in names:
        for label in ("Request", "Produce", "Write"):
            click(session, label, name)
    click(session, "Deliver all")
    labels = {message.label for _, message in session.recording.client_messages}
    assert labels & {"committed", "ok", "done"}


def replay(saved, tmp_path):
    file = tmp_path / "saved.json"
    file.write_text(json.dumps(saved))
    options = argparse.Namespace(heartbeats=False, frames=scenarios.MAX_STORY_FRAMES)
    return scenarios.record(*story.read_saved_stories(file)[0], options)


def assert_captions_change_nothing(session, tmp_path):
    """Replay a session with a caption before and after each step, including those of the setup."""

    def list_events(recording):
        return [replace(frame, caption="") for frame in recording.frames if frame.event]

    saved, caption = new_story(session.name), ["say", "A caption."]
    steps = saved["steps"] + session.steps
    saved["steps"] = [caption, *(item for step in steps for item in (step, caption))]
    replayed, expected = replay(saved, tmp_path), list_events(session.recording)
    assert replayed.failure == ""
    assert list_events(replayed)[-len(expected) :] == expected
    assert replayed.frames[-1].rows == session.recording.frames[-1].rows


@pytest.mark.parametrize("name", PLAYGROUNDS)
@pytest.mark.parametrize(
    ("seed", "clicks"),
    [(0, 30), *(pytest.param(seed, 300, marks=pytest.mark.full) for seed in SEEDS)],
)
def test_random_clicks_never_fail_and_replay_as_a_story(name, seed, clicks, tmp_path):
    session, saved = walk(name, seed, clicks), new_story(name)
    saved["steps"] += session.steps
    replayed = replay(saved, tmp_path)
    assert replayed.failure == ""
    assert replayed.frames == session.recording.frames
    assert_captions_change_nothing(session, tmp_path)
    texts = [str(arrow.message) for arrow in session.recording.arrows]
    texts += [text for frame in session.recording.frames for text in (frame.event, *frame.notes)]
    assert list(filter(PYTHON_SYNTAX.search, texts)) == []
    if load_protocol(name).network:
        assert_recovers(session)


def test_deliver_all_includes_the_handshake_of_a_new_connection(tmp_path):
    session = Session("secure")
    for label in ("Write", "Fire a timeout", "Deliver all"):
        assert click(session, label)
    assert "Hello" in {arrow.message.kind for arrow in session.recording.arrows}
    assert session.recording.arrows_in_flight == []
    assert_captions_change_nothing(session, tmp_path)


def test_fields_of_any_message_are_described_in_words():
    last = make_dataclass("Position", ["epoch", "seq", "hash"])(1, 3, b"\xc8\x19")
    greeting = make_dataclass("Greeting", ["status", "last", "peers", "in_step", "is_new"])
    message = greeting(HTTPStatus.NOT_FOUND, last, {"a": (1, 2)}, True, False)
    assert format_fields(message, "epoch") == (
        "status not found, last (seq 3, hash (2 bytes)), peers ((a, (1, 2))), in step"
    )


def test_story_of_an_earlier_release_replays(tmp_path):
    saved = {
        "id": "lock-playground",
        "service": "lock",
        "config": {"nodes": [1, 2, 3, 4, 5], "pre_vote": False, "check_quorum": False},
        "steps": [["say", "Saved."], ["campaign", 1], ["stabilize"], ["tick", 1, 1]],
    }
    replayed = replay(saved, tmp_path)
    assert replayed.failure == ""
    assert [arrow.message.kind for arrow in replayed.arrows_in_flight] == ["AppendEntries"] * 4


@pytest.mark.parametrize(
    ("name", "changes", "reason"),
    [
        ("lock", {"subject": "../run"}, "unknown subject '../run'; available: deadlock"),
        ("lock", {"subject": []}, "unknown subject"),
        ("lock", {"steps": [["run", -1]]}, "cannot run for -1"),
        ("lock", {"steps": [["timeouts", "short"]]}, '"random" or "equal"'),
        ("deadlock", {"steps": [["release", "zoe", "disk"]]}, "the clients are"),
        ("deadlock", {"steps": [["cancel", "ann"]]}, "no waiting request"),
        ("deadlock", {"steps": [["acquire", "ann", "disk", "both"]]}, "expected acquire"),
        ("ring", {"steps": [["remove", "nodeZ"]]}, "unknown node"),
        ("ring", {"steps": [["remove", "nodeA"], ["remove", "nodeB"]]}, "too few left"),
        ("ring", {"steps": [["virtual_nodes", 0]]}, "from 1 to 4096"),
    ],
)
def test_invalid_step_of_a_story_is_explained(name, changes, reason, tmp_path):
    assert reason in replay(new_story(name) | changes, tmp_path).failure


@pytest.mark.parametrize("name", ["deadlock", "ring"])
def test_cluster_runner_names_the_command_for_another_subject(name, tmp_path, capsys):
    saved, file = new_story(name), tmp_path / "saved.json"
    file.write_text(json.dumps(saved))
    runner = load(str(scenarios.runner_directory(saved["service"]) / "run.py"))
    assert runner.main([str(file)]) == 1
    assert "--step" in capsys.readouterr().out


def test_drawn_graph_contains_each_rejected_cycle_and_no_other():
    cycles = []
    for frame in walk("deadlock", 1, 100).recording.frames:
        assert frame.figure
        edges: Any = frame.figure["edges"]
        cycle: Any = frame.figure["cycle"]
        pairs = {(edge["waiter"], edge["blocker"]) for edge in edges}
        assert set(zip(cycle, cycle[1:] + cycle[:1], strict=True)) <= pairs
        accepted = TopologicalSorter[str]()
        for waiter, blocker in pairs:
            if waiter not in cycle[:1]:
                accepted.add(waiter, blocker)
        accepted.prepare()  # This raises an exception if there is a cycle.
        cycles += cycle[:1]
    assert cycles


def test_equal_timeouts_also_apply_to_a_restarted_node():
    session = Session("lock")
    for step in (["crash", 1], ["timeouts", "equal"], ["restart", 1], ["run", 25]):
        session.append(step)
    figure: Any = session.update().figure
    assert list(figure["left_ms"].values()) == [200] * 5


def test_heartbeat_button_works_at_any_time_of_a_play():
    session = Session("lock")
    session.append(["run", 280])
    session.append(["stabilize"])
    for count in (4, 8):
        assert click(session, "Heartbeat")
        assert len(session.recording.arrows_in_flight) == count


def test_play_is_one_step_and_ends_at_its_limit(monkeypatch):
    monkeypatch.setattr(session_module, "MAX_PLAY_MS", 200)
    sessions = SessionCache()
    session = sessions.prepare("lock", [])
    for played_ms in range(0, 200, 50):
        update = sessions.play("lock", [*session.steps, ["run", 50]])
        assert session.steps == [["run", played_ms + 50]]
    assert update.play_left_ms == 0
    with pytest.raises(StepError):
        session.append(["run", 1])
    assert click(session, "Crash")


def test_play_reports_a_timer_that_a_core_does_not_restart(monkeypatch):
    session = Session("lock")
    monkeypatch.setattr("lock_manager.core.raft.election.campaign", lambda state: None)
    session.append(["run", 300])
    assert "did not restart the timer" in session.recording.failure


def test_click_plays_one_step_and_going_back_replays(monkeypatch):
    steps, sessions = walk("lock", 0, 20).steps, SessionCache()
    expected = sessions.play("lock", steps[:-1])
    played, append = [], Session.append

    def counting_append(self, step, **options):
        played.append(step)
        append(self, step, **options)

    monkeypatch.setattr(Session, "append", counting_append)
    sessions.play("lock", steps)
    assert played == steps[-1:]
    actual = sessions.play("lock", steps[:-1])
    # The last step has since ended some of the arrows that `expected` refers to.
    assert replace(actual, in_flight=[]) == replace(expected, in_flight=[])


def test_run_ends_at_the_limit(monkeypatch):
    monkeypatch.setattr(session_module, "MAX_STEPS", 1)
    session = Session("lock")
    session.append(["crash", 1])
    with pytest.raises(StepError):
        session.append(["restart", 1])


def test_bug_in_a_core_is_shown_as_a_failure(monkeypatch):
    session = Session("lock")
    monkeypatch.setattr("lock_manager.core.raft.quorum.has_majority", lambda *_: True)
    session.append(["campaign", 1])
    session.append(["campaign", 2], traced=True)
    update = session.update()
    assert "InvariantError" in update.failure
    assert update.frames[-1].code
    assert update.controls == []


@pytest.mark.asyncio
async def test_server_accepts_only_offered_steps_from_its_own_page():
    async with serve(0) as url, aiohttp.ClientSession() as client:

        async def post(body, service="lock", **headers):
            async with client.post(f"{url}play/{service}", data=body, headers=headers) as response:
                return response.status

        assert await post('[["crash", 1]]', Origin=url.rstrip("/")) == 200
        assert await post("[]", Host="other.invalid") == 403
        for origin in ("http://other.invalid", "http://127.0.0.1:1", "null"):
            assert await post("[]", Origin=origin) == 403
        assert await post("[]", "other") == 404
        assert await post('[["run", 1]]', "ring") == 400
        assert await post(" " * (MAX_BODY_BYTES + 1)) == 413
        for body in (
            "",
            "{}",
            "[[]]",
            "[" * 5_000,
            b'[["\xff"]]',
            '[["crash", 9]]',
            '[["crash", true]]',
            '[["restart", 1]]',
            '[["tick", 1, 1000000000]]',
            '[["run", 0]]',
            '[["run", "1"]]',
            '[["run", 5], ["run", -4], ["run", 1]]',
            json.dumps([["run", MAX_PLAY_MS + 1]]),
            json.dumps([["campaign", 1]] * (MAX_STEPS + 1)),
        ):
            assert await post(body) == 400, body


def test_busy_port_is_reported_in_one_line(capsys):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert command.main(["--port", str(listener.getsockname()[1])]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "in use" in line
    assert "--port 0" in line


@pytest.mark.full
@pytest.mark.cluster
def test_command_serves_the_page_at_the_printed_address():
    arguments = [sys.executable, "-m", "testkit.playground", "--port", "0"]
    with subprocess.Popen(arguments, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(process.stdout.readline().split()[1]) as response:
                assert b"Save as a story" in response.read()
        finally:
            process.terminate()


@pytest.mark.parametrize("text", ["{", "[]", '{"id": "x", "steps": [], "service": []}'])
def test_invalid_story_file_is_rejected(text, tmp_path, capsys):
    (tmp_path / "story.json").write_text(text)
    with pytest.raises(SystemExit):
        story.main([str(tmp_path / "story.json")])
    assert "story.json: " in capsys.readouterr().err
