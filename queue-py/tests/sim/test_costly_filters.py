"""Simulations of publishes whose filters take many slices to match."""

import asyncio
import json
from itertools import count
from pathlib import Path

import pytest

from message_queue.core.operations import (
    DeleteTopic,
    NewMessage,
    Publication,
    Publish,
    Response,
    Subscribe,
    Subscription,
    Unsubscribe,
)
from message_queue.core.placement.ring import partition_of
from message_queue.core.topic_filter import body_filter
from message_queue.node import node
from message_queue.node.topics import publishing
from queue_support.sim.client_world import World, simulate
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]
COSTLY = Subscription(body_filter({"tags": [{"prefix": "x"}] * 150}))
NEIGHBOR = next(name for name in map(str, count()) if partition_of(name) == partition_of("t"))


@pytest.fixture
def slow_matching(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a message with 10,000 tags take five seconds of virtual time."""
    monkeypatch.setattr(publishing, "PAUSE_S", 0.1)


def publish(number: int, tags: int = 0, topic: str = "t") -> Publish:
    body = json.dumps({"n": number, "tags": [0] * tags + ["x"]}).encode()
    return Publish(topic, (Publication(NewMessage(body, dedupe_id=str(number))),))


async def numbers(cluster: ScriptedCluster, queue: str) -> list[int]:
    return [body["n"] for body in bodies(await cluster.consume(queue))]


def test_later_change_of_a_filter_does_not_affect_confirmed_publishes(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def run() -> None:
            async with world.client() as client:
                await world.request("PUT", "/queues/q0", {"max_length": 1})
                for n in reversed(range(31)):
                    await client.subscribe("t", f"q{n}", filter=body_filter({"tenant": [n]}))
                calls = [client.publish("t", {"tenant": n % 2 * 99, "n": n}) for n in range(1000)]
                assert [result.copies for result in await asyncio.gather(*calls)] == [1, 0] * 500
                await client.subscribe("t", "q0", filter=body_filter({"tenant": [99]}))

        await world.program().run(run())
        await world.request("PUT", "/queues/q0", {"max_length": None})
        await world.sleep(2)
        received = [message["body"]["n"] for message in await world.consume_all("q0")]
        assert received == list(range(0, 1000, 2))

    simulate(1, tmp_path, scenario)


@pytest.mark.usefixtures("slow_matching")
@pytest.mark.parametrize("role", [0, 1], ids=["at_owner", "forwarded"])
def test_costly_filter_delays_only_its_topic_and_keeps_the_order(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, role: int
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.call(Subscribe("t", "cheap", Subscription(body_filter({"n": [2]}))))
        await cluster.call(Subscribe("t", "costly", COSTLY))
        await cluster.call(Subscribe(NEIGHBOR, "other", COSTLY))
        via, responses = cluster.roles("t")[role], list[Response]()

        async def pipeline(entry_node: node.QueueNode) -> None:
            for op in (publish(1, 10_000), publish(2), publish(1), publish(3)):
                entry_node.router.begin(op, responses.append)

        await cluster.spawn(pipeline, via)
        await cluster.sleep(2)
        await cluster.produce(NEIGHBOR, "produced", via=via)
        await cluster.call(publish(4, topic=NEIGHBOR), via)
        assert await numbers(cluster, "other") == [4]
        assert not responses
        await cluster.until(lambda: len(responses) == 4)
        assert sorted(json.loads(each.body)["copies"] for each in responses) == [0, 1, 1, 2]
        assert await numbers(cluster, "costly") == [1, 2, 3]
        assert "starting with that of costly" in caplog.text

    run_script(tmp_path, script)


@pytest.mark.usefixtures("slow_matching")
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (Unsubscribe("t", "costly"), []),
        (Subscribe("t", "costly", Subscription(body_filter({"n": [2]}))), []),
        (Subscribe("t", "costly", Subscription(body_filter({"n": [1]}))), [1]),
        (Subscribe("t", "costly"), [1]),
        (DeleteTopic("t"), None),
    ],
)
def test_publish_uses_the_subscriptions_at_the_end_of_its_match(
    tmp_path: Path, change: Subscribe | Unsubscribe | DeleteTopic, expected: list[int] | None
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.call(Subscribe("t", "costly", COSTLY))
        request = cluster.request(publish(1, 10_000))
        await cluster.sleep(0.5)
        await cluster.call(Subscribe("t", "new", Subscription(body_filter({"n": [1]}))))
        await cluster.call(change)
        await cluster.sleep(0.5)
        if expected is None:
            assert request.result().status == 404
            return
        assert json.loads(request.result().body)["copies"] == 1 + len(expected)
        assert (await numbers(cluster, "costly"), await numbers(cluster, "new")) == (expected, [1])

    run_script(tmp_path, script, nodes=1)


@pytest.mark.usefixtures("slow_matching")
@pytest.mark.parametrize("fault", ["owner_stops", "owner_dies", "owner_freezes", "no_quorum"])
def test_match_ends_with_the_ownership(tmp_path: Path, fault: str) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.call(Subscribe("t", "costly", COSTLY))
        owner, second, third = cluster.roles("t")
        request = cluster.request(publish(1, 10_000), owner if fault == "no_quorum" else second)
        await cluster.sleep(2)
        if fault == "owner_stops":
            await owner.stop()
        elif fault == "owner_freezes":
            owner.process.pause()
        else:
            for machine in [owner] if fault == "owner_dies" else [second, third]:
                machine.kill()
        await cluster.sleep(2)
        assert request.result().status == 503
        if fault == "owner_freezes":
            owner.process.resume()
        await cluster.start_all()
        assert (await cluster.call(publish(1, 10_000), second))["copies"] == 1
        assert await numbers(cluster, "costly") == [1]

    run_script(tmp_path, script)


@pytest.mark.usefixtures("slow_matching")
def test_relayed_publish_waits_for_its_match(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.call(Subscribe("t", "costly", COSTLY))
        owner, second, _ = cluster.roles("t")
        cluster.stall(owner, second)
        await cluster.sleep(3)
        assert cluster.roles("t")[0] is owner
        assert (await cluster.request(publish(1, 10_000), second)).status == 201

    run_script(tmp_path, script)


@pytest.mark.usefixtures("slow_matching")
def test_line_is_limited_in_time_and_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publishing, "MAX_MATCH_WAIT_S", 2)
    monkeypatch.setattr(node, "MAX_QUEUED_BYTES", 20_000)

    async def script(cluster: ScriptedCluster) -> None:
        await cluster.call(Subscribe("t", "costly", COSTLY))
        first = cluster.request(publish(1, 10_000))
        assert (await cluster.request(publish(2))).status == 429
        await cluster.produce(NEIGHBOR, "produced")
        assert json.loads((await first).body)["error"] == "Filters are too costly"
        await cluster.call(publish(3))
        assert await numbers(cluster, "costly") == [3]

    run_script(tmp_path, script, nodes=1)


@pytest.mark.usefixtures("slow_matching")
def test_warning_reports_the_number_of_subscriptions(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for queue in "abc":
            await cluster.call(Subscribe("t", queue, COSTLY))
        await cluster.call(publish(1, 1_500))
        assert "its 3 subscriptions" in caplog.text
        assert "the filter of" not in caplog.text

    run_script(tmp_path, script, nodes=1)
