"""End-to-end tests of each HTTP route, against three real nodes.

A key's *home* is the node that stores it, and a *line* is a node's cached copy of a key. A line is
in state M (modified), E (exclusive) or S (shared). The home's directory reports U (no copies), S
(shared copies) or EM (one owner).
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from itertools import chain
from typing import Any

import pytest

from cache_support.processes import LONG_LEASE, argv, until, wait_in_sync
from testkit.cluster import Cluster, HttpClient, Reply

pytestmark = pytest.mark.cluster
# The Accept header that Prometheus sends.
PROMETHEUS_ACCEPT = (
    "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.4,*/*;q=0.1"
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(
        argv("--capacity=2000", LONG_LEASE), 3, root=tmp_path_factory.mktemp("http_api")
    )
    cluster.prepare()
    try:
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
async def nodes(cluster: Cluster) -> AsyncIterator[list[HttpClient]]:
    await cluster.start_all()
    await wait_in_sync(cluster)
    async with cluster.client(0) as a, cluster.client(1) as b, cluster.client(2) as c:
        yield [a, b, c]


async def json_of(reply: Any, status: int = 200) -> Any:
    """Await a request, assert that its response has `status`, and return the JSON body."""
    response = await reply
    assert isinstance(response, Reply), response
    assert response.status == status, (response.status, response.text)
    return response.json


def post_idempotent(client: HttpClient, path: str, body: object, idempotency_key: str) -> Any:
    return client.request(
        "POST", path, body=json.dumps(body).encode(), headers={"Idempotency-Key": idempotency_key}
    )


async def test_idempotent_write_gets_same_response_on_every_node(nodes: list[HttpClient]) -> None:
    calls: list[tuple[str, dict[str, object]]] = [
        ("/incr", {"key": "retried-incr", "by": 5}),
        ("/write", {"key": "retried-write", "value": [1]}),
        ("/cas", {"key": "retried-cas", "expected_version": 0, "value": "x"}),
        ("/delete", {"key": "retried-write"}),
    ]
    for number, (path, body) in enumerate(calls):
        responses = [
            await json_of(post_idempotent(client, path, body, f"key-{number}"))
            for client in nodes * 2
        ]
        assert all(response == responses[0] for response in responses), responses
    assert (await json_of(nodes[0].get("/read?key=retried-incr")))["value"] == 5
    assert (await json_of(nodes[1].get("/read?key=retried-cas")))["version"] == 1
    await json_of(nodes[0].get("/read?key=retried-write"), 404)


async def test_idempotency_key_reuse_returns_422(nodes: list[HttpClient]) -> None:
    await json_of(post_idempotent(nodes[0], "/write", {"key": "r", "value": 1}, "used"))
    different_requests: list[tuple[str, dict[str, object]]] = [
        ("/write", {"key": "r", "value": 2}),
        ("/write", {"key": "another", "value": 1}),
        ("/write", {"key": "r", "value": 1, "ttl_ms": 5000}),
        ("/cas", {"key": "r", "expected_version": 1, "value": 2}),
        ("/incr", {"key": "r"}),
        ("/delete", {"key": "r"}),
    ]
    for client in nodes:
        for path, body in different_requests:
            error = await json_of(post_idempotent(client, path, body, "used"), 422)
            assert error["error"] == "Idempotency-Key was used for another request"
    assert (await json_of(nodes[1].get("/read?key=r")))["version"] == 1
    await json_of(nodes[1].get("/read?key=another"), 404)


@pytest.mark.parametrize("idempotency_key", ["", " ", "x" * 257, "tab\tinside", "schön"])
async def test_invalid_idempotency_key_returns_400(
    idempotency_key: str, nodes: list[HttpClient]
) -> None:
    error = await json_of(
        post_idempotent(nodes[0], "/incr", {"key": "bad-header"}, idempotency_key), 400
    )
    assert error["field"] == "Idempotency-Key"
    await json_of(nodes[0].get("/read?key=bad-header"), 404)


async def test_mwrite_rejects_idempotency_key(nodes: list[HttpClient]) -> None:
    batch = {"items": [{"key": "batch-header", "value": 1}]}
    error = await json_of(post_idempotent(nodes[0], "/mwrite", batch, "x"), 400)
    assert error["field"] == "Idempotency-Key"
    await json_of(nodes[0].get("/read?key=batch-header"), 404)


async def test_idempotency_key_survives_killing_all_nodes(
    nodes: list[HttpClient], cluster: Cluster
) -> None:
    await json_of(nodes[1].post("/write", {"key": "killed-text", "value": "text"}))
    calls: list[tuple[str, dict[str, object], int]] = [
        ("/incr", {"key": "killed", "by": 3}, 200),
        ("/cas", {"key": "killed-cas", "expected_version": 1, "value": 1}, 409),
        ("/delete", {"key": "killed-delete"}, 200),
        ("/incr", {"key": "killed-text"}, 409),
    ]
    first_responses = [
        await json_of(post_idempotent(nodes[0], path, body, f"before-kill-{number}"), status)
        for number, (path, body, status) in enumerate(calls)
    ]
    # After these writes, the requests that had no effect would have one if they were applied again.
    for _, body, _ in calls[1:]:
        await json_of(nodes[2].post("/write", {"key": body["key"], "value": 1}))
    cluster.power_cut()
    await cluster.start_all()
    await wait_in_sync(cluster)
    async with cluster.client(2) as c:

        async def replays(number: int) -> bool:
            path, body, status = calls[number]
            reply = await post_idempotent(c, path, body, f"before-kill-{number}")
            assert isinstance(reply, Reply)
            assert reply.status in (status, 503), reply
            return reply.status == status and bool(reply.json == first_responses[number])

        for number in range(len(calls)):
            await until(lambda n=number: replays(n), "the response is replayed after the restart")
        assert (await json_of(c.get("/read?key=killed")))["value"] == 3
        assert (await json_of(c.get("/read?key=killed-delete")))["value"] == 1


async def test_cas_and_version_numbers(nodes: list[HttpClient]) -> None:
    a, b, c = nodes

    def cas(client: HttpClient, version: int, value: object) -> Any:
        return client.post("/cas", {"key": "cas", "expected_version": version, "value": value})

    mismatch = {"error": "Version mismatch", "key": "cas"}
    assert await json_of(cas(a, 1, "x"), 409) == {**mismatch, "version": 0}
    assert await json_of(cas(a, 0, None)) == {
        "status": "ok",
        "key": "cas",
        "value": None,
        "state": "M",
        "version": 1,
    }
    assert await json_of(cas(b, 0, "x"), 409) == {**mismatch, "version": 1}
    assert (await json_of(cas(b, 1, [2])))["version"] == 2
    assert await json_of(cas(c, 1, "x"), 409) == {**mismatch, "version": 2}
    deleted = await json_of(c.post("/delete", {"key": "cas"}))
    assert deleted == {"status": "ok", "key": "cas", "deleted": True}
    assert (await json_of(a.post("/delete", {"key": "cas"})))["deleted"] is False
    assert await json_of(a.get("/read?key=cas"), 404) == {"error": "Key not found"}
    assert "cas" not in {line["key"] for line in (await json_of(c.get("/lines")))["lines"]}
    assert await json_of(cas(b, 2, "x"), 409) == {**mismatch, "version": 0}
    assert (await json_of(cas(b, 0, "x")))["version"] > 2


async def test_concurrent_increments_are_atomic(nodes: list[HttpClient]) -> None:
    async def increment_20_times(client: HttpClient) -> list[tuple[int, int]]:
        replies = [
            await json_of(client.post("/incr", {"key": "atomic", "by": 3})) for _ in range(20)
        ]
        return [(reply["value"], reply["version"]) for reply in replies]

    results = sorted(chain.from_iterable(await asyncio.gather(*map(increment_20_times, nodes))))
    assert results == [(3 * n, n) for n in range(1, 61)]
    assert (await json_of(nodes[0].post("/incr", {"key": "atomic", "by": -180})))["value"] == 0
    await json_of(nodes[1].post("/write", {"key": "text", "value": "1"}))
    error = await json_of(nodes[2].post("/incr", {"key": "text", "by": 1}), 409)
    assert error == {
        "error": "Value is not an integer in range",
        "key": "text",
        "version": 1,
    }


async def test_batch_results_are_in_request_order(nodes: list[HttpClient]) -> None:
    items = [
        {"key": "twice", "value": 1}, {"key": "null", "value": None}, {"key": "twice", "value": 2},
        {"key": "soon", "value": 0, "ttl_ms": 1},
    ]  # fmt: skip
    written = (await json_of(nodes[0].post("/mwrite", {"items": items})))["results"]
    assert [(result["key"], result["value"], result["version"]) for result in written] == [
        ("twice", 1, 1),
        ("null", None, 1),
        ("twice", 2, 2),
        ("soon", 0, 1),
    ]

    async def expired() -> bool:
        reply = await nodes[2].get("/read?key=soon")
        return isinstance(reply, Reply) and reply.status == 404

    await until(expired, "the value has expired")
    keys = ["null", "none", "twice", "twice", "soon"]
    read = (await json_of(nodes[1].post("/mread", {"keys": keys})))["results"]
    assert read[0] == {
        "key": "null",
        "value": None,
        "state": "S",
        "hit": False,
        "source": "memory",
        "version": 1,
    }
    assert [read[n] for n in (1, 4)] == [
        {"key": key, "error": "Key not found"} for key in ("none", "soon")
    ]
    assert read[2]["value"] == read[3]["value"] == 2
    for path, body in (("/mread", {"keys": []}), ("/mwrite", {"items": []})):
        assert await json_of(nodes[2].post(path, body)) == {"results": []}
    too_many = {"items": [{"key": "k", "value": 1}] * 1001}
    assert (await json_of(nodes[2].post("/mwrite", too_many), 400))["field"] == "items"
    error = await json_of(
        nodes[2].post("/mwrite", {"items": [{"key": "k", "value": 1}, {"key": ""}]}), 400
    )
    assert error["field"].startswith("items[1]")
    await json_of(nodes[2].get("/read?key=k"), 404)


async def test_batch_needs_few_peer_frames(nodes: list[HttpClient]) -> None:
    keys = [f"batch{number}" for number in range(1000)]
    items = [{"key": key, "value": key} for key in keys]

    async def frames(client: HttpClient) -> int:
        return int((await json_of(client.get("/metrics")))["peer_frames_sent"])

    before = await frames(nodes[0])
    written = await json_of(nodes[0].post("/mwrite", {"items": items}))
    assert [result["key"] for result in written["results"]] == keys
    assert all(result["version"] == 1 and result["state"] == "M" for result in written["results"])
    before_read = await frames(nodes[1])
    read = await json_of(nodes[1].post("/mread", {"keys": [*keys, "absent-one"]}), 400)
    assert read["field"] == "keys"
    read = await json_of(nodes[1].post("/mread", {"keys": [*keys[:999], "absent-one"]}))
    assert [result.get("value") for result in read["results"]] == [*keys[:999], None]
    assert read["results"][-1] == {"key": "absent-one", "error": "Key not found"}
    # A batch needs one frame per remote home. Heartbeats, renewals and retries add more for as long
    # as it takes. One frame per remote key would make about 670.
    assert await frames(nodes[0]) - before < 200
    assert await frames(nodes[1]) - before_read < 200


async def test_directory_reports_owner_sharers_and_version(nodes: list[HttpClient]) -> None:
    for number in range(6):  # Enough keys to cover all three homes.
        key = f"directory{number}"
        idle = await json_of(nodes[0].get(f"/directory?key={key}"))
        assert (idle["state"], idle["owner"], idle["version"]) == ("U", None, 0)
        await json_of(nodes[0].post("/write", {"key": key, "value": 1}))
        owned = [await json_of(client.get(f"/directory?key={key}")) for client in nodes]
        assert owned[0] == owned[1] == owned[2]
        assert (owned[0]["state"], owned[0]["owner"], owned[0]["sharers"]) == ("EM", "nodeA", [])
        assert (owned[0]["version"], owned[0]["transaction"]) == (1, None)
        await json_of(nodes[1].get(f"/read?key={key}"))
        shared = await json_of(nodes[2].get(f"/directory?key={key}"))
        assert (shared["state"], shared["owner"]) == ("S", None)
        assert sorted(shared["sharers"]) == ["nodeA", "nodeB"]
        await json_of(nodes[2].post("/delete", {"key": key}))
        deleted = await json_of(nodes[2].get(f"/directory?key={key}"))
        assert (deleted["owner"], deleted["sharers"], deleted["version"]) == (None, [], 0)


async def test_directory_reports_version_of_uncached_key(
    nodes: list[HttpClient], cluster: Cluster
) -> None:
    await json_of(nodes[0].post("/write", {"key": "stored", "value": 1}))
    await json_of(nodes[0].post("/write", {"key": "stored", "value": 2}))
    cluster.kill(2)
    # Shutdown must not wait for the dead node.
    assert await asyncio.gather(*(cluster.nodes[n].terminate() for n in (0, 1))) == [0, 0]
    await cluster.start_all()
    await wait_in_sync(cluster)
    async with cluster.client(1) as b:
        entry = await json_of(b.get("/directory?key=stored"))
        assert (entry["state"], entry["version"]) == ("U", 2)
        # The first reader gets state E, so its write needs no upgrade.
        assert await json_of(b.get("/read?key=stored")) == {
            "key": "stored",
            "value": 2,
            "state": "E",
            "hit": False,
            "source": "memory",
            "version": 2,
        }
        assert (await json_of(b.get("/metrics")))["states"]["E"] == 1
        assert (await json_of(b.post("/write", {"key": "stored", "value": 3})))["version"] == 3
        hit = await json_of(b.get("/read?key=stored"))
        assert (hit["state"], hit["hit"], hit["source"]) == ("M", True, "cache")


async def test_lines_are_listed_in_lru_order(nodes: list[HttpClient]) -> None:
    for number in range(3):
        await json_of(nodes[2].post("/write", {"key": f"line{number}", "value": 1}))
    await json_of(nodes[2].get("/read?key=line0"))
    await json_of(nodes[2].get("/read?key=line-absent"), 404)
    lines = (await json_of(nodes[2].get("/lines")))["lines"]
    first_page = await json_of(nodes[2].get("/lines?most=1"))
    second_page = await json_of(nodes[2].get(f"/lines?after={first_page['next']}"))
    assert [line["key"] for line in first_page["lines"] + second_page["lines"]] == [
        line["key"] for line in lines
    ]
    assert "next" not in second_page
    assert [line["key"] for line in lines][-3:] == ["line1", "line2", "line0"]
    assert lines[-1].keys() == {"key", "state", "version", "lease_left_ms"}
    assert "line-absent" not in {line["key"] for line in lines}


async def test_metrics_in_json_and_prometheus_format(nodes: list[HttpClient]) -> None:
    await json_of(nodes[0].post("/write", {"key": "m", "value": 1}))
    for client in (nodes[0], nodes[1], nodes[1]):
        await json_of(client.get("/read?key=m"))
    for client in nodes:
        metrics = await json_of(client.get("/metrics"))
        for name in (
            "hits",
            "misses",
            "hit_ratio",
            "reads",
            "writes",
            "invalidations_sent",
            "invalidations_received",
            "writebacks",
            "evictions",
            "upgrades",
            "coherence_messages",
            "lines",
            "capacity",
        ):
            assert isinstance(metrics[name], int | float), name
        assert metrics["states"].keys() == {"M", "E", "S"}
        assert sum(metrics["states"].values()) == metrics["lines"] <= metrics["capacity"]
        for kind in ("hit", "miss", "write"):
            p50, p95, p99 = (metrics["latency_ms"][kind][f"p{q}"] for q in (50, 95, 99))
            assert 0 <= p50 <= p95 <= p99
        for request in (
            client.get("/metrics?format=prometheus"),
            client.request("GET", "/metrics", headers={"Accept": "text/plain"}),
            client.request("GET", "/metrics", headers={"Accept": PROMETHEUS_ACCEPT}),
        ):
            reply = await request
            assert isinstance(reply, Reply)
            assert reply.headers["content-type"].startswith("text/plain")
            assert f"mesi_cache_capacity {metrics['capacity']}.0" in reply.text
            assert 'mesi_cache_latency_ms{of="write",quantile="p99"}' in reply.text
            assert 'mesi_cache_states{state="M"}' in reply.text


async def test_ttl_expires_on_all_nodes_and_survives_restart(
    nodes: list[HttpClient], cluster: Cluster
) -> None:
    await json_of(nodes[0].post("/write", {"key": "brief", "value": 1, "ttl_ms": 300}))
    await json_of(nodes[0].post("/write", {"key": "long", "value": 1, "ttl_ms": 1_500}))
    # Create a copy on node 1, unless the value has already expired.
    await nodes[1].get("/read?key=long")

    async def is_gone(key: str) -> bool:
        replies = [await client.get(f"/read?key={key}") for client in nodes]
        return all(isinstance(reply, Reply) and reply.status == 404 for reply in replies)

    await until(lambda: is_gone("brief"), "the value has expired")
    written = await json_of(nodes[1].post("/write", {"key": "brief", "value": 2}))
    assert written["version"] == 3  # The expiry used version 2.
    cluster.power_cut()
    await cluster.start_all()
    await wait_in_sync(cluster)
    await until(lambda: is_gone("long"), "the value has expired after the restart")
    assert (await json_of(nodes[2].get("/read?key=brief")))["value"] == 2
