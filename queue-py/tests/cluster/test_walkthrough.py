"""End-to-end tests of the walkthrough and the HTTP API on three real nodes.

One node imitates a future release, which checks that peer messages are forward compatible.
"""

import asyncio
import json
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from queue_support.http_calls import get, has_waiting_consumer, post, produce, put
from queue_support.nodes import owner_of, queue_cluster, wait_until_balanced
from queue_support.pipelining import Pipeline, get_request, post_request
from testkit.cluster import Cluster, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    cluster = queue_cluster(tmp_path_factory.mktemp("walkthrough"), future_release={1})
    cluster.prepare()
    try:
        cluster.start(0)
        cluster.start(1)
        await until(
            lambda: _is_waiting_for_third_node(cluster),
            "two initial nodes report that they wait for the third",
        )
        await cluster.start_all()
        await wait_until_balanced(cluster)
        yield cluster
    finally:
        cluster.close()


async def _is_waiting_for_third_node(cluster: Cluster) -> bool:
    async with cluster.client(0) as client:
        reply = await client.get("/readyz")
    if not isinstance(reply, Reply):
        return False  # The node is not listening yet.
    expected_reason = f"a new cluster waits for {cluster.views[2].bind()}"
    return reply.status == 503 and str(reply.json["reason"]).endswith(expected_reason)


@pytest.mark.parametrize("first_node", [0, 1, 2])
async def test_walkthrough_works_through_any_node(cluster: Cluster, first_node: int) -> None:
    clients = [cluster.client((first_node + n) % 3) for n in range(3)]
    queue = f"nama-antrean-{first_node}"
    reply = await post(clients[0], "/produce", {"queue": queue, "body": "isi pesan baru"})
    assert reply.status == 201
    assert reply.json == {"id": reply.json["id"], "queue": queue, "status": "created"}
    received = await get(clients[1], f"/consume?queue={queue}")
    assert received.status == 200
    message = received.json
    assert message["id"] == reply.json["id"]
    assert message["body"] == "isi pesan baru"
    assert message["attempt"] == 1
    ack = await post(clients[2], "/ack", {"message_id": message["id"]})
    assert (ack.status, ack.json) == (200, {"status": "acknowledged"})
    repeated_ack = await post(clients[0], "/ack", {"message_id": message["id"]})
    assert (repeated_ack.status, repeated_ack.json) == (200, {"status": "acknowledged"})
    assert (await get(clients[0], f"/consume?queue={queue}")).status == 204
    for client in clients:
        client.close()


async def test_only_owner_serves_without_forwarding(cluster: Cluster) -> None:
    owner = await owner_of(cluster, "stay")
    for index in range(3):
        async with cluster.client(index) as client:
            reply = await post(client, "/produce?forward=false", {"queue": "stay", "body": 1})
            if index == owner:
                assert reply.status == 201
            else:
                assert reply.status == 421
                expected = {"error": "Wrong node", "owner": cluster.views[owner].bind()}
                assert reply.json == expected


