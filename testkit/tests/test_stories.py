"""Tests for recording a run and stepping through it in the terminal, and for the stories.

A story is a scripted scenario with captions, which `python -m testkit.story` plays.
"""

import argparse
import io
import json
import sys
from pathlib import Path

import pytest

from testkit import story
from testkit.sim import __main__ as sim_command
from testkit.sim import loading
from testkit.sim.driver import run
from testkit.visualize import Recording, scenarios, simulation

pytestmark = pytest.mark.full

type Capture = pytest.CaptureFixture[str]
STORIES = story.load_stories()


def record_story(name: str) -> Recording:
    return scenarios.record(*STORIES[name], argparse.Namespace(heartbeats=False, frames=200))


@pytest.mark.parametrize("name", STORIES)
def test_story_passes_and_is_documented(name: str) -> None:
    recording = record_story(name)
    assert recording.verdict == "All invariants and expectations held."
    assert all(frame.caption for frame in recording.frames)
    assert recording.arrows
    for arrow in recording.arrows:
        if arrow.ended is not None and not arrow.lost:
            assert arrow.sent < arrow.ended
            assert recording.frames[arrow.ended].event == str(arrow.message)
    assert f"`{name}`" in (loading.ROOT / "docs/classroom.md").read_text(encoding="utf-8")


def test_terminal_commands_step_forward_and_back(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("\nb\nn\nq\n"))
    assert story.main(["split-vote"]) == 0
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    frame_numbers = [int(line[1]) for line in lines if line.startswith("[")]
    assert frame_numbers == [1, 2, 1, 2, 3, 4]
    assert "state term vote log commit" in lines
    assert "* node1 candidate 1 node1 0" in lines
    assert "sent: node1 -> node2 RequestVote term 1: my log ends at (0, 0)" in lines


@pytest.mark.parametrize("name", ["election", "quorum-write", "mesi"])
def test_runner_shows_a_scenario_up_to_its_failure(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    runner_dir, scenario = STORIES[name]
    file, html = tmp_path / "wrong.json", tmp_path / "wrong.html"
    file.write_text(json.dumps([scenario | {"steps": [*scenario["steps"], ["no_such_step"]]}]))
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    main = loading.load(str(runner_dir / "run.py")).main
    assert main([str(file), "--step", "--html", str(html)]) == 1
    for output in (capsys.readouterr().out, html.read_text(encoding="utf-8")):
        assert scenario["steps"][-1][1][:30] in output
        assert "FAILED" in output
    assert main([str(file), "--html", str(tmp_path)]) == 2
    with pytest.raises(SystemExit):
        main([str(file), "--only", "another"])
    assert f"available: {name}" in capsys.readouterr().err


@pytest.mark.parametrize("service", loading.SERVICES)
def test_recording_does_not_change_a_simulation(service: str) -> None:
    scenario = next(iter(loading.scenarios(service).values()))
    recording = Recording(service, max_frames=150)
    fingerprint = simulation.record(scenario, 1, recording, simulation.load_view(service))
    assert recording.failure == ""
    assert fingerprint == run(scenario, 1, fingerprint=True).fingerprint
    assert len(recording.frames) == 150
    assert "continues beyond" in recording.verdict
    assert len(recording.columns) > 2


def test_from_ms_skips_earlier_events(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setattr(sys, "argv", ["sim", "secure", "--step", "--from_ms=1000", "--frames=2"])
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert sim_command.main() == 0
    assert float(capsys.readouterr().out.partition("[1/2, ")[2].split()[0]) >= 1000
