"""Tests of the `/stream` WebSocket on three real nodes: operations, credit and invalid frames.

A frame carries one or more items, each of which is a request. The response to an item repeats its
`cid` (correlation ID). Credit is the number of further messages that a subscriber accepts.
"""

from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from queue_support.nodes import owner_of, queue_cluster
from queue_support.stream_client import StreamClient
from testkit.cluster import Cluster, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.asyncio(loop_scope="module"), pytest.mark.full]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with queue_cluster(tmp_path_factory.mktemp("stream")) as cluster:
        yield cluster


async def queue_stats(cluster: Cluster, queue: str) -> dict[str, Any]:
    async with cluster.client(0) as client:
        reply = await client.get(f"/queues/{queue}")
    assert isinstance(reply, Reply)
    assert reply.status == 200, reply
    return reply.json


@pytest.mark.parametrize("owner_offset", [0, 1])
async def test_stream_operations_match_http_on_any_node(
    cluster: Cluster, owner_offset: int
) -> None:
    """The stream connects to the queue's owner, or to the next node, which forwards."""
    queue = f"items-{owner_offset}"
    index = (await owner_of(cluster, queue) + owner_offset) % 3
    async with StreamClient(cluster, index) as stream:
        produced = await stream.request(
            "produce", queue=queue, body={"n": [1, None]}, headers={"h": "é"}
        )
        assert produced["status"] == 201
        assert produced["body"] == {
            "id": produced["body"]["id"],
            "queue": queue,
            "status": "created",
        }
        batch_response = await stream.request(
            "produce", queue=queue, messages=[{"body": 1}, {"body": 2}]
        )
        assert (batch_response["status"], len(batch_response["body"]["ids"])) == (201, 2)
        first = await stream.request("produce", queue=queue, body=3, dedupe_id="once")
        duplicate = await stream.request("produce", queue=queue, body=3, dedupe_id="once")
        assert (first["status"], duplicate["status"], duplicate["body"]["duplicate"]) == (
            201,
            200,
            True,
        )

        await stream.send({"op": "subscribe", "cid": "s", "queue": queue, "credit": 3})
        assert (await stream.response("s"))["status"] == 200
        one, two, three = await stream.messages(3)
        assert (one["body"], one["headers"], one["attempt"]) == ({"n": [1, None]}, {"h": "é"}, 1)
        assert (two["body"], three["body"]) == (1, 2)
        assert (await queue_stats(cluster, queue))["in_flight"] == 3

        ack_response = await stream.request("ack", message_id=one["id"], receipt=one["receipt"])
        assert (ack_response["status"], ack_response["body"]) == (200, {"status": "acknowledged"})
        extended = await stream.request(
            "extend", message_id=two["id"], receipt=two["receipt"], visibility_ms=60_000
        )
        assert extended["status"] == 200
        nacked = await stream.request("nack", message_id=two["id"], receipt=two["receipt"])
        assert nacked["status"] == 200
        await stream.send({"op": "credit", "subscription": "s", "credit": 1})
        (redelivered,) = await stream.messages(1)
        assert (redelivered["id"], redelivered["attempt"]) == (two["id"], 2)
        stale_ack = await stream.request("ack", message_id=two["id"], receipt=two["receipt"])
        assert stale_ack["status"] == 409
        ids = [two["id"], three["id"], "no-such-id"]
        receipts = [redelivered["receipt"], three["receipt"], None]
        batch = await stream.request("ack", message_ids=ids, receipts=receipts)
        assert [result["status"] for result in batch["body"]["results"]] == [
            "acknowledged",
            "acknowledged",
            "not found",
        ]
    counts = await queue_stats(cluster, queue)
    assert (counts["ready"], counts["in_flight"]) == (1, 0)