async def test_body_and_headers_round_trip(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        body = {"nested": [1, 2.5, None, True, "æ\u2028\U0001f600"], "n": 12345678901234567}
        await produce(client, "bodies", body, headers={"kind": "test"})
        message = (await get(client, "/consume?queue=bodies")).json
        assert message["body"] == body
        assert message["headers"] == {"kind": "test"}


async def test_header_numbers_keep_digits_and_lists_are_rejected(cluster: Cluster) -> None:
    headers = b'"headers":{"amount":12345678901234567.89,"id":18446744073709551615}'
    async with cluster.client(0) as client:
        await client.request("POST", "/produce", body=b'{"queue":"digits","body":1,%b}' % headers)
        assert headers in (await get(client, "/consume?queue=digits")).body
        messages = [{"body": 1}, {"body": 2, "headers": {"a": []}}]
        rejection = await post(client, "/produce", {"queue": "digits", "messages": messages})
        assert (rejection.status, rejection.json["field"]) == (400, "messages[1].headers[...]")


async def test_batch_is_stored_in_order_and_acked_in_one_request(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        messages = [{"body": n} for n in range(50)]
        reply = await post(client, "/produce", {"queue": "batch", "messages": messages})
        assert reply.status == 201
        ids = reply.json["ids"]
        received = (await get(client, "/consume?queue=batch&max=1000")).json["messages"]
        assert [message["body"] for message in received] == list(range(50))
        assert [message["id"] for message in received] == ids
        other_partition_id = await produce(client, "other-partition", 1)
        reply = await post(client, "/ack", {"message_ids": [*ids, other_partition_id, "made-up"]})
        results = reply.json["results"]
        assert [result["message_id"] for result in results] == [*ids, other_partition_id, "made-up"]
        assert [result["status"] for result in results] == ["acknowledged"] * 51 + ["not found"]


async def test_superseded_receipt_is_rejected(cluster: Cluster) -> None:
    async with cluster.client(1) as client:
        await produce(client, "receipts", "x")
        first = (await get(client, "/consume?queue=receipts&visibility_ms=50")).json
        second = (await get(client, "/consume?queue=receipts&wait_ms=10000")).json
        assert second["id"] == first["id"]
        assert second["attempt"] == 2
        stale_delivery = {"message_id": first["id"], "receipt": first["receipt"]}
        for path, extra in (("/ack", {}), ("/nack", {}), ("/extend", {"visibility_ms": 1000})):
            assert (await post(client, path, {**stale_delivery, **extra})).status == 409
        current_delivery = {"message_id": second["id"], "receipt": second["receipt"]}
        assert (await post(client, "/ack", current_delivery)).status == 200
        assert (await post(client, "/ack", stale_delivery)).status == 200


async def test_unissued_id_returns_404(cluster: Cluster) -> None:
    async with cluster.client(1) as client:
        message_id = await produce(client, "never", "x")
        unissued_id = message_id[:-1] + ("0" if message_id[-1] != "0" else "1")
        for path, extra in (("/ack", {}), ("/nack", {}), ("/extend", {"visibility_ms": 1000})):
            reply = await post(client, path, {"message_id": unissued_id, **extra})
            assert reply.status == 404, path


async def test_long_poll_is_woken_by_produce_delay_and_nack(cluster: Cluster) -> None:
    async with cluster.client(0) as poll_client, cluster.client(2) as client:
        await put(client, "/queues/poll", {"visibility_ms": 30_000})
        for fields in ({}, {"delay_ms": 300}):
            poll = asyncio.create_task(get(poll_client, "/consume?queue=poll&wait_ms=15000"))
            await until(lambda: has_waiting_consumer(client, "poll"), "a consumer is waiting")
            await produce(client, "poll", "x", **fields)
            assert (await poll).status == 200
            first = (await poll).json
            nack = {"message_id": first["id"], "receipt": first["receipt"], "delay_ms": 200}
            poll = asyncio.create_task(get(poll_client, "/consume?queue=poll&wait_ms=15000"))
            await until(lambda: has_waiting_consumer(client, "poll"), "a consumer is waiting")
            assert (await post(client, "/nack", nack)).status == 200
            second = (await poll).json
            assert second["id"] == first["id"]
            assert (await post(client, "/ack", {"message_id": second["id"]})).status == 200
        assert (await get(poll_client, "/consume?queue=poll&wait_ms=50")).status == 204


async def test_disconnected_consumer_leases_nothing(cluster: Cluster) -> None:
    owner = await owner_of(cluster, "disconnect")
    for index in (owner, (owner + 1) % 3):
        async with cluster.client(owner) as client:
            await put(client, "/queues/disconnect", {"visibility_ms": 30_000})
            disconnecting_client = cluster.client(index)
            poll = asyncio.create_task(
                disconnecting_client.get("/consume?queue=disconnect&wait_ms=15000")
            )
            await until(lambda: has_waiting_consumer(client, "disconnect"), "the poll is waiting")
            disconnecting_client.close()
            await poll  # The socket is closed only in the next event loop iteration.
            message_id = await produce(client, "disconnect", "x")
            received = (await get(client, "/consume?queue=disconnect&wait_ms=10000")).json
            assert received["id"] == message_id
            # Even if the message was briefly leased to the closed connection, that lease does not
            # count as an attempt.
            assert received["attempt"] == 1
            await post(client, "/ack", {"message_id": message_id})


async def test_pipelined_requests_run_in_order_on_any_node(
    cluster: Cluster,
) -> None:
    for index in range(3):
        queue = f"pipelined-{index}"
        requests = [post_request("/produce", {"queue": queue, "body": n}) for n in range(12)]
        consume_request = get_request(f"/consume?queue={queue}&max=1000")
        client = await Pipeline.open(cluster, index)
        client.write(
            [*requests, consume_request, get_request("/status"), requests[0], consume_request]
        )
        responses = [await client.read() for _ in range(16)]
        assert [status for status, _ in responses] == [201] * 12 + [200, 200, 201, 200]
        ids = [json.loads(body)["id"] for _, body in responses[:12] + responses[14:15]]
        # Each consume sees all the messages that were produced before it.
        consumed = [
            [message["id"] for message in json.loads(responses[n][1])["messages"]] for n in (12, 15)
        ]
        assert consumed == [ids[:12], ids[12:]]
        ack_body = {"message_ids": ids, "next": {"queue": queue}}
        client.write([post_request("/ack", ack_body), consume_request])
        assert [(await client.read())[0] for _ in range(2)] == [204, 204]
        await client.close()


async def test_disconnect_with_pipelined_polls_leases_nothing(cluster: Cluster) -> None:
    owner = await owner_of(cluster, "pipelined-polls")
    poll = "/consume?queue=pipelined-polls&wait_ms=15000"
    async with cluster.client(owner) as client:
        await put(client, "/queues/pipelined-polls", {"visibility_ms": 30_000})
        for index in (owner, (owner + 1) % 3):
            disconnecting_client = await Pipeline.open(cluster, index)
            disconnecting_client.write([get_request(poll)] * 5)
            await until(lambda: has_waiting_consumer(client, "pipelined-polls"), "a poll waits")
            await disconnecting_client.close()
            message_id = await produce(client, "pipelined-polls", "x")
            received = (await get(client, "/consume?queue=pipelined-polls&wait_ms=10000")).json
            assert (received["id"], received["attempt"]) == (message_id, 1)
            await post(client, "/ack", {"message_id": message_id})


async def test_duplicate_produce_returns_original_id(cluster: Cluster) -> None:
    async with cluster.client(0) as first_client, cluster.client(1) as second_client:
        requests = [
            post(client, "/produce", {"queue": "once", "body": 1, "dedupe_id": "d"})
            for client in (first_client, second_client)
        ]
        replies = await asyncio.gather(*requests)
        assert sorted(reply.status for reply in replies) == [200, 201]
        assert replies[0].json["id"] == replies[1].json["id"]
        [repeated] = [reply for reply in replies if reply.status == 200]
        assert repeated.json["duplicate"] is True
        await post(first_client, "/ack", {"message_id": repeated.json["id"]})
        retry_after_ack = await post(
            first_client, "/produce", {"queue": "once", "body": 1, "dedupe_id": "d"}
        )
        assert retry_after_ack.status == 200
        assert (await get(first_client, "/consume?queue=once")).status == 204


async def test_exhausted_message_moves_to_dead_letter_queue(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        settings = {"max_deliveries": 2, "visibility_ms": 50}
        assert (await put(client, "/queues/poison", settings)).status == 200
        message_id = await produce(client, "poison", {"bad": True}, headers={"h": "v"})
        for _ in range(2):
            assert (await get(client, "/consume?queue=poison&wait_ms=10000")).status == 200
        dead_letter = (await get(client, "/consume?queue=poison.dead&wait_ms=15000")).json
        assert dead_letter["source_id"] == message_id
        assert (dead_letter["source"], dead_letter["reason"]) == ("poison", "max_deliveries")
        assert (dead_letter["body"], dead_letter["headers"]) == ({"bad": True}, {"h": "v"})
        stats = (await get(client, "/queues/poison")).json
        assert stats["dead"] == 1
        assert stats["settings"]["max_deliveries"] == 2


async def test_settings_are_validated_and_enforced(cluster: Cluster) -> None:
    async with cluster.client(2) as client:
        first = await put(client, "/queues/loop-a", {"dead_letter": "loop-b"})
        assert first.status == 200
        cycle = await put(client, "/queues/loop-b", {"dead_letter": "loop-a"})
        assert (cycle.status, cycle.json["error"]) == (400, "Dead letter cycle")
        rejection = await put(client, "/queues/loop-b", {"colour": "red"})
        assert (rejection.status, rejection.json["field"]) == (400, "colour")
        limit_reply = await put(client, "/queues/short", {"max_length": 1})
        assert limit_reply.status == 200
        await produce(client, "short", 1)
        reply = await post(client, "/produce", {"queue": "short", "body": 2})
        assert (reply.status, reply.json["error"]) == (429, "Queue is full")
        assert int(reply.headers["retry-after"]) >= 1


async def test_purge_peek_and_delete(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        for n in range(3):
            await produce(client, "browse", n)
        peeked = (await get(client, "/queues/browse/peek?max=2")).json["messages"]
        assert [message["body"] for message in peeked] == [0, 1]
        assert all("receipt" not in message for message in peeked)
        purged = await client.request("DELETE", "/queues/browse/messages")
        assert (purged.status, purged.json["messages"]) == (200, 3)
        assert (await get(client, "/consume?queue=browse")).status == 204
        assert (await client.request("DELETE", "/queues/browse")).status == 200
        assert (await get(client, "/queues/browse")).status == 404


async def test_groups_and_priorities_order_deliveries(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        await produce(client, "ordered", "low", priority=1)
        await produce(client, "ordered", "high", priority=9)
        for n in range(2):
            await produce(client, "ordered", f"g{n}", group_id="g")
        received = (await get(client, "/consume?queue=ordered&max=10")).json["messages"]
        assert [message["body"] for message in received] == ["high", "low", "g0"]
        await post(
            client, "/ack", {"message_id": received[2]["id"], "receipt": received[2]["receipt"]}
        )
        assert (await get(client, "/consume?queue=ordered")).json["body"] == "g1"


async def test_redrive_returns_dead_letters_to_source(cluster: Cluster) -> None:
    async with cluster.client(1) as client:
        await put(client, "/queues/again", {"max_deliveries": 1, "visibility_ms": 50})
        for n in range(3):
            await produce(client, "again", n, priority=n)
        assert len((await get(client, "/consume?queue=again&max=10")).json["messages"]) == 3

        async def all_dead() -> bool:
            return (await get(client, "/queues/again")).json["dead"] == 3

        await until(all_dead, "all messages are dead letters")
        await put(client, "/queues/again", {"max_deliveries": 5, "visibility_ms": 30_000})
        reply = await post(client, "/queues/again/redrive", {})
        assert (reply.status, reply.json["messages"]) == (200, 3)
        redriven = (await get(client, "/consume?queue=again&max=10&wait_ms=5000")).json["messages"]
        assert [message["body"] for message in redriven] == [2, 1, 0]
        assert all("source_id" not in message for message in redriven)

        async def none_dead() -> bool:
            return (await get(client, "/queues/again")).json["dead"] == 0

        await until(none_dead, "no dead letters are left")


async def test_ack_can_fetch_next_message(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        first_id = await produce(client, "next", 1)
        second_id = await produce(client, "next", 2)
        received = (await get(client, "/consume?queue=next")).json
        body = {
            "message_id": received["id"],
            "receipt": received["receipt"],
            "next": {"queue": "next"},
        }
        reply = await post(client, "/ack", body)
        assert (received["id"], reply.json["id"]) == (first_id, second_id)
        body = {"message_id": second_id, "next": {"queue": "next", "max": 3}}
        assert (await post(client, "/ack", body)).status == 204
