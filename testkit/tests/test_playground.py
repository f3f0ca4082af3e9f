"""Tests for the playground's sessions, its server and its saved stories."""

from __future__ import annotations

import argparse
import json
import os
import random
import socket
import subprocess
import sys
import urllib.request
from dataclasses import replace

import aiohttp
import pytest

from testkit import story
from testkit.playground import __main__ as command
from testkit.playground import session as session_module
from testkit.playground.server import MAX_BODY_BYTES, serve
from testkit.playground.session import MAX_STEPS, Session, SessionCache, StepError, new_story
from testkit.sim.loading import ROOT, SERVICES
from testkit.visualize import scenarios

FIRST_SEED = int(os.environ.get("SIM_SEED_FROM", "1"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("SIM_SEEDS", "2")))


def click(session, label, *nodes):
    """Click the first control with this label, and return whether there is one."""
    for control in session.controls():
        if control.label == label and nodes in ((), control.nodes):
            session.append(control.step)
            assert session.recording.failure == ""
            return True
    return False


def walk(service, seed, clicks):
    """Click at random. Each seed prefers other kinds of steps."""
    session, rng = Session(service), random.Random(seed)
    weights: dict[str, int] = {}
    for _ in range(clicks):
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
        assert click(session, control.label, *control.nodes)
        if control.group == "message":  # The button acts on the message beside which it is shown.
            assert on_link[0].ended is not None
            assert on_link[0].lost == (control.label == "Drop")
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


@pytest.mark.parametrize("service", SERVICES)
@pytest.mark.parametrize(
    ("seed", "clicks"),
    [(0, 30), *(pytest.param(seed, 300, marks=pytest.mark.full) for seed in SEEDS)],
)
def test_random_clicks_never_fail_and_replay_as_a_story(service, seed, clicks, tmp_path):
    session = walk(service, seed, clicks)
    saved, file = new_story(service), tmp_path / "saved.json"
    saved["steps"] += session.steps
    file.write_text(json.dumps(saved))
    options = argparse.Namespace(heartbeats=False, frames=scenarios.MAX_STORY_FRAMES)
    replayed = scenarios.record(*story.read_saved_stories(file)[0], options)
    assert replayed.failure == ""
    assert replayed.frames == session.recording.frames
    assert_recovers(session)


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
