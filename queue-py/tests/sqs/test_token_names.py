"""Tests that a token with name patterns reaches no other queue or topic, through any API."""

import asyncio
import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import boto3
import pytest
from botocore.exceptions import ClientError

from message_queue import QueueClient, Refused
from queue_support.sqs_clients import KEY, SECRET, call, queue_arn, sqs_client, sqs_cluster
from queue_support.stream_client import DEADLINE_S, StreamClient
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]
OTHER_TOPIC_ARN = "arn:aws:sns:eu-west-1:000000000000:bank"


def write_tokens(directory: Path, revocable_names: list[str]) -> None:
    entries = [
        {
            "name": "key",
            "right": "admin",
            "access_key": KEY,
            "secret_key": SECRET,
            "names": ["shop-*"],
        },
        *(
            {"name": name, "right": "admin", "sha256": hashlib.sha256(name.encode()).hexdigest()}
            | names
            for name, names in (
                ("ops", {}),
                ("shop", {"names": ["shop-*"]}),
                ("temp", {"names": revocable_names}),
            )
        ),
    ]
    (directory / "tokens.json").write_text(json.dumps(entries), "utf-8")


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("names")


@pytest.fixture(scope="module")
def cluster(root: Path) -> Iterator[Cluster]:
    write_tokens(root, ["temp"])
    with sqs_cluster(root, 3, f"--tokens_file={root / 'tokens.json'}", token="ops") as cluster:
        for queue in ("bank", "shop-a", "shop-b"):
            call(cluster, "ops", "PUT", f"/queues/{queue}", {"dead_letter": "shop-dead"})
            for topic in ("bank", "shop-events"):
                call(cluster, "ops", "PUT", f"/topics/{topic}/subscriptions/{queue}")
        call(cluster, "ops", "PUT", "/queues/shop-dead", {})
        yield cluster


def lease_other_message(cluster: Cluster) -> dict[str, str]:
    """Lease a message of the queue `bank`, and return the fields that settle it."""
    call(cluster, "ops", "DELETE", "/queues/bank/messages")
    call(cluster, "ops", "POST", "/produce", {"queue": "bank", "body": 1})
    _, message = call(cluster, "ops", "GET", "/consume?queue=bank")
    return {"message_id": message["id"], "receipt": message["receipt"]}


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/produce", {"queue": "bank", "body": 1}),
        ("GET", "/consume?queue=bank", None),
        ("POST", "/ack", {"message_id": "x", "next": {"queue": "bank"}}),
        ("GET", "/queues/bank", None),
        ("PUT", "/queues/bank", {}),
        ("PUT", "/queues/shop-a", {"dead_letter": "bank"}),
        ("DELETE", "/queues/bank", None),
        ("GET", "/queues/bank/peek", None),
        ("DELETE", "/queues/bank/messages", None),
        ("DELETE", "/queues/bank/messages/x", None),
        ("POST", "/queues/bank/redrive", {"id": "x"}),
        ("POST", "/queues/shop-dead/redrive", {"id": "x"}),
        ("POST", "/queues/bank/redrive", None),
        ("POST", "/queues/shop-dead/redrive", None),
        ("GET", "/ring?queue=bank", None),
        ("POST", "/publish", {"topic": "bank", "body": 1}),
        ("GET", "/topics/bank", None),
        ("PUT", "/topics/bank", None),
        ("DELETE", "/topics/bank", None),
        ("PUT", "/topics/bank/subscriptions/shop-a", None),
        ("PUT", "/topics/shop-events/subscriptions/bank", None),
        ("DELETE", "/topics/shop-events/subscriptions/bank", None),
        ("GET", "/metrics?format=prometheus", None),
        ("POST", "/admin/leave", {"addr": "127.0.0.1:1"}),
        ("GET", "/admin/backup", None),
        ("POST", "/admin/restore", {}),
    ],
)
def test_route_rejects_other_names(cluster: Cluster, method: str, path: str, body: object) -> None:
    assert call(cluster, "shop", method, path, body)[0] == 403


