"""A test that the expiry sweeper keeps running after a failed write."""

import asyncio
from typing import Any, cast

import pytest

from secure_store.core.keyspace import kv
from secure_store.core.keyspace.plan import OperationFailedError, Write
from secure_store.metrics import Metrics
from secure_store.node import expiry
from secure_store.node.expiry import ExpirySweeper
from secure_store.vendor.nodekit.system import tasks


class StubView:
    """A view with one expired value."""

    def __init__(self) -> None:
        self.remaining = [("k", 1)]
        self.head_tokens = self

    def due(self, now_ms: int, limit: int) -> list[tuple[str, int]]:
        return self.remaining[:limit]

    def removable(self, now_ms: int, limit: int) -> list[str]:
        return []


class FlakyEngine:
    """An engine whose first write fails."""

    def __init__(self, view: StubView, error: Exception) -> None:
        self.error = error
        self.state = None
        self.view = view
        self.writes = 0
        self.done = asyncio.Event()

    async def write(self, write: Write) -> None:
        self.writes += 1
        if self.writes == 1:
            raise self.error
        self.view.remaining.clear()
        self.done.set()


@pytest.mark.parametrize("error", [OperationFailedError(0, kv.MissingError()), RuntimeError()])
async def test_sweeper_retries_after_failed_write(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr(tasks, "MIN_RESTART_DELAY_S", 0.001)
    monkeypatch.setattr(expiry, "SWEEP_INTERVAL_S", 0.001)
    monkeypatch.setattr(expiry, "can_admit", lambda state, now_ms: True)
    view, metrics = StubView(), Metrics()
    engine = FlakyEngine(view, error)
    sweeper = ExpirySweeper(
        "n",
        cast(Any, view),
        cast(Any, engine),
        metrics,
        report_event=lambda action, detail: None,
        report_error=lambda _: False,
        audit_key=str,
    )
    async with asyncio.timeout(5):
        await engine.done.wait()
    await sweeper.stop()
    assert engine.writes == 2
    assert metrics.values_expired == 1
