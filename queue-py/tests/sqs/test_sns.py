"""Tests of the SNS API with boto3 and with Celery's broadcast, on three real nodes.

moto's own SNS tests run outside CI. To repeat that run, prepare moto as test_sqs_parity.py
describes, and run `test_publishing.py`, `test_publish_batch.py`, `test_subscriptions.py` and
`test_topics.py`. Deselect `test_publish_sms` and `test_publish_to_http`. Of the others, 43 fail:

* 17 need HTTP, email or SMS, or confirm a subscription.
* 9 expect another error text or code, for example for a malformed ARN.
* 6 need IAM, regions or AWS Config.
* 4 expect filters to round numbers.
* 2 subscribe a queue that does not exist.
* 1 expects the topic to report a KMS key.
* 4 expect a limit of 256 KiB, a numeric page token, moto's default `DeliveryPolicy`, or that an
  invalid batch ID is accepted.
"""

import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from uuid import UUID

import boto3
import pytest
from botocore import xform_name
from botocore.config import Config
from botocore.exceptions import ClientError

from queue_support.sqs_clients import (
    CELERY_TIMEOUT_S,
    KEY,
    celery_worker,
    native_request,
    queue_arn,
    sqs_client,
    sqs_cluster,
)
from testkit.cluster import Cluster, until_blocking

