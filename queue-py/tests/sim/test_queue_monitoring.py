"""Tests for monitoring: per-queue metrics, queue listings, trace contexts and error details."""

from collections import Counter
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from message_queue.node.partition.inspection import Inspector
from message_queue.node.service import NodeService
from queue_support.sim.client_world import World, simulate
from queue_support.sim.scripted import ScriptedCluster, run_script

pytestmark = pytest.mark.sim
TRACEPARENT = "00-" + "a1" * 16 + "-" + "b2" * 8 + "-01"
SPECIAL_NAME = 'a "b"\n\\é'


def test_deepest_queues_have_depth_and_age_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.node.service.MAX_QUEUES_IN_METRICS", 2)

    async def scenario(world: World) -> str:
        await world.request("POST", "/produce", {"queue": "small", "body": 1, "delay_ms": 60_000})
        for queue, count in (("jobs", 5), (SPECIAL_NAME, 3)):
            await world.produce(queue, count)
        await world.request("POST", "/produce", {"queue": "jobs", "body": 1, "delay_ms": 60_000})
        await world.request("GET", "/consume?queue=jobs&max=2")
        await world.sleep(3)
        url = f"http://{world.machines[0].addr}/metrics?format=prometheus"
        async with aiohttp.request("GET", url) as response:
            return await response.text()

    families = text_string_to_metric_families(simulate(1, tmp_path, scenario))
    samples = {
        family.name: {tuple(sample.labels.values()): sample.value for sample in family.samples}
        for family in families
    }
    assert samples["queue_depth"] == {
        ("jobs", "ready"): 3,
        ("jobs", "in_flight"): 2,
        ("jobs", "delayed"): 1,
        (SPECIAL_NAME, "ready"): 3,
        (SPECIAL_NAME, "in_flight"): 0,
        (SPECIAL_NAME, "delayed"): 0,
    }
    assert samples["queue_oldest_age_seconds"] == pytest.approx(
        {("jobs",): 3, (SPECIAL_NAME,): 3}, abs=0.9
    )
    assert samples["queue_queues_led"] == {(): 3}


def test_listing_of_settings_diagnoses_no_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        for name in "abcdef":
            await cluster.produce(name, 1)
        explained = await cluster.spawn(lambda node: NodeService(node).queues())
        monkeypatch.delattr(Inspector, "stats")
        plain = await cluster.spawn(lambda node: NodeService(node).queues(explain=False))
        assert [row["queue"] for row in plain["queues"]] == list("abcdef")
        for row, full_row in zip(plain["queues"], explained["queues"], strict=True):
            assert row["settings"] == full_row["settings"]
            assert full_row.keys() - row.keys() == {
                "consumers",
                "due_age_ms",
                "stalled_ms",
                "cause",
            }

    run_script(tmp_path, script)


def test_queue_listing_is_paged_and_yields_to_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("message_queue.transport.step_scheduler.CHUNK_SIZE", 2)
    names = [SPECIAL_NAME, *"bcdefghijk", "k.dead"]
    calls_per_iteration: Counter[object] = Counter()
    queue_stats = Inspector.stats

    async def scenario(world: World) -> None:
        def counting_queue_stats(inspector: Inspector, queue: str) -> dict[str, object]:
            calls_per_iteration[inspector._clock.__self__, world.loop.iterations] += 1
            return queue_stats(inspector, queue)

        for name in names:
            await world.produce(name, 1)
        await world.sleep(4)  # Wait for leadership to settle.
        monkeypatch.setattr(Inspector, "stats", counting_queue_stats)
        listing = await world.request("GET", "/queues")
        assert [q["queue"] for q in listing.pop("queues")] == names
        assert listing == {"complete": True}
        earlier_calls = calls_per_iteration.total()
        pages = [await world.request("GET", "/queues?most=1")]
        assert calls_per_iteration.total() - earlier_calls <= 2 * 3, "two queues on each node"
        while "next" in pages[-1]:
            pages.append(
                await world.request("GET", f"/queues?most=5&after={quote(pages[-1]['next'])}")
            )
        listed = [[q["queue"] for q in page["queues"]] for page in pages]
        assert listed == [names[:1], names[1:6], names[6:11], names[11:]]
        assert pages[2]["queues"][-1]["dead"] == 1, "its dead letters are on the next page"

    simulate(1, tmp_path, scenario, initial_nodes=3)
    assert max(calls_per_iteration.values()) == 2


def test_trace_context_reaches_the_consumer(tmp_path: Path) -> None:
    parent_only, parent_and_state = (
        {"traceparent": TRACEPARENT},
        {"traceparent": TRACEPARENT, "tracestate": "a=1,b=2"},
    )
    cases: list[tuple[dict[str, str], dict[str, str]]] = [
        (parent_and_state, parent_and_state),
        ({"Traceparent": TRACEPARENT, "X-Unusual": "makes aiohttp parse the request"}, parent_only),
        (parent_only | {"tracestate": "a=" + "1" * 600}, parent_only),
        ({"traceparent": TRACEPARENT.replace("a1", "00")}, {}),
        ({"traceparent": '"}', "tracestate": "a=1"}, {}),
    ]
    message_headers = [{}, {"kind": 1}, {"traceparent": "its own"}]

    async def scenario(world: World) -> None:
        await world.request("PUT", "/queues/q", {})
        url = f"http://{world.machines[0].addr}/produce"
        body = {
            "queue": "q",
            "messages": [{"body": 1, "headers": headers} for headers in message_headers],
        }
        for request_headers, expected in cases:
            async with aiohttp.request("POST", url, json=body, headers=request_headers) as response:
                assert response.status == 201
            delivered_headers = [message["headers"] for message in await world.consume_all("q")]
            assert delivered_headers == [expected, expected | {"kind": 1}, message_headers[2]]

    simulate(1, tmp_path, scenario)


def test_no_quorum_error_names_unreachable_nodes(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.produce("jobs", 1)
        survivor, *stopped = world.machines
        for machine in stopped:
            await world.stop(machine)
        await world.sleep(4)
        for path, field in (("/consume?queue=jobs", "detail"), ("/readyz", "reason")):
            async with aiohttp.request("GET", f"http://{survivor.addr}{path}") as response:
                assert response.status == 503
                text = (await response.json())[field]
            assert text.endswith(f"link to {stopped[0].addr}, {stopped[1].addr}")

    simulate(1, tmp_path, scenario, initial_nodes=3)
