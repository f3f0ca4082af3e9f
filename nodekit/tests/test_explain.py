"""Tests for algorithm explanations and the classroom message delay."""

import asyncio
import logging

import pytest

from nodekit.observability.explain import Explainer, SlowMotion
from nodekit.observability.logs import LECTURE

log = logging.getLogger("lecture")


def test_info_level_logs_only_events_and_suppresses_repeats(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    explainer = Explainer(log, lambda *_, **__: None)
    for _ in range(3):
        explainer.event("refused node2: already voted for node3")
        explainer.step("commit 21: on node1 and node3")
    assert caplog.messages == ["refused node2: already voted for node3"]


def test_lecture_level_logs_everything(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(LECTURE)
    published = list[str]()
    explainer = Explainer(log, lambda _, text: published.append(text))
    for _ in range(2):
        explainer.event("refused node2")
        explainer.step("commit 21")
    assert caplog.messages == published == ["refused node2", "commit 21"] * 2


async def test_slow_motion_keeps_order_and_drops_pending_on_stop() -> None:
    delivered = list[int]()
    slow_motion = SlowMotion(0.01)
    for number in range(50):
        slow_motion.delay(lambda number=number: delivered.append(number))  # type: ignore[misc]
    assert not delivered
    await asyncio.sleep(0.05)
    assert delivered == list(range(50))
    slow_motion.delay(lambda: delivered.clear())
    slow_motion.stop()
    await asyncio.sleep(0.02)
    assert delivered
