"""Tests of what each right of a token permits, through every API."""

import asyncio
import hashlib
import json
from collections.abc import Iterator
from contextlib import aclosing
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError

from message_queue import QueueClient, Refused
from queue_support.sqs_clients import SECRET, call, queue_arn, sqs_cluster
from queue_support.stream_client import DEADLINE_S, StreamClient
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]
RIGHTS = ("read", "send", "receive", "write", "admin")
SENDERS, RECEIVERS = {"send", "write", "admin"}, {"receive", "write", "admin"}
DECLARATIONS = {
    "queues": {"emails": {}, "adopted": {}},
    "topics": {"events": {"subscriptions": {"audit": {}}}},
}
TOPIC_ARN = "arn:aws:sns:eu-west-1:000000000000:events"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    root = tmp_path_factory.mktemp("rights")
    tokens = [
        {"name": right, "right": right, **credentials}
        for right in RIGHTS
        for credentials in (
            {"sha256": hashlib.sha256(right.encode()).hexdigest()},
            {"access_key": right, "secret_key": SECRET},
        )
    ]
    (root / "tokens.json").write_text(json.dumps(tokens), "utf-8")
    (root / "queues.json").write_text(json.dumps(DECLARATIONS), "utf-8")
    flags = "--tokens_file=tokens.json", "--queues_file=queues.json"
    with sqs_cluster(root, 1, *flags, token="admin") as cluster:
        yield cluster


def aws(cluster: Cluster, service: str, right: str) -> Any:
    return boto3.client(
        service, endpoint_url=cluster.urls[0], aws_access_key_id=right, aws_secret_access_key=SECRET
    )


def test_http_routes_need_their_right(cluster: Cluster) -> None:
    call(cluster, "send", "POST", "/produce", {"queue": "q", "body": 1})
    delivery = call(cluster, "receive", "GET", "/consume?queue=q")[1]
    message = {"message_id": delivery["id"], "receipt": delivery["receipt"]}
    for permitted, *request in (
        (SENDERS, "POST", "/produce", {"queue": "q", "body": 1}),
        (SENDERS, "POST", "/publish", {"topic": "events", "body": 1}),
        (RECEIVERS, "GET", "/consume?queue=q"),
        (RECEIVERS, "POST", "/extend", {**message, "visibility_ms": 1000}),
        (RECEIVERS, "POST", "/nack", message),
        (RECEIVERS, "POST", "/ack", message),
        (RECEIVERS, "PUT", "/topics/events/subscriptions/q"),
        (RECEIVERS, "DELETE", "/topics/events/subscriptions/q"),
        (RECEIVERS | {"read"}, "GET", "/queues/q/peek"),
        (set(RIGHTS), "GET", "/queues"),
        (set(RIGHTS), "GET", "/metrics"),
        ({"write", "admin"}, "PUT", "/topics/events"),
        ({"admin"}, "PUT", "/queues/q", {}),
        ({"admin"}, "DELETE", "/topics/other"),
    ):
        statuses = {right: call(cluster, right, *request)[0] for right in RIGHTS}
        assert {right for right in RIGHTS if statuses[right] != 403} == permitted, request
        assert max(statuses[right] for right in permitted) < 300, request


async def test_python_client_can_only_send_or_only_receive(cluster: Cluster) -> None:
    async with (
        QueueClient(cluster.urls, token="send") as sender,
        QueueClient(cluster.urls, token="receive") as receiver,
        asyncio.timeout(DEADLINE_S),
    ):
        await receiver.subscribe("events", "billing")
        await sender.publish("events", 1)
        message_id = str(await sender.produce("billing", 2))
        for attempt in (
            lambda: receiver.produce("billing", 3),
            lambda: receiver.publish("events", 3),
            lambda: anext(sender.consume("billing")),
        ):
            with pytest.raises(Refused, match="403"):
                await attempt()
        async with StreamClient(cluster, 0, Authorization="Bearer send") as stream:
            for op in ("ack", "nack"):
                assert (await stream.request(op, message_id=message_id))["status"] == 403
        async with aclosing(receiver.consume("billing")) as messages:
            received = [await anext(messages) for _ in range(2)]
            for message in received:
                await message.ack()
        assert sorted(message.body for message in received) == [1, 2]


