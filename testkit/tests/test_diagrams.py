"""The sequence diagrams of the design pages show what the protocol code does."""

from pathlib import Path

import pytest

from testkit import diagrams, story


@pytest.mark.parametrize("page", diagrams.PAGES, ids=lambda page: page.parent.name)
def test_diagrams_are_current(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert diagrams.redraw(text) == text, "run `python -m testkit.diagrams`, and check the prose"
    assert text.count("sequenceDiagram") == len(diagrams.DIAGRAM.findall(text)) >= 2


def test_outdated_diagram_is_replaced() -> None:
    current = diagrams.redraw("Before\n\n<!-- story: election 3 -->\n\nAfter\n")
    outdated = current.replace("node1->>node2", "node2->>node3")
    assert outdated != current
    assert diagrams.redraw(outdated) == current


@pytest.mark.parametrize("reference", ["story-99 1", "election 99"])
def test_unknown_story_or_part_is_rejected(reference: str) -> None:
    with pytest.raises(ValueError, match="99"):
        diagrams.redraw(f"<!-- story: {reference} -->\n")


def test_failed_story_is_not_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    stories = story.load_stories()
    _, scenario = stories["witness"]
    scenario["steps"] = [["say", "No client has written."], ["expect", {"writes": {"A": ["x"]}}]]
    monkeypatch.setattr(diagrams, "load_stories", lambda: stories)
    with pytest.raises(ValueError, match="FAILED at step 2"):
        diagrams.redraw("<!-- story: witness 1 -->\n")