async def test_pipelined_items_keep_their_order(cluster: Cluster) -> None:
    async with StreamClient(cluster, 0) as stream:
        for attempt in range(5):
            queue = f"many-{attempt}"
            for start in range(0, 600, 200):
                numbers = range(start, start + 200)
                await stream.send(
                    *({"op": "produce", "cid": n, "queue": queue, "body": n} for n in numbers)
                )
            statuses = {(await stream.response(n))["status"] for n in range(600)}
            assert statuses <= {201, 503}
            if statuses != {201}:
                continue
            await stream.send({"op": "subscribe", "cid": queue, "queue": queue, "credit": 600})
            received = await stream.messages(600)
            assert [message["body"] for message in received] == list(range(600))
            break
        else:
            pytest.fail("the owner changed during five attempts in a row")
        await stream.send(
            *(
                {
                    "op": "ack",
                    "cid": f"a{n}",
                    "message_id": message["id"],
                    "receipt": message["receipt"],
                }
                for n, message in enumerate(received)
            )
        )
        assert {(await stream.response(f"a{n}"))["status"] for n in range(600)} == {200}


async def test_delivery_receipt_acks_all_messages_on_any_connection(cluster: Cluster) -> None:
    """A delivery receipt identifies all the messages that were delivered together."""
    index = await owner_of(cluster, "whole")
    async with (
        StreamClient(cluster, index) as stream,
        StreamClient(cluster, index - 1) as other_stream,
    ):
        for start in (0, 30):
            bodies = [{"body": n} for n in range(start, start + 30)]
            produced = await stream.request("produce", queue="whole", messages=bodies)
            assert produced["status"] == 201
        await stream.send({"op": "subscribe", "cid": "s", "queue": "whole", "credit": 40})
        messages = await stream.messages(40)
        (receipt, count), *other_receipts = stream.receipts
        assert (receipt is not None, count, other_receipts) == (True, 40, [])
        # Nack one message so that another consumer receives it, and ack a second one separately.
        await stream.request("nack", message_id=messages[7]["id"], receipt=messages[7]["receipt"])
        await stream.request("ack", message_id=messages[9]["id"], receipt=messages[9]["receipt"])
        await other_stream.send({"op": "subscribe", "cid": "s", "queue": "whole", "credit": 1})
        (redelivered,) = await other_stream.messages(1)
        assert (redelivered["id"], redelivered["attempt"]) == (messages[7]["id"], 2)
        assert other_stream.receipts == [(None, 1)], "a single message has no delivery receipt"
        acked = await other_stream.request("ack", delivery=receipt)
        assert acked["status"] == 409
        assert acked["body"] == {
            "error": "Receipt overtaken by another delivery",
            "overtaken": [redelivered["id"]],
            "acknowledged": 39,
        }
        redelivery_ack = await other_stream.request(
            "ack", message_id=redelivered["id"], receipt=redelivered["receipt"]
        )
        assert redelivery_ack["status"] == 200
        counts = await queue_stats(cluster, "whole")
        assert (counts["ready"], counts["in_flight"]) == (20, 0)
        repeated = await stream.request("ack", delivery=receipt)
        assert (repeated["status"], repeated["body"]) == (200, {"status": "acknowledged"})
        assert receipt is not None
        for invalid in ("", "x", receipt + "0", receipt.replace("-", "-0", 1), receipt[::-1]):
            rejection = await stream.request("ack", delivery=invalid)
            assert (rejection["status"], rejection["body"]["error"]) == (404, "Delivery not found")
        ambiguous_ack = await stream.request("ack", delivery=receipt, message_id=redelivered["id"])
        assert ambiguous_ack["status"] == 400


async def test_deliveries_are_limited_by_credit(cluster: Cluster) -> None:
    async with StreamClient(cluster, 1) as stream:
        await stream.request("produce", queue="credit", messages=[{"body": n} for n in range(20)])
        await stream.send({"op": "subscribe", "cid": 9, "queue": "credit", "credit": 0})
        await stream.send({"op": "credit", "subscription": 9, "credit": 4})
        received = await stream.messages(4)
        # After a full round trip, nothing more has been delivered.
        assert (await stream.request("produce", queue="credit", body="last"))["status"] == 201
        assert not stream.delivered
        assert (await queue_stats(cluster, "credit"))["in_flight"] == 4
        await stream.send({"op": "credit", "subscription": 9, "credit": 2})
        received += await stream.messages(2)
        assert [message["body"] for message in received] == list(range(6))
        response = await stream.request("credit", subscription=9, credit=1000)
        assert response["status"] == 200
        response = await stream.request("credit", subscription=9, credit=1000)
        assert (response["status"], response["body"]["error"]) == (429, "Too much credit")


