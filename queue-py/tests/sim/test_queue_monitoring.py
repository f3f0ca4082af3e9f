"""Tests for monitoring: per-queue metrics, queue listings, trace contexts and error details."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from message_queue.node.partition_leader import PartitionLeader
from queue_support.sim.client_world import World, play

pytestmark = pytest.mark.sim
PARENT = "00-" + "a1" * 16 + "-" + "b2" * 8 + "-01"
ODD = 'a "b"\n\\é'


def test_the_deepest_queues_have_depth_and_age_among_the_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.node.service.MAX_QUEUES_IN_METRICS", 2)

    async def what(world: World) -> str:
        for queue, count in (("small", 1), ("jobs", 5), (ODD, 3)):
            await world.produce(queue, count)
        await world.ask("POST", "/produce", {"queue": "jobs", "body": 1, "delay_ms": 60_000})
        await world.ask("GET", "/consume?queue=jobs&max=2")
        await world.sleep(3)
        url = f"http://{world.machines[0].addr}/metrics?format=prometheus"
        async with aiohttp.request("GET", url) as answer:
            return await answer.text()

    families = text_string_to_metric_families(play(1, tmp_path, what))
    found = {f.name: {tuple(s.labels.values()): s.value for s in f.samples} for f in families}
    assert found["queue_depth"] == {
        ("jobs", "ready"): 3,
        ("jobs", "in_flight"): 2,
        ("jobs", "delayed"): 1,
        (ODD, "ready"): 3,
        (ODD, "in_flight"): 0,
        (ODD, "delayed"): 0,
    }
    assert found["queue_oldest_age_seconds"] == pytest.approx({("jobs",): 3, (ODD,): 3}, abs=0.9)
    assert found["queue_queues_led"] == {(): 3}


def test_queues_are_listed_in_pages_and_a_few_in_each_turn_of_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.node.step_scheduler.CHUNK_SIZE", 2)
    names = [ODD, *"bcdefghijk", "k.dead"]
    looked_at: Counter[object] = Counter()
    figures = PartitionLeader.queue_stats

    async def what(world: World) -> None:
        def counted(leader: PartitionLeader, queue: str) -> dict[str, object]:
            looked_at[leader.node, world.loop.iterations] += 1
            return figures(leader, queue)

        for name in names:
            await world.produce(name, 1)
        await world.sleep(4)  # Wait for leadership to settle.
        monkeypatch.setattr(PartitionLeader, "queue_stats", counted)
        whole = await world.ask("GET", "/queues")
        assert [q["queue"] for q in whole.pop("queues")] == names
        assert whole == {"complete": True}
        pages = [await world.ask("GET", "/queues?most=1")]
        while "next" in pages[-1]:
            pages.append(await world.ask("GET", f"/queues?most=5&after={quote(pages[-1]['next'])}"))
        listed = [[q["queue"] for q in page["queues"]] for page in pages]
        assert listed == [names[:1], names[1:6], names[6:11], names[11:]]
        assert pages[2]["queues"][-1]["dead"] == 1, "its dead letters are on the next page"

    play(1, tmp_path, what, founders=3)
    assert max(looked_at.values()) == 2


def test_the_trace_context_of_a_produce_reaches_the_consumer(tmp_path: Path) -> None:
    parent, both = {"traceparent": PARENT}, {"traceparent": PARENT, "tracestate": "a=1,b=2"}
    cases: list[tuple[dict[str, str], dict[str, str]]] = [
        (both, both),
        ({"Traceparent": PARENT, "X-Unusual": "so that aiohttp reads it"}, parent),
        (parent | {"tracestate": "a=" + "1" * 600}, parent),
        ({"traceparent": PARENT.replace("a1", "00")}, {}),
        ({"traceparent": '"}', "tracestate": "a=1"}, {}),
    ]
    own = [{}, {"kind": 1}, {"traceparent": "its own"}]

    async def what(world: World) -> None:
        await world.ask("PUT", "/queues/q", {})
        url = f"http://{world.machines[0].addr}/produce"
        body = {"queue": "q", "messages": [{"body": 1, "headers": its} for its in own]}
        for sent, passed in cases:
            async with aiohttp.request("POST", url, json=body, headers=sent) as answer:
                assert answer.status == 201
            seen = [message["headers"] for message in await world.all_ready("q")]
            assert seen == [passed, passed | {"kind": 1}, own[2]]

    play(1, tmp_path, what)


def test_a_node_without_a_quorum_names_those_that_are_missing(tmp_path: Path) -> None:
    async def what(world: World) -> None:
        await world.produce("jobs", 1)
        left, *gone = world.machines
        for machine in gone:
            await world.stop(machine)
        await world.sleep(4)
        for path, field in (("/consume?queue=jobs", "detail"), ("/readyz", "reason")):
            async with aiohttp.request("GET", f"http://{left.addr}{path}") as answer:
                assert answer.status == 503
                told = (await answer.json())[field]
            assert told.endswith(f"link to {gone[0].addr}, {gone[1].addr}")

    play(1, tmp_path, what, founders=3)
