"""Tests of the SQS API with boto3 and Celery, on three real nodes.

kombu's own tests run outside CI, from the source distribution of kombu 5.7.0. To repeat that run,
start three nodes, set `SQS_HOST` and `SQS_PORT`, and run `t/integration/test_sqs.py`. Both cases of
`test_ack_invalid_receipt_with_backoff` do not apply, because they expect the 404 that the GoAws
emulator returns for a repeated delete.
"""

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen
from xml.etree import ElementTree

import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from queue_support.balancer import load_balancer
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
CELERY_WORKER = """
from celery import Celery
from celery.signals import worker_ready

app = Celery("worker", broker="sqs://{key}:any@{address}")
app.conf.update(
    broker_transport_options=dict(
        is_secure=False, wait_time_seconds={wait_s}, polling_interval=0.1
    ),
    task_default_queue="{queue}", task_ignore_result=True, worker_enable_remote_control=False,
)

@app.task(bind=True, acks_late=True)
def work(self, text):
    with open("done", "a", encoding="utf-8") as done:
        print(text, self.request.retries, file=done)
    if text == "again" and not self.request.retries:
        raise self.retry(countdown=0)

@worker_ready.connect
def send(**_):
    work.delay("é")
    work.delay("again")
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with sqs_cluster(tmp_path_factory.mktemp("sqs"), 3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def nodes(cluster: Cluster) -> list[Any]:
    """One boto3 client for each node."""
    return [sqs_client(url) for url in cluster.urls]


@pytest.fixture
def sqs(nodes: list[Any]) -> Any:
    return nodes[0]


def test_message_round_trips_through_any_node(nodes: list[Any]) -> None:
    first_node, second_node, third_node = nodes
    url = first_node.create_queue(QueueName="jobs")["QueueUrl"]
    message_attributes = {
        "n": {"DataType": "Number", "StringValue": "7"},
        "exact": {"DataType": "Number.float", "StringValue": "1.50"},
        "raw": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
        "text": {"DataType": "String", "StringValue": "é"},
    }
    for sender in nodes:
        sent = sender.send_message(
            QueueUrl=url, MessageBody="héllo\n", MessageAttributes=message_attributes
        )
        (received,) = second_node.receive_message(
            QueueUrl=url, MessageAttributeNames=["All"], MessageSystemAttributeNames=["All"]
        )["Messages"]
        assert (received["Body"], received["MessageId"]) == ("héllo\n", sent["MessageId"])
        assert received["MessageAttributes"] == message_attributes
        assert received["MD5OfBody"] == sent["MD5OfMessageBody"]
        assert received["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"]
        assert received["Attributes"]["ApproximateReceiveCount"] == "1"
        third_node.delete_message(QueueUrl=url, ReceiptHandle=received["ReceiptHandle"])
    assert "Messages" not in first_node.receive_message(QueueUrl=url)


def test_native_and_sqs_clients_interoperate(cluster: Cluster, sqs: Any) -> None:
    url = cluster.urls[1]
    headers = {"trace": "abc", "n": 1}
    native_request(f"{url}/produce", {"queue": "both", "body": {"a": [1]}, "headers": headers})
    (received,) = sqs.receive_message(QueueUrl="both", MessageAttributeNames=["All"])["Messages"]
    assert received["Body"] == '{"a": [1]}'
    assert received["MessageAttributes"] == {
        "trace": {"DataType": "String", "StringValue": "abc"},
        "n": {"DataType": "Number", "StringValue": "1"},
    }
    sqs.send_message(
        QueueUrl="both", MessageBody="plain", MessageAttributes=received["MessageAttributes"]
    )
    message = native_request(f"{url}/consume?queue=both")
    assert (message["body"], message["headers"]) == ("plain", headers)


def test_batch_entries_fail_independently(sqs: Any) -> None:
    url = sqs.create_queue(QueueName="batches")["QueueUrl"]
    sent = sqs.send_message_batch(
        QueueUrl=url,
        Entries=[
            {"Id": "good", "MessageBody": "a"},
            {"Id": "late", "MessageBody": "b", "DelaySeconds": 901},
            {"Id": "also", "MessageBody": "c"},
        ],
    )
    assert [entry["Id"] for entry in sent["Successful"]] == ["good", "also"]
    assert [(failure["Id"], failure["Code"]) for failure in sent["Failed"]] == [
        ("late", "InvalidParameterValue")
    ]
    received = sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10)["Messages"]
    assert [message["Body"] for message in received] == ["a", "c"]
    handles = [message["ReceiptHandle"] for message in received] + ["made up"]
    entries = [{"Id": str(n), "ReceiptHandle": handle} for n, handle in enumerate(handles)]
    changed = sqs.change_message_visibility_batch(
        QueueUrl=url, Entries=[{**entry, "VisibilityTimeout": 60} for entry in entries]
    )
    deleted = sqs.delete_message_batch(QueueUrl=url, Entries=entries)
    for result in (changed, deleted):
        assert [entry["Id"] for entry in result["Successful"]] == ["0", "1"]
        assert [(failure["Id"], failure["Code"]) for failure in result["Failed"]] == [
            ("2", "ReceiptHandleIsInvalid")
        ]


def test_receipt_handle_is_valid_only_for_its_queue(sqs: Any) -> None:
    own_url, other_url = (sqs.create_queue(QueueName=name)["QueueUrl"] for name in ("own", "other"))
    sqs.send_message(QueueUrl=own_url, MessageBody="a")
    handle = sqs.receive_message(QueueUrl=own_url)["Messages"][0]["ReceiptHandle"]
    with pytest.raises(sqs.exceptions.ReceiptHandleIsInvalid):
        sqs.delete_message(QueueUrl=other_url, ReceiptHandle=handle)
    with pytest.raises(sqs.exceptions.ReceiptHandleIsInvalid):
        sqs.change_message_visibility(QueueUrl=other_url, ReceiptHandle=handle, VisibilityTimeout=0)
    result = sqs.delete_message_batch(
        QueueUrl=other_url, Entries=[{"Id": "0", "ReceiptHandle": handle}]
    )
    assert [entry["Code"] for entry in result["Failed"]] == ["ReceiptHandleIsInvalid"]
    sqs.change_message_visibility(QueueUrl=own_url, ReceiptHandle=handle, VisibilityTimeout=0)
    assert sqs.receive_message(QueueUrl=own_url, WaitTimeSeconds=20)["Messages"][0]["Body"] == "a"


def test_list_describe_configure_and_delete_queues(nodes: list[Any]) -> None:
    first_node, second_node, third_node = nodes
    options = {"Attributes": {"DelaySeconds": "5"}, "tags": {"n": "1"}}
    urls = [first_node.create_queue(QueueName=f"list-{n}", **options)["QueueUrl"] for n in range(3)]
    first_page = first_node.list_queues(QueueNamePrefix="list-", MaxResults=2)
    second_page = first_node.list_queues(
        QueueNamePrefix="list-", MaxResults=2, NextToken=first_page["NextToken"]
    )
    assert first_page["QueueUrls"] + second_page["QueueUrls"] == urls
    assert "NextToken" not in second_page
    second_node.set_queue_attributes(QueueUrl=urls[0], Attributes={"VisibilityTimeout": "45"})
    third_node.tag_queue(QueueUrl=urls[0], Tags={"team": "a"})
    third_node.untag_queue(QueueUrl=urls[0], TagKeys=["n"])
    names = ["VisibilityTimeout", "DelaySeconds", "QueueArn"]
    attributes = first_node.get_queue_attributes(QueueUrl=urls[0], AttributeNames=names)[
        "Attributes"
    ]
    assert attributes == {
        "VisibilityTimeout": "45",
        "DelaySeconds": "5",
        "QueueArn": "arn:aws:sqs:eu-west-1:000000000000:list-0",
    }
    assert first_node.list_queue_tags(QueueUrl=urls[0])["Tags"] == {"team": "a"}
    with pytest.raises(first_node.exceptions.QueueNameExists):
        second_node.create_queue(QueueName="list-0", Attributes={"VisibilityTimeout": "1"})
    second_node.delete_queue(QueueUrl=urls[0])
    with pytest.raises(first_node.exceptions.QueueDoesNotExist):
        first_node.get_queue_url(QueueName="list-0")
    with pytest.raises(first_node.exceptions.QueueDoesNotExist):
        first_node.send_message(QueueUrl=urls[0], MessageBody="undeliverable")


def test_invalid_requests_raise_sqs_error_codes(sqs: Any) -> None:
    url = sqs.create_queue(QueueName="strict")["QueueUrl"]
    cases: list[tuple[str, str, dict[str, Any]]] = [
        ("send_message", "InvalidMessageContents", {"MessageBody": "\x00"}),
        ("send_message", "InvalidParameterValue", {"MessageBody": "x", "DelaySeconds": 901}),
        ("receive_message", "InvalidParameterValue", {"MaxNumberOfMessages": 11}),
        ("delete_message", "ReceiptHandleIsInvalid", {"ReceiptHandle": "x"}),
        ("get_queue_attributes", "InvalidAttributeName", {"AttributeNames": ["Colour"]}),
        ("set_queue_attributes", "InvalidAttributeValue", {"Attributes": {"DelaySeconds": "x"}}),
    ]
    for method, code, arguments in cases:
        with pytest.raises(ClientError) as exc_info:
            getattr(sqs, method)(QueueUrl=url, **arguments)
        assert exc_info.value.response["Error"]["Code"] == code


def test_fifo_queue_orders_groups_and_deduplicates(nodes: list[Any]) -> None:
    first_node, second_node, third_node = nodes
    attributes = {"FifoQueue": "true", "ContentBasedDeduplication": str(True)}
    url = first_node.create_queue(QueueName="order.fifo", Attributes=attributes)["QueueUrl"]
    sent = [
        sender.send_message(QueueUrl=url, MessageBody=body, MessageGroupId=group)
        for sender, body, group in (
            (first_node, "1", "a"),
            (second_node, "2", "a"),
            (third_node, "1", "a"),
            (first_node, "3", "b"),
        )
    ]
    assert sent[2]["MessageId"] == sent[0]["MessageId"]
    first, second, _, last = (result["SequenceNumber"] for result in sent)
    assert first < second < last
    seen = []
    while received := second_node.receive_message(
        QueueUrl=url, MaxNumberOfMessages=10, MessageSystemAttributeNames=["MessageGroupId"]
    ).get("Messages"):
        seen += [(message["Attributes"]["MessageGroupId"], message["Body"]) for message in received]
        entries = [
            {"Id": str(n), "ReceiptHandle": message["ReceiptHandle"]}
            for n, message in enumerate(received)
        ]
        third_node.delete_message_batch(QueueUrl=url, Entries=entries)
    assert seen == [("a", "1"), ("a", "2"), ("b", "3")]


def test_dead_letters_keep_their_id_and_can_be_moved_back(nodes: list[Any]) -> None:
    first_node, second_node, third_node = nodes
    dead_letter_url = first_node.create_queue(QueueName="dead")["QueueUrl"]
    policy = {"deadLetterTargetArn": queue_arn("dead"), "maxReceiveCount": 1}
    attributes = {"RedrivePolicy": json.dumps(policy)}
    source_url = first_node.create_queue(QueueName="source", Attributes=attributes)["QueueUrl"]
    assert second_node.list_dead_letter_source_queues(QueueUrl=dead_letter_url)["queueUrls"] == [
        source_url.replace(first_node.meta.endpoint_url, second_node.meta.endpoint_url)
    ]
    sent = second_node.send_message(QueueUrl=source_url, MessageBody="hopeless")
    first_node.receive_message(QueueUrl=source_url, VisibilityTimeout=0)
    # As in SQS, the next receive moves the message.
    assert "Messages" not in first_node.receive_message(QueueUrl=source_url)
    (dead_letter,) = third_node.receive_message(
        QueueUrl=dead_letter_url, WaitTimeSeconds=20, MessageSystemAttributeNames=["All"]
    )["Messages"]
    assert dead_letter["MessageId"] == sent["MessageId"]
    assert dead_letter["Attributes"]["ApproximateReceiveCount"] == "2"
    assert dead_letter["Attributes"]["DeadLetterQueueSourceArn"].endswith(":source")
    handle = dead_letter["ReceiptHandle"]
    third_node.change_message_visibility(
        QueueUrl=dead_letter_url, ReceiptHandle=handle, VisibilityTimeout=0
    )
    second_node.start_message_move_task(SourceArn=queue_arn("dead"))
    (redriven,) = first_node.receive_message(QueueUrl=source_url, WaitTimeSeconds=20)["Messages"]
    assert redriven["Body"] == "hopeless"


def receive_bodies(sqs: Any, queue: str, **options: object) -> list[str]:
    received = sqs.receive_message(QueueUrl=queue, MaxNumberOfMessages=10, **options)
    return [message["Body"] for message in received.get("Messages", [])]


def test_move_task_moves_only_messages_present_at_start(nodes: list[Any]) -> None:
    first_node, second_node, _ = nodes
    for name in ("parked", "elsewhere"):
        first_node.create_queue(QueueName=name)
    policy = json.dumps({"deadLetterTargetArn": queue_arn("parked"), "maxReceiveCount": "1"})
    first_node.create_queue(QueueName="parking", Attributes={"RedrivePolicy": policy})
    for body in "ab":
        first_node.send_message(QueueUrl="parked", MessageBody=body)
    with pytest.raises(ClientError, match="another queue"):
        first_node.start_message_move_task(
            SourceArn=queue_arn("parked"), DestinationArn=queue_arn("parked")
        )
    first_node.start_message_move_task(
        SourceArn=queue_arn("parked"),
        DestinationArn=queue_arn("elsewhere"),
        MaxNumberOfMessagesPerSecond=1,
    )
    first_node.send_message(QueueUrl="parked", MessageBody="later")

    def get_move_task() -> Any:
        return second_node.list_message_move_tasks(SourceArn=queue_arn("parked"))["Results"][0]

    until_blocking(lambda: get_move_task()["Status"] != "RUNNING")
    assert (get_move_task()["Status"], get_move_task()["ApproximateNumberOfMessagesMoved"]) == (
        "COMPLETED",
        2,
    )
    assert (receive_bodies(second_node, "elsewhere"), receive_bodies(second_node, "parked")) == (
        ["a", "b"],
        ["later"],
    )


def test_zero_visibility_timeout_keeps_message_visible(nodes: list[Any]) -> None:
    nodes[0].create_queue(QueueName="seen", Attributes={"VisibilityTimeout": "0"})
    nodes[0].send_message(QueueUrl="seen", MessageBody="a")
    assert [receive_bodies(node, "seen") for node in nodes * 3] == [["a"]] * 9


def test_only_latest_receipt_handle_deletes(sqs: Any) -> None:
    url = sqs.create_queue(QueueName="receipts")["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="a")
    (old,) = sqs.receive_message(QueueUrl=url, VisibilityTimeout=0)["Messages"]
    (new,) = sqs.receive_message(QueueUrl=url, VisibilityTimeout=600)["Messages"]
    for message, remaining in ((old, "1"), (new, "0"), (new, "0")):
        sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
        attributes = sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
        assert attributes["ApproximateNumberOfMessagesNotVisible"] == remaining


def test_required_lists_are_present_when_empty(sqs: Any) -> None:
    url = sqs.create_queue(QueueName="empty")["QueueUrl"]
    sent = sqs.send_message_batch(QueueUrl=url, Entries=[{"Id": "a", "MessageBody": "\x00"}])
    assert sent["Successful"] == []
    assert sqs.list_dead_letter_source_queues(QueueUrl=url)["queueUrls"] == []


def test_fifo_group_has_one_consumer_at_a_time(sqs: Any) -> None:
    attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
    url = sqs.create_queue(QueueName="exclusive.fifo", Attributes=attributes)["QueueUrl"]
    for body, group in (("a1", "a"), ("a2", "a"), ("b1", "b")):
        sqs.send_message(QueueUrl=url, MessageBody=body, MessageGroupId=group)
    received = [sqs.receive_message(QueueUrl=url)["Messages"][0]["Body"] for _ in range(2)]
    assert received == ["a1", "b1"]


def test_full_queue_throttles_senders(cluster: Cluster) -> None:
    sqs = sqs_client(cluster.urls[0], config=Config(retries={"total_max_attempts": 1}))
    native_request(f"{cluster.urls[0]}/queues/full", {"max_length": 1}, "PUT")
    sqs.send_message(QueueUrl="full", MessageBody="a")
    with pytest.raises(sqs.exceptions.RequestThrottled):
        sqs.send_message(QueueUrl="full", MessageBody="b")


def test_create_queue_adds_no_retention_to_existing_native_queue(
    cluster: Cluster, sqs: Any
) -> None:
    native_request(f"{cluster.urls[0]}/produce", {"queue": "older", "body": 1})
    sqs.create_queue(QueueName="older", Attributes={"VisibilityTimeout": "5"})
    settings = native_request(f"{cluster.urls[0]}/queues/older")["settings"]
    assert (settings["visibility_ms"], settings["retention_ms"]) == (5000, None)


def test_delay_that_outlasts_the_retention_is_rejected(sqs: Any) -> None:
    attributes = {"MessageRetentionPeriod": "60", "DelaySeconds": "90"}
    sqs.create_queue(QueueName="brief", Attributes=attributes)
    valid = {"Id": "valid", "MessageBody": "a", "DelaySeconds": 0}
    for delay_s, options in [(90, {}), (60, {"DelaySeconds": 60})]:
        pattern = f"InvalidParameterValue.* {delay_s}000 ms.* 60000 ms"
        with pytest.raises(ClientError, match=pattern):
            sqs.send_message(QueueUrl="brief", MessageBody="a", **options)
        entries = [valid, {"Id": "late", "MessageBody": "a", **options}]
        with pytest.raises(ClientError, match=pattern):
            sqs.send_message_batch(QueueUrl="brief", Entries=entries)
    assert "Messages" not in sqs.receive_message(QueueUrl="brief")


def test_native_message_keeps_its_digits(cluster: Cluster, sqs: Any) -> None:
    body, numbers = "[19.90,\n 1e400]", {"a": "19.90", "b": "0.0000001", "c": "1e-" + "9" * 30}
    headers = ",".join(f'"{name}":{text}' for name, text in numbers.items())
    request = f'{{"queue":"digits","body":{body},"headers":{{{headers}}}}}'.encode()
    urlopen(f"{cluster.urls[0]}/produce", request, timeout=20).close()  # noqa: S310
    [message] = sqs.receive_message(QueueUrl="digits", MessageAttributeNames=["All"])["Messages"]
    assert message["Body"] == body
    assert message["MessageAttributes"] == {
        name: {"DataType": "Number", "StringValue": text} for name, text in numbers.items()
    }


def test_query_protocol_delivers_no_message_that_xml_would_change(cluster: Cluster) -> None:
    url = cluster.urls[2]
    headers = {"a": "no base64!", "AWS.DataType.a": "Binary"}
    messages = [
        {"body": "\x1b[31m", "group_id": "g"},
        {"body": "must not overtake", "group_id": "g"},
        {"body": "header", "headers": {"a": "\x00"}},
        {"body": "<&\r", "headers": headers},
    ]
    native_request(f"{url}/produce", {"queue": "xml", "messages": messages})
    form = b"Action=ReceiveMessage&MessageAttributeName.1=All&MaxNumberOfMessages=10"
    with urlopen(f"{url}/000000000000/xml", form, timeout=20) as response:  # noqa: S310
        document = ElementTree.parse(response)  # noqa: S314
    assert [body.text for body in document.iterfind(".//{*}Body")] == ["<&\r"]
    assert document.findtext(".//{*}StringValue") == "no base64!"
    native_request(f"{url}/produce", {"queue": "xml", "body": "\x00"})
    with pytest.raises(HTTPError) as raised:
        urlopen(f"{url}/000000000000/xml", form, timeout=20)  # noqa: S310
    with raised.value as error:
        assert b"JSON protocol" in error.read()


@pytest.mark.skipif(sys.platform == "win32", reason="Celery does not support Windows")
def test_celery_uses_queue_as_broker(cluster: Cluster, tmp_path: Path) -> None:
    program = CELERY_WORKER.format(
        key=KEY, address=cluster.views[0].bind(), queue="celery", wait_s=1
    )
    results_file, expected = tmp_path / "done", {"é 0", "again 0", "again 1"}

    def is_done() -> bool:
        return (
            results_file.exists() and set(results_file.read_text("utf-8").split("\n")) >= expected
        )

    with celery_worker(program, tmp_path):
        until_blocking(is_done, timeout_s=CELERY_TIMEOUT_S)


@pytest.mark.skipif(sys.platform == "win32", reason="Celery does not support Windows")
def test_celery_worker_survives_a_rolling_restart(cluster: Cluster, tmp_path: Path) -> None:
    results_file = tmp_path / "done"

    def wait_for(line: str) -> None:
        def is_written() -> bool:
            return results_file.exists() and line in results_file.read_text("utf-8")

        until_blocking(is_written, line, timeout_s=CELERY_TIMEOUT_S)

    with load_balancer([view.bind() for view in cluster.views]) as address:
        program = CELERY_WORKER.format(key=KEY, address=address, queue="rolling", wait_s=20)
        with celery_worker(program, tmp_path) as worker:
            wait_for("again 1")
            for index in range(3):
                stats_url = f"{cluster.urls[index]}/queues/rolling"
                until_blocking(lambda url=stats_url: native_request(url)["waiting_consumers"])
                assert asyncio.run(cluster.nodes[index].terminate()) == 0
                cluster.start(index)
                asyncio.run(cluster.ready(index))
            send = [sys.executable, "-c", "import worker; worker.work.delay('after')"]
            subprocess.run(send, cwd=tmp_path, check=True)
            wait_for("after 0")
            assert worker.poll() is None