@pytest.mark.parametrize("right", ["read", "send", "receive", "write"])
def test_sqs_and_sns_actions_need_their_right(cluster: Cluster, right: str) -> None:
    sqs, sns = aws(cluster, "sqs", right), aws(cluster, "sns", right)
    subscription = {"TopicArn": TOPIC_ARN, "Protocol": "sqs", "Endpoint": queue_arn("emails")}
    for permitted, action, parameters in (
        (SENDERS, sqs.send_message, {"QueueUrl": "emails", "MessageBody": "1"}),
        (SENDERS, sns.publish, {"TopicArn": TOPIC_ARN, "Message": "1"}),
        (RECEIVERS, sqs.receive_message, {"QueueUrl": "emails"}),
        (RECEIVERS, sns.subscribe, subscription),
        (RIGHTS, sqs.get_queue_url, {"QueueName": "emails"}),
        ({"write"}, sqs.create_queue, {"QueueName": f"new-{right}"}),
    ):
        if right in permitted:
            action(**parameters)
            continue
        with pytest.raises(ClientError) as raised:
            action(**parameters)
        assert raised.value.response["ResponseMetadata"]["HTTPStatusCode"] == 403


@pytest.mark.parametrize("queue", ["emails", "audit"])
def test_write_key_cannot_change_a_declared_queue_by_creating_it(
    cluster: Cluster, queue: str
) -> None:
    sqs = aws(cluster, "sqs", "write")
    settings = call(cluster, "read", "GET", f"/queues/{queue}")[1]["settings"]
    with pytest.raises(sqs.exceptions.QueueNameExists):
        sqs.create_queue(QueueName=queue, Attributes={"MessageRetentionPeriod": "60"})
    sqs.create_queue(QueueName=queue, Attributes={"VisibilityTimeout": "30"}, tags={"a": "b"})
    assert call(cluster, "read", "GET", f"/queues/{queue}")[1]["settings"] == settings


def test_write_key_cannot_limit_a_declared_topic_by_creating_it(cluster: Cluster) -> None:
    sns = aws(cluster, "sns", "write")
    with pytest.raises(sns.exceptions.InvalidParameterException):
        sns.create_topic(Name="events", Attributes={"MaximumMessageSize": "1024"})
    sns.publish(TopicArn=sns.create_topic(Name="events")["TopicArn"], Message="x" * 2000)


def test_creating_sets_attributes_for_an_admin_or_after_a_first_message(cluster: Cluster) -> None:
    call(cluster, "send", "POST", "/produce", {"queue": "implicit", "body": 1})
    for right, queue, limit in (("admin", "adopted", 5), ("write", "implicit", None)):
        aws(cluster, "sqs", right).create_queue(
            QueueName=queue, Attributes={"VisibilityTimeout": "7"}
        )
        settings = call(cluster, "read", "GET", f"/queues/{queue}")[1]["settings"]
        assert (settings["visibility_ms"], settings["max_deliveries"]) == (7000, limit)


@pytest.mark.parametrize("right", ["send", "receive", "write"])
def test_request_that_changes_nothing_needs_no_further_right(cluster: Cluster, right: str) -> None:
    name = f"repeated-{right}"
    topic = TOPIC_ARN.replace("events", name)
    clients = {
        (service, key): aws(cluster, service, key)
        for service in ("sqs", "sns")
        for key in (right, "admin")
    }
    for service, action, parameters in (
        ("sqs", "create_queue", {"QueueName": name, "tags": {"a": "1"}}),
        ("sqs", "tag_queue", {"QueueUrl": name, "Tags": {"a": "2"}}),
        ("sqs", "untag_queue", {"QueueUrl": name, "TagKeys": ["a"]}),
        ("sqs", "set_queue_attributes", {"QueueUrl": name, "Attributes": {"DelaySeconds": "1"}}),
        ("sqs", "set_queue_attributes", {"QueueUrl": name, "Attributes": {"KmsMasterKeyId": "k"}}),
        ("sns", "create_topic", {"Name": name}),
        ("sns", "tag_resource", {"ResourceArn": topic, "Tags": [{"Key": "a", "Value": "1"}]}),
        ("sns", "untag_resource", {"ResourceArn": topic, "TagKeys": ["a"]}),
        (
            "sns",
            "set_topic_attributes",
            {"TopicArn": topic, "AttributeName": "DisplayName", "AttributeValue": "a"},
        ),
    ):
        if not (right == "write" and action.startswith("create")):
            with pytest.raises(ClientError) as raised:
                getattr(clients[service, right], action)(**parameters)
            assert raised.value.response["ResponseMetadata"]["HTTPStatusCode"] == 403, action
        for key in ("admin", right):
            getattr(clients[service, key], action)(**parameters)


def test_subscribing_creates_a_topic_that_a_sender_can_declare_but_not_change(
    cluster: Cluster,
) -> None:
    assert call(cluster, "receive", "PUT", "/topics/early/subscriptions/q")[0] == 200
    sns = aws(cluster, "sns", "send")
    sns.create_topic(Name="early")
    with pytest.raises(sns.exceptions.AuthorizationErrorException):
        sns.create_topic(Name="early", Attributes={"DisplayName": "a"})
    assert call(cluster, "read", "GET", "/topics/early")[1]["attributes"] == {}
