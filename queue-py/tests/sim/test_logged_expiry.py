"""Simulations of the log lines about expired leases."""

import logging
from pathlib import Path

import pytest

from message_queue.node.partition import partition_leader
from message_queue.vendor.nodekit.observability import logs
from queue_support.sim.scripted import ScriptedCluster, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.fixture(autouse=True)
def fresh_log(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """Allow one burst of lines, and stop the clock so that the limit never refills."""
    monkeypatch.setattr(logs, "monotonic", lambda: 1000.0)
    monkeypatch.setattr(partition_leader, "_activity_log", logs.PacedLog(partition_leader.log))
    caplog.set_level(logging.INFO)


def expiries(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "lease expired for" in message]


@pytest.mark.parametrize(("count", "others"), [(1, ""), (50, " and 49 more")])
def test_only_the_delivery_without_an_ack_is_logged_as_expired(
    count: int, others: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        ids = await cluster.produce("jobs", *range(count))
        await cluster.consume("jobs", visibility_ms=1000)
        await cluster.sleep(2)
        for message in await cluster.consume("jobs", visibility_ms=30_000):
            await cluster.ack(message["id"])
        await cluster.sleep(31)
        assert expiries(caplog) == [f"queue jobs: lease expired for {ids[0]}{others}, attempt 1"]

    run_script(tmp_path, script, nodes=1)


def test_burst_of_expiries_is_limited(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    count = logs.BURST_LINES - 20

    async def script(cluster: ScriptedCluster) -> None:
        await cluster.produce("jobs", *range(count))
        for _ in range(count):
            await cluster.consume("jobs", limit=1, visibility_ms=5000)
        await cluster.sleep(10)

    run_script(tmp_path, script, nodes=1)
    assert 0 < len(expiries(caplog)) < 20  # The other requests have used up the rest of the burst.
    assert "too many requests to log each one" in caplog.messages