async def test_delivery_is_deferred_only_while_client_has_backlog(cluster: Cluster) -> None:
    index = await owner_of(cluster, "paced")
    async with StreamClient(cluster, index) as stream:
        await stream.request("produce", queue="paced", messages=[{"body": n} for n in range(20)])
        await stream.send({"op": "subscribe", "cid": "s", "queue": "paced", "credit": 4})
        unacked = await stream.messages(4)
        await stream.response("s")
        credit = {"op": "credit", "subscription": "s", "credit": 1}

        def ack_item(message: dict[str, Any]) -> dict[str, Any]:
            receipt = message["receipt"]
            return {"op": "ack", "cid": "a", "message_id": message["id"], "receipt": receipt}

        # The client still holds three messages, so the next one comes with the ack's response.
        await stream.send(ack_item(unacked.pop(0)), credit)
        assert (await stream.response("a"))["status"] == 200
        assert [message["body"] for message in stream.delivered] == [4]
        unacked += await stream.messages(1)
        # The client holds only one message, so deliveries do not wait for the acks.
        await stream.send(credit, credit, *(ack_item(unacked.pop(0)) for _ in range(3)), credit)
        unacked += await stream.messages(2)
        # The remaining credit is used without any further item from the client.
        unacked += await stream.messages(1)
        assert [message["body"] for message in unacked] == [4, 5, 6, 7]
        # Without an ack in flight, a delivery is not deferred.
        await stream.response("a")
        await stream.send(credit)
        assert [message["body"] for message in await stream.messages(1)] == [8]


async def test_closing_connection_cancels_subscription(
    cluster: Cluster,
) -> None:
    async with StreamClient(cluster, 0) as stream:
        await stream.send({"op": "subscribe", "cid": 1, "queue": "gone", "credit": 5})
        await stream.response(1)

        async def is_waiting() -> bool:
            async with cluster.client(0) as client:
                reply = await client.get("/queues/gone")
            assert isinstance(reply, Reply)
            return reply.status == 200 and reply.json["waiting_consumers"] == 1

        async def is_not_waiting() -> bool:
            return not await is_waiting()

        async with cluster.client(0) as client:
            await client.request("PUT", "/queues/gone", body=b"{}")
        await until(is_waiting, "the subscription is waiting")
    await until(is_not_waiting, "the subscription is gone")
    async with cluster.client(1) as client:
        await client.post("/produce", {"queue": "gone", "body": 1})
        reply = await client.get("/consume?queue=gone")
        assert isinstance(reply, Reply)
        assert (reply.status, reply.json["attempt"]) == (200, 1)


async def test_release_does_not_count_as_attempt(cluster: Cluster) -> None:
    async with StreamClient(cluster, 2) as stream:
        await stream.request("produce", queue="back", body="x")
        await stream.send({"op": "subscribe", "cid": "s", "queue": "back", "credit": 1})
        (message,) = await stream.messages(1)
        delivery = {"message_id": message["id"], "receipt": message["receipt"]}
        assert (await stream.request("release", **delivery))["status"] == 200
        await stream.send({"op": "credit", "subscription": "s", "credit": 1})
        (redelivered,) = await stream.messages(1)
        assert redelivered["attempt"] == 1
        assert (await stream.request("unsubscribe", subscription="s"))["status"] == 200
        assert (await stream.request("unsubscribe", subscription="s"))["status"] == 404