pytestmark = [pytest.mark.cluster, pytest.mark.full]
BROADCAST_WORKER = """
import os
from celery import Celery
from celery.signals import worker_ready
from kombu.common import Broadcast

everyone = Broadcast("everyone")
app = Celery("worker", broker="sqs://{key}:any@{address}")
app.conf.update(
    broker_transport_options=dict(
        is_secure=False, supports_fanout=True, wait_time_seconds=1, polling_interval=0.1
    ),
    task_queues=[everyone], task_ignore_result=True,
    worker_enable_remote_control=False,
)

@app.task
def reload(text):
    with open(f"done-{{os.getpid()}}", "w", encoding="utf-8") as done:
        done.write(text)

@worker_ready.connect
def send_when_all_are_ready(**_):
    open(f"ready-{{os.getpid()}}", "w").close()
    if sum(name.startswith("ready-") for name in os.listdir()) == 2:
        reload.apply_async(("é",), queue="everyone", declare=[everyone.exchange])
"""
DECLARED_TOPICS = {
    "declared.fifo": {
        "sns": {"ContentBasedDeduplication": True, "FifoThroughputScope": "MessageGroup"},
        "subscriptions": {"declared.fifo": {"filter": {"$body": {"matches": {"n": [1, 2]}}}}},
    }
}
SUPPORTED_ACTIONS = """
CreateTopic DeleteTopic GetSubscriptionAttributes GetTopicAttributes ListSubscriptions
ListSubscriptionsByTopic ListTagsForResource ListTopics Publish PublishBatch
SetSubscriptionAttributes SetTopicAttributes Subscribe TagResource Unsubscribe UntagResource
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    root = tmp_path_factory.mktemp("sns")
    (root / "queues.json").write_text(json.dumps({"topics": DECLARED_TOPICS}), "utf-8")
    with sqs_cluster(root, 3, f"--queues_file={root / 'queues.json'}") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def sns(cluster: Cluster) -> Any:
    return boto3.client(
        "sns", endpoint_url=cluster.urls[1], config=Config(parameter_validation=False)
    )


@pytest.fixture(scope="module")
def sqs(cluster: Cluster) -> Any:
    return sqs_client(cluster.urls[2])


def subscribe(sns: Any, sqs: Any, topic: str, queue: str, **attributes: str) -> str:
    sqs.create_queue(QueueName=queue, Attributes={"FifoQueue": str(queue.endswith(".fifo"))})
    return sns.subscribe(
        TopicArn=topic, Protocol="sqs", Endpoint=queue_arn(queue), Attributes=attributes
    )["SubscriptionArn"]


def receive(sqs: Any, queue: str, count: int) -> list[Any]:
    """Receive and delete `count` messages."""
    messages: list[Any] = []
    while len(messages) < count:
        [message] = sqs.receive_message(
            QueueUrl=queue,
            WaitTimeSeconds=20,
            MessageAttributeNames=["All"],
            AttributeNames=["All"],
        )["Messages"]
        sqs.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])
        messages.append(message)
    return messages


def test_subscribers_receive_the_envelope_or_the_raw_message(sns: Any, sqs: Any) -> None:
    topic = sns.create_topic(Name="forms")["TopicArn"]
    subscribe(sns, sqs, topic, "wrapped")
    subscribe(sns, sqs, topic, "raw", RawMessageDelivery="true")
    attributes = {
        "kind": {"DataType": "String", "StringValue": "<a&b>"},
        "data": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
    }
    message_id = sns.publish(
        TopicArn=topic, Message='é\r\n"', Subject="News", MessageAttributes=attributes
    )["MessageId"]
    [raw], [wrapped] = receive(sqs, "raw", 1), receive(sqs, "wrapped", 1)
    assert (raw["Body"], raw["MessageAttributes"]) == ('é\r\n"', attributes)
    envelope = json.loads(wrapped["Body"])
    assert envelope.pop("Timestamp").endswith("Z")
    for name in ("SigningCertURL", "UnsubscribeURL"):
        assert envelope.pop(name).startswith("https://sns.invalid/")
    assert "MessageAttributes" not in wrapped
    assert envelope == {
        "Type": "Notification",
        "MessageId": str(UUID(message_id)),
        "TopicArn": topic,
        "Subject": "News",
        "Message": 'é\r\n"',
        "SignatureVersion": "0",
        "Signature": "UNSIGNED",
        "MessageAttributes": {
            "kind": {"Type": "String", "Value": "<a&b>"},
            "data": {"Type": "Binary", "Value": "AP8="},
        },
    }
    sns.publish(TopicArn=topic, Message='{"default":"d","sqs":"s"}', MessageStructure="json")
    assert receive(sqs, "raw", 1)[0]["Body"] == "s"


def test_batch_is_filtered_and_its_entries_fail_independently(sns: Any, sqs: Any) -> None:
    topic = sns.create_topic(Name="filtered")["TopicArn"]
    policy = json.dumps({"price": [{"numeric": [">", 10]}], "tags": ["sale"]})
    subscribe(sns, sqs, topic, "expensive", RawMessageDelivery="true", FilterPolicy=policy)
    entries = [
        {
            "Id": name,
            "Message": name,
            "MessageAttributes": {
                "price": {"DataType": "Number", "StringValue": price},
                "tags": {"DataType": "String.Array", "StringValue": tags},
            },
        }
        for name, price, tags in (
            ("cheap", "9", '["sale"]'),
            ("untagged", "11", "[]"),
            ("invalid", "many", "[]"),
            ("wanted", "10.5", '["new", "sale"]'),
        )
    ]
    result = sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)
    assert [entry["Id"] for entry in result["Successful"]] == ["cheap", "untagged", "wanted"]
    assert [(item["Id"], item["Code"]) for item in result["Failed"]] == [
        ("invalid", "InvalidParameter")
    ]
    assert receive(sqs, "expensive", 1)[0]["Body"] == "wanted"
    with pytest.raises(sns.exceptions.BatchEntryIdsNotDistinctException):
        sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries[:1] * 2)
    with pytest.raises(sns.exceptions.EmptyBatchRequestException):
        sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=[])


def test_fifo_topic_keeps_groups_and_deduplicates(sns: Any, sqs: Any) -> None:
    attributes = {"FifoTopic": "true", "ContentBasedDeduplication": "true"}
    topic = sns.create_topic(Name="order.fifo", Attributes=attributes)["TopicArn"]
    subscribe(sns, sqs, topic, "order.fifo")
    for text in "abac":
        sns.publish(TopicArn=topic, Message=text, MessageGroupId="g")
    messages = receive(sqs, "order.fifo", 3)
    assert [json.loads(message["Body"])["Message"] for message in messages] == ["a", "b", "c"]
    assert messages[0]["Attributes"]["MessageGroupId"] == "g"
    with pytest.raises(sns.exceptions.InvalidParameterException, match="MessageGroupId"):
        sns.publish(TopicArn=topic, Message="d")


def test_declared_topic_has_its_attributes(sns: Any, sqs: Any) -> None:
    topic = sns.create_topic(Name="declared.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
    for number, group in ((0, "a"), (1, "a"), (1, "a"), (1, "b"), (2, "a")):
        sns.publish(TopicArn=topic, Message=json.dumps({"n": number}), MessageGroupId=group)
    assert sorted(
        (json.loads(message["Body"])["n"], message["Attributes"]["MessageGroupId"])
        for message in receive(sqs, "declared.fifo", 3)
    ) == [(1, "a"), (1, "b"), (2, "a")]


def test_error_for_a_missing_deduplication_id_refers_to_the_topic(sns: Any) -> None:
    topic = sns.create_topic(Name="explicit.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
    with pytest.raises(sns.exceptions.InvalidParameterException, match="The topic should"):
        sns.publish(TopicArn=topic, Message="a", MessageGroupId="g")


def test_filter_policy_and_its_scope_can_be_set_in_either_order(sns: Any, sqs: Any) -> None:
    topic = sns.create_topic(Name="scoped")["TopicArn"]
    subscription = subscribe(sns, sqs, topic, "scoped", RawMessageDelivery="true")

    def change(**attributes: str) -> tuple[str | None, str | None]:
        for name, value in attributes.items():
            sns.set_subscription_attributes(
                SubscriptionArn=subscription, AttributeName=name, AttributeValue=value
            )
        result = sns.get_subscription_attributes(SubscriptionArn=subscription)["Attributes"]
        return result.get("FilterPolicy"), result.get("FilterPolicyScope")

    nested, flat = '{"client":{"ip":[{"cidr":"10.0.0.0/8"}]}}', '{"a":[{"wildcard":"b*"}]}'
    assert change(FilterPolicyScope="MessageBody", FilterPolicy=nested) == (nested, "MessageBody")
    texts = ["not JSON", '{"client": {"ip": "11.0.0.1"}}', '{"client": {"ip": "10.0.0.1"}}']
    for text in texts:
        sns.publish(TopicArn=topic, Message=text)
    assert receive(sqs, "scoped", 1)[0]["Body"] == texts[-1]
    costly = [json.dumps({"client": {"ip": [0] * 10_000 + [ip]}}) for ip in ("::1", "10.0.0.1")]
    for text in costly:
        sns.publish(TopicArn=topic, Message=text)
    assert receive(sqs, "scoped", 1)[0]["Body"] == costly[-1]
    with pytest.raises(sns.exceptions.InvalidParameterException, match="MessageAttributes"):
        change(FilterPolicyScope="MessageAttributes")
    assert change(FilterPolicy="{}") == (None, None)
    assert change(FilterPolicy=flat) == (flat, "MessageAttributes")
    assert change(FilterPolicyScope="MessageBody") == (flat, "MessageBody")


def test_subscribe_accepts_a_native_subscription_with_an_empty_filter(
    cluster: Cluster, sns: Any, sqs: Any
) -> None:
    native_request(f"{cluster.urls[0]}/topics/open/subscriptions/open", {"filter": {}}, "PUT")
    assert subscribe(sns, sqs, sns.create_topic(Name="open")["TopicArn"], "open")


def test_message_can_have_more_attributes_than_in_sqs(sns: Any, sqs: Any) -> None:
    topic = sns.create_topic(Name="annotated")["TopicArn"]
    subscribe(sns, sqs, topic, "annotated")
    subscribe(sns, sqs, topic, "annotated-raw", RawMessageDelivery="true")
    attributes = {f"a{index}": {"DataType": "String", "StringValue": "b"} for index in range(11)}
    sns.publish(TopicArn=topic, Message="a", MessageAttributes=attributes)
    envelope = json.loads(receive(sqs, "annotated", 1)[0]["Body"])
    assert envelope["MessageAttributes"].keys() == attributes.keys()
    assert receive(sqs, "annotated-raw", 1)[0]["MessageAttributes"] == attributes


def test_attributes_of_infrastructure_code_are_read_back(sns: Any, sqs: Any) -> None:
    requested = {
        "DeliveryPolicy": '{"http": {}}',
        "SQSSuccessFeedbackRoleArn": "arn:aws:iam::000000000000:role/logs",
        "SQSSuccessFeedbackSampleRate": "50",
        "TracingConfig": "Active",
    }
    for _ in range(2):
        topic = sns.create_topic(Name="provisioned", Attributes=requested)["TopicArn"]
    attributes = sns.get_topic_attributes(TopicArn=topic)["Attributes"]
    assert requested.items() <= attributes.items()
    assert json.loads(attributes["Policy"])["Statement"][0]["Resource"] == topic
    for name in requested:
        sns.set_topic_attributes(TopicArn=topic, AttributeName=name, AttributeValue="")
    attributes = sns.get_topic_attributes(TopicArn=topic)["Attributes"]
    assert not requested.items() & attributes.items()
    assert "http" in json.loads(attributes["EffectiveDeliveryPolicy"])

    policy = json.dumps({"deadLetterTargetArn": queue_arn("failed")})
    for _ in range(2):
        arn = subscribe(sns, sqs, topic, "provisioned", RedrivePolicy=policy)
    attributes = sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]
    assert attributes["RedrivePolicy"] == policy
    sns.set_subscription_attributes(SubscriptionArn=arn, AttributeName="RedrivePolicy")
    assert "RedrivePolicy" not in sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]


def test_no_client_reads_back_encryption_and_signatures(
    cluster: Cluster, sns: Any, sqs: Any
) -> None:
    of_topic = {"KmsMasterKeyId": "alias/key", "SignatureVersion": "2"}
    of_queue = {"KmsMasterKeyId": "alias/key", "SqsManagedSseEnabled": "true"}
    for _ in range(2):
        topic = sns.create_topic(Name="protected", Attributes=of_topic)["TopicArn"]
        url = sqs.create_queue(QueueName="protected", Attributes=of_queue)["QueueUrl"]

    def read(user_agent: str) -> list[dict[str, str]]:
        options = {"endpoint_url": cluster.urls[0], "config": Config(user_agent_extra=user_agent)}
        results = (
            boto3.client("sns", **options).get_topic_attributes(TopicArn=topic),
            boto3.client("sqs", **options).get_queue_attributes(
                QueueUrl=url, AttributeNames=["All"]
            ),
        )
        names = (*of_topic, *of_queue)
        return [
            {name: value for name, value in result["Attributes"].items() if name.endswith(names)}
            for result in results
        ]

    for user_agent in ("audit/1.0", "terraform-provider-aws/6.46.0"):
        assert read(user_agent) == [{}, {"SqsManagedSseEnabled": "false"}]


def test_topics_and_subscriptions_can_be_managed(cluster: Cluster, sns: Any, sqs: Any) -> None:
    for _ in range(2):
        topic = sns.create_topic(Name="managed", Tags=[{"Key": "a", "Value": "1"}])["TopicArn"]
        subscription = subscribe(sns, sqs, topic, "listener")
    assert {"TopicArn": topic} in sns.list_topics()["Topics"]
    sns.set_topic_attributes(TopicArn=topic, AttributeName="DisplayName", AttributeValue="M")
    attributes = sns.get_topic_attributes(TopicArn=topic)["Attributes"]
    assert (attributes["DisplayName"], attributes["SubscriptionsConfirmed"]) == ("M", "1")
    sns.tag_resource(ResourceArn=topic, Tags=[{"Key": "b", "Value": "2"}])
    sns.untag_resource(ResourceArn=topic, TagKeys=["a"])
    assert sns.list_tags_for_resource(ResourceArn=topic)["Tags"] == [{"Key": "b", "Value": "2"}]
    sns.set_subscription_attributes(
        SubscriptionArn=subscription, AttributeName="FilterPolicy", AttributeValue='{"a": ["b"]}'
    )
    attributes = sns.get_subscription_attributes(SubscriptionArn=subscription)["Attributes"]
    assert (attributes["FilterPolicy"], attributes["RawMessageDelivery"]) == (
        '{"a":["b"]}',
        "false",
    )
    [listed] = sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    assert (listed["SubscriptionArn"], listed["Endpoint"]) == (subscription, queue_arn("listener"))
    assert listed in sns.list_subscriptions()["Subscriptions"]
    for _ in range(2):
        sns.unsubscribe(SubscriptionArn=subscription)
    assert native_request(f"{cluster.urls[0]}/topics/managed")["subscriptions"] == []
    sns.delete_topic(TopicArn=topic)
    with pytest.raises(sns.exceptions.NotFoundException):
        sns.publish(TopicArn=topic, Message="a")


def test_restore_of_an_earlier_backup_creates_the_subscribed_queue(
    cluster: Cluster, sns: Any, sqs: Any
) -> None:
    subscriptions = {"forgotten": {"must_exist": True}}
    record = {"type": "topic", "topic": "old", "attributes": {}, "subscriptions": subscriptions}
    native_request(f"{cluster.urls[0]}/admin/restore", {"run": 1, "offset": 0, "records": [record]})
    sns.publish(TopicArn=sns.create_topic(Name="old")["TopicArn"], Message="order 17")
    assert receive(sqs, "forgotten", 1)[0]["Body"] == "order 17"


def test_subjects_and_messages_follow_the_rules_of_sns(sns: Any, sqs: Any) -> None:
    topic = sns.create_topic(Name="typography")["TopicArn"]
    subscribe(sns, sqs, topic, "typography")
    subscribe(sns, sqs, topic, "typography-raw", RawMessageDelivery="true")
    subject, text = "a\u3000b\u00a0c\u202fd\u200ce\U0001f469\u200d\U0001f4bb", "\x1b[1m\f\uffff"
    sns.publish(TopicArn=topic, Subject=subject, Message=text)
    envelope = json.loads(receive(sqs, "typography", 1)[0]["Body"])
    assert (envelope["Subject"], envelope["Message"]) == (subject, text)
    assert receive(sqs, "typography-raw", 1)[0]["Body"] == text
    for character in "\n\t\x7f\x85\u2028":
        with pytest.raises(sns.exceptions.InvalidParameterException, match="Subject"):
            sns.publish(TopicArn=topic, Subject=f"a{character}b", Message="a")


def test_message_structure_allows_empty_texts_but_no_duplicate_keys(sns: Any, sqs: Any) -> None:
    topic = sns.create_topic(Name="structure")["TopicArn"]
    subscribe(sns, sqs, topic, "structure")
    subscribe(sns, sqs, topic, "structure-raw", RawMessageDelivery="true")
    for message, reason in (
        ('{"default": "a", "sqs": "b", "sqs": "c"}', "Duplicate keys"),
        ('{"default": "a", "\\u0064efault": "a"}', "Duplicate keys"),
        ('[["default", "a"]]', "failed to parse"),
        ('{"default": "a", "email": NaN}', "failed to parse"),
    ):
        with pytest.raises(sns.exceptions.InvalidParameterException, match=reason):
            sns.publish(TopicArn=topic, MessageStructure="json", Message=message)
    with pytest.raises(sns.exceptions.InvalidParameterException, match="Empty message"):
        sns.publish(TopicArn=topic, Message="")
    for message in ('{"default": "a", "sqs": ""}', '{"default": ""}'):
        sns.publish(TopicArn=topic, MessageStructure="json", Message=message)
        assert json.loads(receive(sqs, "structure", 1)[0]["Body"])["Message"] == ""
        assert receive(sqs, "structure-raw", 1)[0]["Body"] == ""


def test_topic_limits_its_message_size_and_tags(sns: Any) -> None:
    attributes = {"MaximumMessageSize": "1024", "TracingConfig": "PassThrough"}
    tags = [{"Key": str(number), "Value": ""} for number in range(51)]
    topic = sns.create_topic(Name="limits", Attributes=attributes, Tags=tags[:50])["TopicArn"]
    assert sns.create_topic(Name="limits", Attributes=attributes)["TopicArn"] == topic
    assert attributes.items() <= sns.get_topic_attributes(TopicArn=topic)["Attributes"].items()
    sns.publish(TopicArn=topic, Message="x" * 1024)
    with pytest.raises(sns.exceptions.InvalidParameterException, match="1024"):
        sns.publish(TopicArn=topic, Message="x" * 1025)
    entries = [{"Id": name, "Message": "x" * 512} for name in "abc"]
    batch = sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries[:2])
    assert len(batch["Successful"]) == 2
    with pytest.raises(sns.exceptions.BatchRequestTooLongException, match="1024"):
        sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)
    for size in ("1023", "1048577", "many"):
        with pytest.raises(sns.exceptions.InvalidParameterException, match="MaximumMessageSize"):
            sns.create_topic(Name="invalid", Attributes={"MaximumMessageSize": size})
    with pytest.raises(sns.exceptions.TagLimitExceededException):
        sns.tag_resource(ResourceArn=topic, Tags=tags[50:])


def test_everything_else_is_refused_by_name(sns: Any, sqs: Any) -> None:
    for action in set(sns.meta.service_model.operation_names) - set(SUPPORTED_ACTIONS.split()):
        with pytest.raises(ClientError, match=f"SNS action {action} is not supported"):
            getattr(sns, xform_name(action))()
    topic = sns.create_topic(Name="strict")["TopicArn"]
    calls = {
        "email": lambda: sns.subscribe(TopicArn=topic, Protocol="email", Endpoint="a@example.org"),
        "SMS": lambda: sns.publish(PhoneNumber="+1", Message="a"),
        "Archive": lambda: sns.create_topic(Name="a", Attributes={"ArchivePolicy": '{"a": 1}'}),
        "Tracing": lambda: sns.create_topic(Name="a", Attributes={"TracingConfig": "On"}),
        "Delivery": lambda: sns.create_topic(Name="a", Attributes={"DeliveryPolicy": "{"}),
        "Replay": lambda: subscribe(sns, sqs, topic, "q", ReplayPolicy='{"a": 1}'),
        "Redrive": lambda: subscribe(sns, sqs, topic, "q", RedrivePolicy="[]"),
        "Scope": lambda: subscribe(sns, sqs, topic, "q", FilterPolicyScope="Subject"),
        "topic type": lambda: sns.publish(TopicArn=topic, Message="a", MessageDeduplicationId="a"),
        "regex": lambda: subscribe(sns, sqs, topic, "q", FilterPolicy='{"a": [{"regex": "b"}]}'),
        "shorter": lambda: sns.publish(TopicArn=topic, Message="x" * (8 << 20)),
    }
    for name, call in calls.items():
        with pytest.raises(sns.exceptions.InvalidParameterException, match=name):
            call()


@pytest.mark.skipif(sys.platform == "win32", reason="Celery does not support Windows")
def test_celery_broadcast_reaches_every_worker(cluster: Cluster, tmp_path: Path) -> None:
    program = BROADCAST_WORKER.format(key=KEY, address=cluster.views[0].bind())
    with ExitStack() as stack:
        workers = [stack.enter_context(celery_worker(program, tmp_path)) for _ in range(2)]
        results = [tmp_path / f"done-{worker.pid}" for worker in workers]

        def all_are_done() -> bool:
            return all(file.exists() and file.read_text("utf-8") == "é" for file in results)

        until_blocking(all_are_done, timeout_s=CELERY_TIMEOUT_S)
