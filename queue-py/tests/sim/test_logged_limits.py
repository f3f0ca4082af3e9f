"""Simulations of the limits whose refusals do not pass through the shared HTTP server's logging."""

import asyncio
from pathlib import Path

import pytest

from message_queue import QueueError
from message_queue.core.delivery import topics
from message_queue.core.operations import Consume, NewMessage, Publication, Publish, Subscribe
from message_queue.node.partition import partition_leader
from message_queue.node.responses import error_response
from message_queue.node.routing import routing
from message_queue.sqs.errors import to_sqs_error
from message_queue.vendor.nodekit.observability import request_log
from message_queue.vendor.nodekit.observability.logs import RateLimitedLogger
from queue_support.sim.client_world import World, simulate
from queue_support.sim.scripted import ScriptedCluster, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.fixture(autouse=True)
def forget_refusals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_log, "_recent_limits", RateLimitedLogger(3600))


def refusals(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [
        each.message for each in caplog.records if getattr(each, "event", "") == "limit_reached"
    ]


def test_first_refusal_on_a_stream_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(world: World) -> None:
        async def run() -> None:
            async with world.client(timeout=1) as client:
                await client.produce("q", 1)
                with pytest.raises(QueueError):
                    await client.produce("q", 2)

        await world.request("PUT", "/queues/q", {"max_length": 1})
        await world.program().run(run())

    simulate(1, tmp_path, scenario)
    assert refusals(caplog) == ["refused a request with status 429: Queue is full"]


def test_refusal_that_sqs_translates_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    to_sqs_error(error_response(429, "Queue is full"))
    assert len(refusals(caplog)) == 1


def test_limits_without_their_own_status_are_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partition_leader, "MAX_LONG_POLLS", 1)
    monkeypatch.setattr(topics, "MAX_COPIES", 1)

    async def script(cluster: ScriptedCluster) -> None:
        await asyncio.gather(*(cluster.consume("q", wait_ms=100) for _ in range(3)))
        assert len(refusals(caplog)) == 1
        await cluster.call(Subscribe("t", "q"))
        batch = (Publication(NewMessage(b"0")),) * 2
        assert (await cluster.request(Publish("t", batch))).status == 400
        assert len(refusals(caplog)) == 2
        monkeypatch.setattr(routing, "MAX_WAITING", 0)
        cluster.roles("q")[0].kill()
        await cluster.sleep(0.1)
        assert (await cluster.request(Consume("q"))).status == 503
        assert len(refusals(caplog)) == 3

    run_script(tmp_path, script)
