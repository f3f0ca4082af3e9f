"""Tests for algorithm explanations and the classroom message delay."""

from __future__ import annotations

import asyncio
import logging

import pytest

from nodekit.observability.explain import Explainer, SlowMotion
from nodekit.observability.logs import LECTURE

log = logging.getLogger("lecture")


def test_a_busy_node_tells_what_is_rare_and_that_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    lecture = Explainer(log, lambda *_, **__: None)
    for _ in range(3):
        lecture.event("refused node2: already voted for node3")
        lecture.step("commit 21: on node1 and node3")
    assert caplog.messages == ["refused node2: already voted for node3"]


def test_in_a_lecture_everything_is_told(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(LECTURE)
    told = list[str]()
    lecture = Explainer(log, lambda _, text: told.append(text))
    for _ in range(2):
        lecture.event("refused node2")
        lecture.step("commit 21")
    assert caplog.messages == told == ["refused node2", "commit 21"] * 2


async def test_slow_messages_keep_their_order_until_the_node_stops() -> None:
    taken = list[int]()
    slowly = SlowMotion(0.01)
    for number in range(50):
        slowly.delay(lambda number=number: taken.append(number))  # type: ignore[misc]
    assert not taken
    await asyncio.sleep(0.05)
    assert taken == list(range(50))
    slowly.delay(lambda: taken.clear())
    slowly.stop()
    await asyncio.sleep(0.02)
    assert taken