def test_listings_show_only_permitted_names(cluster: Cluster) -> None:
    for path in ("/queues", "/overview", "/topics", "/topics/shop-events"):
        assert "bank" in json.dumps(call(cluster, "ops", "GET", path))
        text = json.dumps(call(cluster, "shop", "GET", path))
        assert ("shop-a" in text, "bank" in text) == (True, False), path
    _, topic = call(cluster, "shop", "GET", "/topics/shop-events")
    assert (topic["hidden_subscriptions"], topic["hidden_pending"]) == (1, 0)
    _, page = call(cluster, "shop", "GET", "/queues?most=1")
    assert ([row["queue"] for row in page["queues"]], page["next"]) == (["shop-a"], "shop-a")


def test_responses_without_a_token_reveal_no_name(cluster: Cluster) -> None:
    """The responses do not depend on whether the queue or topic in a request exists."""

    def fetch(path: str) -> tuple[int, str]:
        try:
            response = urlopen(cluster.urls[0] + path, timeout=DEADLINE_S)  # noqa: S310
        except HTTPError as error:
            response = error
        with response:
            return response.status, re.sub(
                "<RequestId>.*</RequestId>", "", response.read().decode()
            )

    for path in ("/healthz", "/readyz", "/", "/docs", "/openapi.json"):
        status, text = fetch(path)
        assert (status, "bank" in text) == (200, False), path
    for path in ("/status", "/metrics", "/nodes", "/overview", "/ring", "/events", "/topics"):
        assert fetch(path)[0] == 401, path
    for template in (
        "/queues/{}",
        "/topics/{}",
        "/consume?queue={}&forward=false",
        "/?Action=ListQueues&QueueNamePrefix={}",
        "/?Action=GetQueueUrl&QueueName={}",
        "/000000000000/{}?Action=GetQueueAttributes",
    ):
        assert fetch(template.format("bank")) == fetch(template.format("none")), template


async def test_message_of_another_queue_cannot_be_settled_by_its_id(cluster: Cluster) -> None:
    fields = lease_other_message(cluster)
    extras: dict[str, dict[str, int]] = {"ack": {}, "nack": {}, "extend": {"visibility_ms": 0}}
    for node in range(3):
        for op, extra in extras.items():
            assert call(cluster, "shop", "POST", f"/{op}", fields | extra, node)[0] == 404
        _, result = call(
            cluster, "shop", "POST", "/ack", {"message_ids": [fields["message_id"]] * 2}, node
        )
        assert {item["status"] for item in result["results"]} == {"not found"}
        async with StreamClient(cluster, node, Authorization="Bearer shop") as stream:
            for op, extra in (extras | {"release": {}}).items():
                assert (await stream.request(op, **fields, **extra))["status"] == 404
    assert call(cluster, "ops", "GET", "/queues/bank")[1]["in_flight"] == 1


async def test_stream_rejects_other_names_and_serves_its_own(cluster: Cluster) -> None:
    async with StreamClient(cluster, 0, Authorization="Bearer shop") as stream:
        items: dict[str, dict[str, object]] = {
            "produce": {"queue": "bank", "body": 1},
            "publish": {"topic": "bank", "body": 1},
            "subscribe": {"queue": "bank"},
            "revoke": {"queue": "bank", "consumer": 1, "received": 0},
        }
        for op, fields in items.items():
            assert (await stream.request(op, **fields))["status"] == 403
    async with QueueClient(cluster.urls, token="shop") as client, asyncio.timeout(DEADLINE_S):
        assert await client.subscriptions("shop-events") == {"shop-a": None, "shop-b": None}
        assert (await client.publish("shop-events", "hello")).copies == 3
        async with aclosing(client.consume("shop-b")) as messages, await anext(messages) as message:
            assert (message.body, message.topic) == ("hello", "shop-events")


async def test_open_stream_loses_a_name_when_the_tokens_file_changes(
    cluster: Cluster, root: Path
) -> None:
    async with QueueClient(cluster.urls, token="temp") as client, asyncio.timeout(DEADLINE_S):
        await client.produce("temp", 1)
        messages = client.consume("temp")
        await (await anext(messages)).ack()
        write_tokens(root, ["something-else"])
        with pytest.raises(Refused, match="403"):
            await anext(messages)


def test_signature_covers_the_prefix_that_a_proxy_has_removed(cluster: Cluster) -> None:
    def remove_prefix(request: Any, **_: object) -> None:
        request.url = request.url.replace("/mq/", "/")
        request.headers["X-Forwarded-Prefix"] = "/mq"

    sqs = sqs_client(f"{cluster.urls[0]}/mq/")
    sqs.meta.events.register("before-send", remove_prefix)
    url = sqs.get_queue_url(QueueName="shop-a")["QueueUrl"]
    assert url == f"{cluster.urls[0]}/mq/000000000000/shop-a"


