"""Black-box tests of the behavior described in docs/http.md, against three real nodes.

See `test_walkthrough.py` for end-to-end flows and `test_server_faults.py` for failures.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from queue_support.http_calls import delete, get, has_waiting_consumer, post, produce, put
from queue_support.nodes import owner_of, queue_cluster
from testkit.cluster import Cluster, HttpClient, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="module")]
MESSAGE_FIELDS = {"id", "queue", "body", "headers", "attempt", "receipt", "enqueued_at"}
TWELVE_HOURS_MS = 12 * 3600 * 1000


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with queue_cluster(tmp_path_factory.mktemp("http")) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def client(cluster: Cluster) -> AsyncIterator[HttpClient]:
    async with cluster.client(1) as client:
        yield client


async def consume_one(client: HttpClient, queue: str, **query: Any) -> Any:
    parameters = "".join(f"&{key}={value}" for key, value in query.items())
    reply = await get(client, f"/consume?queue={queue}{parameters}")
    assert reply.status == 200, reply
    return reply.json


# --- POST /produce --------------------------------------------------------------------------------


@pytest.mark.parametrize("body", [None, False, 0, "", [], {}, -1.5e-7])
async def test_body_can_be_any_json_value(client: HttpClient, body: object) -> None:
    message_id = await produce(client, "any", body)
    message = await consume_one(client, "any")
    assert message["body"] == body
    assert type(message["body"]) is type(body)
    assert message.keys() == MESSAGE_FIELDS
    assert await ack_status(client, message_id) == 200


async def ack_status(client: HttpClient, message_id: str, receipt: str | None = None) -> int:
    """Ack a message and return the HTTP status."""
    body = {"message_id": message_id} | ({"receipt": receipt} if receipt else {})
    return (await post(client, "/ack", body)).status


@pytest.mark.parametrize(
    ("invalid", "field"),
    [
        ({"queue": "bad"}, "body"),
        ({"body": 1}, "queue"),
        ({"queue": "bad", "body": 1, "priority": 10}, "priority"),
        ({"queue": "bad", "body": 1, "delay_ms": -1}, "delay_ms"),
        ({"queue": "bad", "body": 1, "ttl_ms": "1"}, "ttl_ms"),
        ({"queue": "bad", "body": 1, "colour": "red"}, "colour"),
        ({"queue": "x" * 257, "body": 1}, "queue"),
        ({"queue": "bad", "messages": []}, "messages"),
        ({"queue": "bad", "messages": [{"body": n} for n in range(1001)]}, "messages"),
        ({"queue": "bad", "messages": [{"body": 1}, {"priority": 3}]}, "messages[1].body"),
        ({"queue": "bad", "messages": [{"body": 1}, {"body": 2, "priority": 11}]}, "priority"),
    ],
)
async def test_invalid_produce_names_field_and_stores_nothing(
    client: HttpClient, invalid: object, field: str
) -> None:
    reply = await post(client, "/produce", invalid)
    assert reply.status == 400
    assert field in reply.json["field"]
    assert (await get(client, "/consume?queue=bad")).status == 204


async def test_delay_ttl_and_priority_control_delivery(client: HttpClient) -> None:
    await produce(client, "times", "later", delay_ms=60_000)
    await produce(client, "times", "gone", ttl_ms=1)
    await produce(client, "times", "low")
    await produce(client, "times", "high", priority=9)
    await produce(client, "times", "late", delay_ms=1_000)
    assert [(await consume_one(client, "times", wait_ms=10_000))["body"] for _ in range(3)] == [
        "high",
        "low",
        "late",
    ]
    assert (await get(client, "/consume?queue=times")).status == 204
    stats = (await get(client, "/queues/times")).json
    assert (stats["ready"], stats["in_flight"], stats["delayed"]) == (0, 3, 1)


async def has_ready_count(client: HttpClient, queue: str, count: int) -> bool:
    reply = await get(client, f"/queues/{queue}")
    return reply.status == 200 and reply.json["ready"] == count


async def test_duplicate_batch_returns_original_ids(client: HttpClient) -> None:
    batch = {"queue": "twice", "messages": [{"body": n, "dedupe_id": f"d{n}"} for n in range(2)]}
    first = await post(client, "/produce", batch)
    duplicate = await post(client, "/produce", batch)
    assert (first.status, duplicate.status) == (201, 200)
    assert duplicate.json["ids"] == first.json["ids"]
    assert len((await get(client, "/consume?queue=twice&max=10")).json["messages"]) == 2


async def test_full_queue_rejects_whole_batch(client: HttpClient) -> None:
    await put(client, "/queues/narrow", {"max_length": 2})
    stored_id = await produce(client, "narrow", "kept")
    batch = {"queue": "narrow", "messages": [{"body": n} for n in range(2)]}
    rejection = await post(client, "/produce", batch)
    assert rejection.status == 429
    assert rejection.json.get("definite", True) is True
    assert int(rejection.headers["retry-after"]) >= 1
    message = await consume_one(client, "narrow")
    assert message["id"] == stored_id
    assert (await get(client, "/consume?queue=narrow")).status == 204
    await ack_status(client, stored_id)
    assert (await post(client, "/produce", batch)).status == 201


# --- GET /consume ---------------------------------------------------------------------------------


async def test_max_selects_list_response_and_parameters_are_validated(client: HttpClient) -> None:
    await produce(client, "list", 1)
    response_body = (await get(client, "/consume?queue=list&max=1")).json
    assert [message["body"] for message in response_body["messages"]] == [1]
    for query in ("max=0", "max=1001", "max=x", "wait_ms=20001", "wait_ms=-1", "visibility_ms=-1"):
        reply = await get(client, f"/consume?queue=list&{query}")
        assert (reply.status, reply.json["field"]) == (400, query.partition("=")[0])
    assert (await get(client, "/consume?queue=list&max=1000")).status == 204


async def test_large_messages_are_split_across_responses(
    cluster: Cluster, client: HttpClient
) -> None:
    owner = await owner_of(cluster, "large")
    for n in range(8):
        await produce(client, "large", f"{n}" * 1_000_000)
    bodies: list[str] = []
    async with cluster.client((owner + 1) % 3) as non_owner_client:
        peeked = (await get(non_owner_client, "/queues/large/peek?max=1000")).json["messages"]
        assert [message["body"][0] for message in peeked] == ["0", "1", "2", "3"]
        while len(bodies) < 8:
            reply = await get(non_owner_client, "/consume?queue=large&max=1000")
            assert reply.status == 200
            bodies += [message["body"][0] for message in reply.json["messages"]]
    assert bodies == list("01234567")


async def test_unknown_queue_is_empty_and_can_be_long_polled(
    cluster: Cluster, client: HttpClient
) -> None:
    assert (await get(client, "/consume?queue=unknown")).status == 204
    # Consuming did not create the queue.
    assert (await get(client, "/queues/unknown")).status == 404
    async with cluster.client(2) as poll_client:
        poll = asyncio.create_task(get(poll_client, "/consume?queue=unknown&wait_ms=20000"))
        await asyncio.sleep(0.1)
        assert not poll.done()
        message_id = await produce(client, "unknown", "first")
        assert (await poll).json["id"] == message_id


async def test_lease_expiry_wakes_long_poll(cluster: Cluster, client: HttpClient) -> None:
    message_id = await produce(client, "lease", "x")
    first = await consume_one(client, "lease", visibility_ms=500)
    async with cluster.client(0) as poll_client:
        # The HTTP client would time out before `wait_ms` ends.
        second = await consume_one(poll_client, "lease", wait_ms=20_000)
    assert (second["id"], second["attempt"]) == (message_id, 2)
    assert second["receipt"] != first["receipt"]


async def test_empty_long_poll_ends_after_wait_ms(client: HttpClient) -> None:
    started_s = time.monotonic()
    assert (await get(client, "/consume?queue=silent&wait_ms=300")).status == 204
    assert time.monotonic() - started_s > 0.25


# --- POST /ack, /nack, /extend --------------------------------------------------------------------


async def test_ack_succeeds_without_receipt_and_for_removed_messages(
    client: HttpClient,
) -> None:
    ready_id = await produce(client, "acks", "ready")
    assert await ack_status(client, ready_id) == 200
    assert await ack_status(client, ready_id) == 200
    purged_id = await produce(client, "acks", "purged")
    assert (await delete(client, "/queues/acks/messages")).status == 200
    assert await ack_status(client, purged_id) == 200
    assert (await get(client, "/consume?queue=acks")).status == 204


async def test_batch_ack_reports_status_of_each_id(client: HttpClient) -> None:
    """`0-1-1-0000` is an ID that the cluster never issued."""
    message_id = await produce(client, "each", 1)
    reply = await post(client, "/ack", {"message_ids": [message_id, "0-1-1-0000", message_id]})
    assert reply.status == 200
    assert [result["message_id"] for result in reply.json["results"]] == [
        message_id,
        "0-1-1-0000",
        message_id,
    ]
    statuses = [result["status"] for result in reply.json["results"]]
    assert statuses == ["acknowledged", "not found", "acknowledged"]
    invalid_bodies: list[dict[str, Any]] = [
        {},
        {"message_id": message_id, "message_ids": [message_id]},
        {"message_ids": []},
        {"message_ids": [message_id], "receipt": "1.1"},
        {"message_ids": [message_id], "receipts": ["1.1", "1.1"]},
        {"message_id": message_id, "receipts": ["1.1"]},
    ]
    for invalid in invalid_bodies:
        assert (await post(client, "/ack", invalid)).status == 400


async def test_nack_requires_current_receipt_and_supports_delay(
    client: HttpClient,
) -> None:
    message_id = await produce(client, "back", "x")
    first = await consume_one(client, "back")
    delivery = {"message_id": message_id, "receipt": first["receipt"]}
    assert (await post(client, "/nack", delivery)).status == 200
    second = await consume_one(client, "back")
    assert (second["id"], second["attempt"]) == (message_id, 2)
    assert (await post(client, "/nack", delivery)).status == 409
    delayed_nack = {"message_id": message_id, "receipt": second["receipt"], "delay_ms": 60_000}
    assert (await post(client, "/nack", delayed_nack)).status == 200
    assert (await get(client, "/consume?queue=back")).status == 204
    assert (await get(client, "/queues/back")).json["delayed"] == 1


async def test_lease_is_limited_to_twelve_hours_in_total(
    client: HttpClient,
) -> None:
    message_id = await produce(client, "long", "x")
    message = await consume_one(client, "long", visibility_ms=1_000)
    body = {"message_id": message_id, "receipt": message["receipt"]}
    reply = await post(client, "/extend", {**body, "visibility_ms": TWELVE_HOURS_MS + 1})
    assert (reply.status, reply.json["field"]) == (400, "visibility_ms")
    reply = await post(client, "/extend", {**body, "visibility_ms": TWELVE_HOURS_MS - 600_000})
    assert reply.status == 200
    # The limit counts from the delivery, so an extension by the full twelve hours exceeds it.
    await asyncio.sleep(0.05)
    reply = await post(client, "/extend", {**body, "visibility_ms": TWELVE_HOURS_MS})
    assert reply.status == 400, reply
    assert await ack_status(client, message_id, message["receipt"]) == 200


async def test_ack_with_next_consumes_after_ack(cluster: Cluster, client: HttpClient) -> None:
    for n in range(3):
        await produce(client, "and-next", n)
    first = await consume_one(client, "and-next")
    ack = {"message_id": first["id"], "receipt": first["receipt"]}
    reply = await post(client, "/ack", {**ack, "next": {"queue": "and-next", "max": 2}})
    assert [message["body"] for message in reply.json["messages"]] == [1, 2]
    # A failed ack does not consume.
    unissued_ack = {"message_id": "0-1-1-0000", "next": {"queue": "and-next"}}
    assert (await post(client, "/ack", unissued_ack)).status == 404
    poll = {**ack, "next": {"queue": "and-next", "wait_ms": 20_000, "visibility_ms": 60_000}}
    poll_task = asyncio.create_task(post(client, "/ack", poll))
    async with cluster.client(0) as producer_client:
        await produce(producer_client, "and-next", "late")
    assert (await poll_task).json["body"] == "late"
    unapplied_ack = {"message_id": await produce(client, "and-next", "held")}
    for invalid in ({"wait_ms": 20_001}, {"queue": "é" * 200}, {"queue": "a\0"}, {"max": 1001}):
        body = {**unapplied_ack, "next": {"queue": "and-next", **invalid}}
        reply = await post(client, "/ack", body)
        assert (reply.status, reply.json["field"]) == (400, f"next.{next(iter(invalid))}")
    assert (await consume_one(client, "and-next"))["id"] == unapplied_ack["message_id"], (
        "a 400 response changes nothing"
    )


async def test_unissued_receipt_is_rejected(client: HttpClient) -> None:
    message_id = await produce(client, "invented", 1)
    real_receipt = (await consume_one(client, "invented"))["receipt"]
    for receipt in (real_receipt + "1", "9" * 15 + ".1", "1", "receipt", ""):
        for path, extra in (("/ack", {}), ("/nack", {}), ("/extend", {"visibility_ms": 9})):
            body = {"message_id": message_id, "receipt": receipt, **extra}
            assert (await post(client, path, body)).status == 409
    for receipt in (1, ["1.1"], "1" * 65):
        reply = await post(client, "/ack", {"message_id": message_id, "receipt": receipt})
        assert (reply.status, reply.json["field"]) == (400, "receipt")
    assert await ack_status(client, message_id, real_receipt) == 200
    assert await ack_status(client, message_id, "whatever") == 200, (
        "any receipt is accepted for a removed message"
    )


async def test_full_queue_accepts_retry_of_stored_message(client: HttpClient) -> None:
    await put(client, "/queues/at-limit", {"max_length": 1})
    fields = {"queue": "at-limit", "body": 1, "dedupe_id": "once"}
    first = await post(client, "/produce", fields)
    retry = await post(client, "/produce", fields)
    assert (first.status, retry.status) == (201, 200)
    assert (retry.json["id"], retry.json["duplicate"]) == (first.json["id"], True)
    assert (await post(client, "/produce", {**fields, "dedupe_id": "two"})).status == 429


# --- Queues ---------------------------------------------------------------------------------------


async def test_queue_reports_counts_placement_and_settings(
    cluster: Cluster, client: HttpClient
) -> None:
    settings: dict[str, Any] = {"visibility_ms": 5_000, "max_deliveries": 3, "max_length": 100}
    settings |= {"retention_ms": 60_000, "dead_letter": "stats-failed"}
    reply = await put(client, "/queues/stats", settings)
    assert (reply.status, reply.json["settings"]) == (200, settings)
    await put(client, "/queues/stats", {"max_deliveries": None})
    for n in range(3):
        await produce(client, "stats", "x" * 100, delay_ms=50_000 if n == 2 else 0)
    await consume_one(client, "stats")
    stats = (await get(client, "/queues/stats")).json
    assert (stats["ready"], stats["in_flight"], stats["delayed"], stats["dead"]) == (1, 1, 1, 0)
    assert stats["bytes"] >= 300
    assert stats["settings"] == {**settings, "max_deliveries": None}
    addresses = {view.bind() for view in cluster.views}
    assert stats["owner"] in addresses
    assert set(stats["replicas"]) == addresses
    assert any("oldest" in key for key in stats)
    listed = (await get(client, "/queues")).json["queues"]
    assert [entry["ready"] for entry in listed if entry["queue"] == "stats"] == [1]


async def test_dead_letter_cycles_are_rejected(client: HttpClient) -> None:
    assert (await put(client, "/queues/self", {"dead_letter": "self"})).status == 400
    for source, target in (("c1", "c2"), ("c2", "c3")):
        assert (await put(client, f"/queues/{source}", {"dead_letter": target})).status == 200
    cycle = await put(client, "/queues/c3", {"dead_letter": "c1"})
    assert (cycle.status, cycle.json["error"]) == (400, "Dead letter cycle")


async def test_purge_removes_all_states_and_dedupe_ids(
    client: HttpClient,
) -> None:
    first_id = await produce(client, "purge", 0, dedupe_id="d")
    await produce(client, "purge", 1, delay_ms=60_000)
    await produce(client, "purge", 2)
    leased = await consume_one(client, "purge")
    purged = await delete(client, "/queues/purge/messages")
    assert (purged.status, purged.json["messages"]) == (200, 3)
    stats = (await get(client, "/queues/purge")).json
    assert (stats["ready"], stats["in_flight"], stats["delayed"]) == (0, 0, 0)
    assert await ack_status(client, leased["id"], leased["receipt"]) == 200
    # `produce` asserts the status 201, which shows that the purge cleared the deduplication ID.
    second_id = await produce(client, "purge", 3, dedupe_id="d")
    assert second_id != first_id
    assert (await consume_one(client, "purge"))["body"] == 3


async def test_delete_removes_queue_and_settings(client: HttpClient) -> None:
    await put(client, "/queues/del", {"max_length": 1})
    await produce(client, "del", 1)
    assert (await delete(client, "/queues/del")).status == 200
    assert (await get(client, "/queues/del")).status == 404
    await produce(client, "del", 2)
    await produce(client, "del", 3)


async def test_peek_leases_nothing(client: HttpClient) -> None:
    await produce(client, "look", 1)
    for _ in range(2):
        peeked = (await get(client, "/queues/look/peek?max=10")).json["messages"]
        assert [message["body"] for message in peeked] == [1]
    assert (await consume_one(client, "look"))["attempt"] == 1


async def test_dead_letters_record_source_and_redrive_is_exclusive(
    cluster: Cluster, client: HttpClient
) -> None:
    await put(client, "/queues/work", {"max_deliveries": 1, "visibility_ms": 10})
    batch = {"queue": "work", "messages": [{"body": n, "headers": {"n": n}} for n in range(300)]}
    ids = (await post(client, "/produce", batch)).json["ids"]
    assert len((await get(client, "/consume?queue=work&max=1000")).json["messages"]) == 300
    await until(lambda: has_ready_count(client, "work.dead", 300), "all messages are dead letters")
    dead_letters = (await get(client, "/queues/work.dead/peek?max=1000")).json["messages"]
    assert sorted(dead_letter["source_id"] for dead_letter in dead_letters) == sorted(ids)
    assert {(dead_letter["source"], dead_letter["reason"]) for dead_letter in dead_letters} == {
        ("work", "max_deliveries")
    }
    assert not {dead_letter["id"] for dead_letter in dead_letters} & set(ids)
    assert all(dead_letter["headers"] == {"n": dead_letter["body"]} for dead_letter in dead_letters)
    await put(client, "/queues/work", {"max_deliveries": 5, "visibility_ms": 30_000})
    rejection = await post(client, "/queues/work/redrive", {"most": 1})
    assert (rejection.status, rejection.json["field"]) == (400, "most")
    limited = await post(client, "/queues/work/redrive", {"max": 3})
    assert (limited.status, limited.json["messages"]) == (200, 3)
    await until(lambda: has_ready_count(client, "work", 3), "three messages are redriven")

    # The first redrive cannot finish while its target is full, so the others overlap with it.
    await put(client, "/queues/work", {"max_length": 3})
    owner = await owner_of(cluster, "work.dead")
    owner_clients = [cluster.client(owner) for _ in range(6)]
    redrives = [
        asyncio.create_task(post(connection, "/queues/work/redrive", {}))
        for connection in owner_clients
    ]

    async def others_are_rejected() -> bool:
        return sum(redrive.done() and redrive.result().status == 409 for redrive in redrives) == 5

    await until(others_are_rejected, "all redrives but one are rejected")
    await put(client, "/queues/work", {"max_length": None})
    replies = await asyncio.gather(*redrives)
    for owner_client in owner_clients:
        owner_client.close()
    assert sorted(reply.status for reply in replies) == [200] + [409] * 5
    await until(lambda: has_ready_count(client, "work", 300), "all messages are redriven")
    assert (await get(client, "/consume?queue=work.dead")).status == 204


async def test_redrive_accepts_source_or_dead_letter_queue_name(
    client: HttpClient,
) -> None:
    """A redrive moves dead letters back to their source queue."""
    await put(client, "/queues/source", {"max_deliveries": 1, "dead_letter": "failed"})
    ids = [await produce(client, "source", n, headers={"source_id": 1}) for n in range(3)]
    for message_id in ids:
        nack = {
            "message_id": message_id,
            "receipt": (await consume_one(client, "source"))["receipt"],
        }
        assert (await post(client, "/nack", nack)).status == 200
    await until(lambda: has_ready_count(client, "failed", 3), "all messages are dead letters")
    empty_redrive = await post(client, "/queues/unrelated/redrive", {})
    assert (empty_redrive.status, empty_redrive.json["messages"]) == (200, 0)
    for queue, limit in (("failed", 1), ("source", 2)):
        redrive = await post(client, f"/queues/{queue}/redrive", {"max": limit})
        assert (redrive.status, redrive.json["messages"], redrive.json["queue"]) == (
            200,
            limit,
            "failed",
        )
    assert [(await consume_one(client, "source"))["body"] for _ in range(3)] == [0, 1, 2]


# --- Routing and cluster information --------------------------------------------------------------


async def test_non_owner_returns_421_when_forwarding_is_disabled(
    cluster: Cluster, client: HttpClient
) -> None:
    message_id = await produce(client, "mine", 1)
    owner = await owner_of(cluster, "mine")
    expected = {"error": "Wrong node", "owner": cluster.views[owner].bind()}
    async with (
        cluster.client((owner + 1) % 3) as non_owner_client,
        cluster.client(owner) as owner_client,
    ):
        target = {"message_id": message_id, "receipt": "1.1"}
        replies: list[Reply] = [
            await get(non_owner_client, "/consume?queue=mine&forward=false"),
            await get(non_owner_client, "/queues/mine/peek?forward=false"),
            await post(non_owner_client, "/ack?forward=false", target),
            await post(non_owner_client, "/nack?forward=false", target),
            await post(non_owner_client, "/extend?forward=false", {**target, "visibility_ms": 1}),
            await delete(non_owner_client, "/queues/mine/messages?forward=false"),
        ]
        assert [(reply.status, reply.json) for reply in replies] == [(421, expected)] * 6
        owner_reply = await get(owner_client, "/consume?queue=mine&forward=false")
        assert owner_reply.json["id"] == message_id


async def test_ring_lists_nodes_partitions_owners_and_epochs(
    cluster: Cluster, client: HttpClient
) -> None:
    ring = (await get(client, "/ring")).json
    addresses = {view.bind() for view in cluster.views}
    assert {node["addr"] for node in ring["nodes"]} == addresses
    assert ring["virtual_nodes"] == 128
    assert [partition["partition"] for partition in ring["partitions"]] == list(range(64))
    assert all(
        partition["owner"] in addresses and partition["epoch"] > 0
        for partition in ring["partitions"]
    )
    queue_partitions = (await get(client, "/ring?queue=mine")).json["partitions"]
    assert len(queue_partitions) == 1
    assert queue_partitions[0] in ring["partitions"]


async def test_server_header_does_not_reveal_implementation(cluster: Cluster) -> None:
    upgrade = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "13"}
    upgrade["Sec-WebSocket-Key"] = "x" * 22 + "=="
    async with aiohttp.ClientSession() as session:
        for path, headers in (("/events", {}), ("/stream", upgrade), ("/status", {})):
            async with session.get(cluster.url(0) + path, headers=headers) as response:
                assert response.headers["Server"] == "message-queue", path


async def test_rejected_websocket_version_names_the_supported_one(cluster: Cluster) -> None:
    headers = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "8"}
    async with aiohttp.request("GET", cluster.url(0, "/stream"), headers=headers) as response:
        assert (response.status, response.headers["Sec-WebSocket-Version"]) == (400, "13")


async def test_queue_list_shows_waiting_consumers(cluster: Cluster, client: HttpClient) -> None:
    await put(client, "/queues/polled", {"visibility_ms": 30_000})
    async with cluster.client(0) as poll_client:
        poll = asyncio.create_task(get(poll_client, "/consume?queue=polled&wait_ms=20000"))
        await until(lambda: has_waiting_consumer(client, "polled"), "the consumer is waiting")
        await produce(client, "polled", 1)
        assert (await poll).status == 200
