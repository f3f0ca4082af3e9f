"""Tests that a queue's own rules apply, however its messages and settings reach it."""

import hashlib
import json
from collections.abc import Iterator
from typing import Any

import boto3
import pytest

from queue_support.sqs_clients import native_request, queue_arn, sqs_client, sqs_cluster
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]
ARN_PREFIX = "arn:aws:sns:eu-west-1:000000000000:"
DECLARATIONS = {
    "queues": {
        "limit": {"max_deliveries": 2, "sqs": {}},
        "target": {"dead_letter": "failed", "sqs": {}},
    },
    "topics": {"events": {"subscriptions": {"raw.fifo": {}, "wrapped.fifo": {"envelope": True}}}},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    root = tmp_path_factory.mktemp("rules")
    (root / "queues.json").write_text(json.dumps(DECLARATIONS), "utf-8")
    with sqs_cluster(root, 1, "--queues_file=queues.json") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def sns(cluster: Cluster) -> Any:
    return boto3.client("sns", endpoint_url=cluster.urls[0])


@pytest.fixture(scope="module")
def sqs(cluster: Cluster) -> Any:
    return sqs_client(cluster.urls[0])


def receive(sqs: Any, queue: str, **options: object) -> Any:
    response = sqs.receive_message(
        QueueUrl=queue, AttributeNames=["All"], WaitTimeSeconds=20, **options
    )
    return response["Messages"][0]


def subscribe_to_fifo_topic(sns: Any, sqs: Any, topic: str, queue: str) -> str:
    attributes = {"FifoTopic": "true", "ContentBasedDeduplication": "true"}
    arn = sns.create_topic(Name=topic, Attributes=attributes)["TopicArn"]
    sqs.create_queue(QueueName=queue, Attributes={"FifoQueue": str(queue.endswith(".fifo"))})
    sns.subscribe(TopicArn=arn, Protocol="sqs", Endpoint=queue_arn(queue))
    return arn


def test_fifo_queue_orders_the_groups_of_a_standard_topic(sns: Any, sqs: Any) -> None:
    for text, group in (("1", "g"), ("2", "g"), ("3", "h")):
        sns.publish(TopicArn=ARN_PREFIX + "events", Message=text, MessageGroupId=group)
    for queue in ("raw.fifo", "wrapped.fifo"):
        first, other = receive(sqs, queue), receive(sqs, queue)
        assert [message["Attributes"]["MessageGroupId"] for message in (first, other)] == ["g", "h"]
        sqs.delete_message(QueueUrl=queue, ReceiptHandle=first["ReceiptHandle"])
        assert receive(sqs, queue)["Attributes"]["MessageGroupId"] == "g"


def test_standard_queue_does_not_order_the_groups_of_a_fifo_topic(sns: Any, sqs: Any) -> None:
    topic = subscribe_to_fifo_topic(sns, sqs, "parallel.fifo", "parallel")
    for text in "1234":
        sns.publish(TopicArn=topic, Message=text, MessageGroupId="g")
    messages = [receive(sqs, "parallel", VisibilityTimeout=600) for _ in range(4)]
    assert [json.loads(message["Body"])["Message"] for message in messages] == list("1234")
    assert {message["Attributes"]["MessageGroupId"] for message in messages} == {"g"}


def test_natively_subscribed_queue_orders_groups_unless_it_is_an_sqs_queue(
    cluster: Cluster, sns: Any, sqs: Any
) -> None:
    topic = subscribe_to_fifo_topic(sns, sqs, "mixed.fifo", "mixed.fifo")
    sqs.create_queue(QueueName="standard")
    for queue in ("standard", "plain"):
        native_request(cluster.url(0, f"/topics/mixed.fifo/subscriptions/{queue}"), {}, "PUT")
    sns.publish(TopicArn=topic, Message="1", MessageGroupId="g")
    for queue, group_id in (("standard", None), ("plain", "g")):
        message = native_request(cluster.url(0, f"/consume?queue={queue}&wait_ms=15000"))
        assert message.get("group_id") == group_id


def test_duplicate_publish_returns_the_id_that_subscribers_see(sns: Any, sqs: Any) -> None:
    topic = subscribe_to_fifo_topic(sns, sqs, "ids.fifo", "ids.fifo")
    first = sns.publish(TopicArn=topic, Message="a", MessageGroupId="a")["MessageId"]
    assert sns.publish(TopicArn=topic, Message="a", MessageGroupId="a")["MessageId"] == first
    entries = [
        {"Id": f"n{index}", "Message": text, "MessageGroupId": text}
        for index, text in enumerate("bab")
    ]
    results = sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)["Successful"]
    second = results[0]["MessageId"]
    assert [result["MessageId"] for result in results] == [second, first, second]
    assert first != second
    for text, message_id in (("a", first), ("b", second)):
        message = receive(sqs, "ids.fifo")
        assert json.loads(message["Body"])["MessageId"] == message_id
        digest = hashlib.sha256(text.encode()).hexdigest()
        assert message["Attributes"]["MessageDeduplicationId"] == digest


def test_one_half_of_dead_lettering_gets_the_default_for_the_other(
    cluster: Cluster, sqs: Any
) -> None:
    for queue, changes in (
        ("later", {"max_deliveries": 2}),
        ("later-target", {"dead_letter": "x"}),
    ):
        sqs.create_queue(QueueName=queue)
        native_request(cluster.url(0, f"/queues/{queue}"), changes, "PUT")
    for queue, deliveries, target in (
        ("limit", 2, "limit.dead"),
        ("later", 2, "later.dead"),
        ("target", 5, "failed"),
        ("later-target", 5, "x"),
    ):
        sqs.send_message(QueueUrl=queue, MessageBody=queue)
        for _ in range(deliveries):
            receive(sqs, queue, VisibilityTimeout=0)
        assert "Messages" not in sqs.receive_message(QueueUrl=queue, WaitTimeSeconds=1)
        letter = native_request(cluster.url(0, f"/consume?queue={target}&wait_ms=15000"))
        assert (letter["body"], letter["deliveries"]) == (queue, deliveries)


def test_disabled_dead_lettering_stays_disabled(cluster: Cluster) -> None:
    for changes in ({"dead_letter": None}, {"max_deliveries": 2}):
        settings = native_request(cluster.url(0, "/queues/native"), changes, "PUT")["settings"]
        assert settings["dead_letter"] is None