def test_sqs_and_sns_reject_other_names(cluster: Cluster) -> None:
    sqs, sns = sqs_client(cluster.urls[0]), boto3.client("sns", endpoint_url=cluster.urls[0])
    policy = json.dumps({"deadLetterTargetArn": queue_arn("bank")})
    own_topic = sns.create_topic(Name="shop-events")["TopicArn"]
    other: dict[str, str] = {"QueueUrl": "bank"}
    handle = {"ReceiptHandle": "x"}
    calls: list[tuple[Any, dict[str, Any]]] = [
        (sqs.create_queue, {"QueueName": "bank"}),
        (sqs.create_queue, {"QueueName": "shop-c", "Attributes": {"RedrivePolicy": policy}}),
        (sqs.get_queue_url, {"QueueName": "bank"}),
        (sqs.send_message, other | {"MessageBody": "a"}),
        (sqs.send_message_batch, other | {"Entries": [{"Id": "a", "MessageBody": "a"}]}),
        (sqs.delete_message, other | handle),
        (sqs.delete_message_batch, other | {"Entries": [{"Id": "a"} | handle]}),
        (sqs.change_message_visibility, other | handle | {"VisibilityTimeout": 0}),
        (sqs.change_message_visibility_batch, other | {"Entries": [{"Id": "a"} | handle]}),
        (sqs.set_queue_attributes, other | {"Attributes": {}}),
        (sqs.tag_queue, other | {"Tags": {"a": "b"}}),
        (sqs.untag_queue, other | {"TagKeys": ["a"]}),
        *(
            (action, other)
            for action in (
                sqs.receive_message,
                sqs.get_queue_attributes,
                sqs.list_queue_tags,
                sqs.list_dead_letter_source_queues,
                sqs.purge_queue,
                sqs.delete_queue,
            )
        ),
        (sqs.list_message_move_tasks, {"SourceArn": queue_arn("bank")}),
        (sqs.start_message_move_task, {"SourceArn": queue_arn("shop-dead")}),
        (
            sqs.start_message_move_task,
            {"SourceArn": queue_arn("shop-dead"), "DestinationArn": queue_arn("bank")},
        ),
        (sns.create_topic, {"Name": "bank"}),
        (sns.publish, {"TopicArn": OTHER_TOPIC_ARN, "Message": "a"}),
        (
            sns.subscribe,
            {"TopicArn": OTHER_TOPIC_ARN, "Protocol": "sqs", "Endpoint": queue_arn("shop-a")},
        ),
        (sns.subscribe, {"TopicArn": own_topic, "Protocol": "sqs", "Endpoint": queue_arn("bank")}),
        (sns.delete_topic, {"TopicArn": OTHER_TOPIC_ARN}),
    ]
    for action, arguments in calls:
        with pytest.raises(ClientError, match="no access to"):
            action(**arguments)
    for listing in (
        sqs.list_queues()["QueueUrls"],
        sqs.list_dead_letter_source_queues(QueueUrl="shop-dead")["queueUrls"],
        sns.list_topics()["Topics"],
        sns.list_subscriptions()["Subscriptions"],
    ):
        assert ("shop-" in str(listing), "bank" in str(listing)) == (True, False)


def test_events_do_not_name_other_queues(tmp_path: Path) -> None:
    write_tokens(tmp_path, ["temp"])
    flags = f"--tokens_file={tmp_path / 'tokens.json'}", "--log_level=lecture"
    with sqs_cluster(tmp_path, 1, *flags, token="ops") as cluster:
        streams = [
            urlopen(  # noqa: S310
                Request(cluster.url(0, "/events"), None, {"Authorization": f"Bearer {token}"}),  # noqa: S310
                timeout=20,
            )
            for token in ("ops", "shop")
        ]
        with streams[0] as everything, streams[1] as limited:
            for stream in streams:
                stream.readline()  # The first line shows that the stream is subscribed.
            for _ in range(2):  # A commit names the queue only if the queue already exists.
                call(cluster, "ops", "POST", "/produce", {"queue": "bank", "body": 1})
            assert any(b"bank" in line for line in everything)
            asyncio.run(cluster.nodes[0].terminate())
            assert b"bank" not in limited.read()