@pytest.mark.parametrize(
    ("frame", "error"),
    [
        ("{", "Invalid JSON"),
        ("[1]", "Invalid JSON"),
        ("7", "Invalid JSON"),
        ('{"op":"fly","cid":1}', "Invalid field"),
        ('{"cid":1}', "Missing field"),
        ('{"op":"produce","cid":1,"queue":"q"}', "Missing field"),
        ('{"op":"produce","cid":1,"queue":"q","body":1,"bogus":1}', "Unknown field"),
        ('{"op":"produce","cid":1,"queue":"","body":1}', "Invalid field"),
        ('{"op":"produce","cid":1,"queue":"q","body":' + "[" * 99 + "]" * 99 + "}", "JSON nested"),
        (
            '{"op":"produce","cid":1,"queue":"q","body":' + "[" * 5000 + "]" * 5000 + "}",
            "JSON nested",
        ),
        ('{"op":"produce","cid":1,"queue":"q","body":NaN}', "Invalid JSON"),
        ('{"op":"produce","cid":-1,"queue":"q","body":1}', "Invalid field"),
        ('{"op":"ack","cid":1}', "Missing field"),
        ('{"op":"ack","cid":1,"message_ids":["a"],"receipts":[null,null]}', "Invalid field"),
        ('{"op":"nack","cid":1,"message_id":"never"}', "Message not found"),
        ('{"op":"subscribe","queue":"q"}', "Missing field"),
        ('{"op":"credit","cid":1,"subscription":5,"credit":1}', "No such subscription"),
        ('{"op":"credit","cid":1,"subscription":5,"credit":100000}', "Invalid field"),
        ("[" + ",".join(['{"op":"credit","subscription":1,"credit":0}'] * 1001) + "]", "Too many"),
    ],
)
async def test_invalid_frame_gets_error_response(cluster: Cluster, frame: str, error: str) -> None:
    async with StreamClient(cluster, 0) as stream:
        await stream.ws.send_str(frame)
        while not (stream.anonymous_errors or stream.responses):
            assert await stream.read_frame()
        (response, *_) = [*stream.anonymous_errors, *stream.responses.values()]
        assert 400 <= response["status"] < 500
        assert response["body"]["error"].startswith(error), response
        stream.responses.clear()
        stream.anonymous_errors.clear()
        assert (await stream.request("produce", queue="after", body=1))["status"] == 201


async def test_invalid_item_does_not_affect_rest_of_frame(cluster: Cluster) -> None:
    async with StreamClient(cluster, 0) as stream:
        await stream.send(
            {"op": "produce", "cid": "a", "queue": "mixed", "body": 1},
            {"op": "produce", "cid": "b", "queue": "mixed", "body": 1, "priority": 77},
            {"op": "produce", "cid": "c", "queue": "mixed", "body": 1},
        )
        assert [(await stream.response(cid))["status"] for cid in "abc"] == [201, 400, 201]


async def test_binary_and_oversized_frames_close_with_a_code(cluster: Cluster) -> None:
    async with StreamClient(cluster, 0) as stream:
        await stream.ws.send_bytes(b"{}")
        assert not await stream.read_frame()
        assert stream.ws.close_code == aiohttp.WSCloseCode.UNSUPPORTED_DATA
    async with StreamClient(cluster, 0) as stream:
        await stream.ws.send_str('{"op":"produce","cid":1,"body":"' + "x" * (1 << 20) + '"}')
        assert not await stream.read_frame()
        assert stream.ws.close_code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG


async def test_foreign_origin_and_plain_get_are_rejected(cluster: Cluster) -> None:
    with pytest.raises(aiohttp.WSServerHandshakeError) as rejection:
        async with StreamClient(cluster, 0, Origin="http://evil.example"):
            pass
    assert rejection.value.status == 403
    own_origin = {"Origin": f"http://{cluster.views[0].bind()}"}
    async with StreamClient(cluster, 0, **own_origin) as stream:
        assert (await stream.request("produce", queue="own", body=1))["status"] == 201
    async with cluster.client(0) as client:
        reply = await client.get("/stream")
    assert isinstance(reply, Reply)
    assert (reply.status, reply.json["error"]) == (426, "WebSocket upgrade required")
