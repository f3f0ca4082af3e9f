"""Tests of SQS's rules for sizes, addresses, IDs, handles and the life cycle of queues.

moto's own tests run outside CI, from the source distribution of moto 5.2.7. To repeat that run
against one node:

1. Set `TEST_SERVER_MODE=true`, `TEST_SERVER_MODE_ENDPOINT` and `MOTO_CALL_RESET_API=false`.
2. Change `DEFAULT_ACCOUNT_ID`, and the account from `get_caller_identity`, to `000000000000`.
3. Replace `localhost:5000` with the node's address.
4. Add a fixture that deletes all topics and queues after each test.
5. Run `test_sqs.py` and `test_sqs_message_attributes.py`.

These tests of moto fail. Their names are given without the prefix `test_`.

* `permissions`, `add_permission_errors`, `remove_permission_errors`: There is no IAM.
* `create_queues_in_multiple_region`: There are no regions.
* `change_message_visibility_on_old_message`, its `batch_` variant, and
  `delete_message_using_old_receipt_handle`: An old receipt handle cannot affect a later delivery.
* `create_queue_kms`: A queue does not report a key that it does not use.
* `purge_queue_twice_raises_purge_in_progress`: A purge is already complete when its response is
  sent.
* `create_queue_with_different_attributes_fail`, `message_retention_period`,
  `message_delay_is_more_than_15_minutes`: They send values that the SQS API model does not allow:
  `FifoQueue=tru`, a retention of 1 second, and a deduplication ID for a standard queue.
* `get_queue_attributes`: It compares the whitespace in the JSON of `RedrivePolicy`.
* `fifo_send_message_when_same_group_id_is_in_dlq`: It expects a dead letter without waiting, so it
  passes only in some runs.
"""

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen
from uuid import UUID
from xml.etree import ElementTree

import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from queue_support.nodes import wait_until_balanced
from queue_support.sqs_clients import native_request, queue_arn, sqs_client, sqs_cluster
from testkit.cluster import Cluster, until_blocking

pytestmark = [pytest.mark.cluster, pytest.mark.full]
MIB = 1 << 20
FIFO = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with sqs_cluster(tmp_path_factory.mktemp("parity"), 3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def sqs(cluster: Cluster) -> Any:
    return sqs_client(cluster.urls[0])


def create(sqs: Any, name: str, dead_letter: str = "", **attributes: str) -> str:
    if dead_letter:
        policy = {"deadLetterTargetArn": queue_arn(dead_letter), "maxReceiveCount": 1}
        attributes["RedrivePolicy"] = json.dumps(policy)
    return sqs.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]


def receive(sqs: Any, url: str, **options: Any) -> list[Any]:
    return sqs.receive_message(QueueUrl=url, AttributeNames=["All"], **options).get("Messages", [])


def attributes_of(sqs: Any, url: str) -> dict[str, str]:
    return sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]


def wait_until_visible(sqs: Any, url: str) -> None:
    key = "ApproximateNumberOfMessagesNotVisible"
    until_blocking(lambda: attributes_of(sqs, url)[key] == "0")


def send_form(url: str, form: dict[str, str] | None = None, **headers: str) -> tuple[int, Any]:
    """Send a POST with a form, or else a GET, and return the status and the parsed XML."""
    request = Request(url, None if form is None else urlencode(form).encode(), headers)  # noqa: S310
    try:
        response = urlopen(request, timeout=20)  # noqa: S310
    except HTTPError as error:
        response = error
    with response:
        return response.status, ElementTree.parse(response)  # noqa: S314


@pytest.mark.parametrize("character", ["x", "я", '"', "😀"])
def test_message_of_the_full_size_fits(cluster: Cluster, sqs: Any, character: str) -> None:
    url, body = create(sqs, "big"), character * (MIB // len(character.encode()))
    sqs.send_message(QueueUrl=url, MessageBody=body)
    assert (
        send_form(f"{cluster.urls[1]}/queue/big", {"Action": "SendMessage", "MessageBody": body})[0]
        == 200
    )
    for _ in range(2):
        [message] = receive(sqs, url)
        assert message["Body"] == body
        sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


@pytest.mark.parametrize("size", [MIB + 1, 8 * MIB])
def test_larger_message_gets_the_error_of_sqs(sqs: Any, size: int) -> None:
    url = create(sqs, "big")
    with pytest.raises(ClientError, match=r"InvalidParameterValue.* shorter than 1048576 bytes"):
        sqs.send_message(QueueUrl=url, MessageBody="x" * size)
    with pytest.raises(sqs.exceptions.BatchRequestTooLong):
        sqs.send_message_batch(QueueUrl=url, Entries=[{"Id": "a", "MessageBody": "x" * size}])
    status, document = send_form(url, {"Action": "SendMessage", "MessageBody": "x" * size})
    assert (status, document.findtext(".//{*}Code")) == (400, "InvalidParameterValue")


def test_message_ids_are_uuids_that_the_native_api_accepts(cluster: Cluster, sqs: Any) -> None:
    url = create(sqs, "ids")
    single = sqs.send_message(QueueUrl=url, MessageBody="a")
    batch = sqs.send_message_batch(QueueUrl=url, Entries=[{"Id": "b", "MessageBody": "b"}])
    ids = [result["MessageId"] for result in (single, *batch["Successful"])]
    assert [str(UUID(text)) for text in ids] == ids
    assert [item["MessageId"] for item in receive(sqs, url, MaxNumberOfMessages=10)] == ids
    native_request(f"{cluster.urls[1]}/ack", {"message_ids": ids})
    assert attributes_of(sqs, url)["ApproximateNumberOfMessagesNotVisible"] == "0"


def test_late_delete_takes_effect_until_the_message_has_moved(sqs: Any) -> None:
    dead_url = create(sqs, "late-dead")
    url = create(sqs, "late", "late-dead", VisibilityTimeout="0")
    sqs.send_message(QueueUrl=url, MessageBody="deleted")
    sqs.delete_message(QueueUrl=url, ReceiptHandle=receive(sqs, url)[0]["ReceiptHandle"])
    sqs.send_message(QueueUrl=url, MessageBody="moved")
    [message] = receive(sqs, url)
    assert not receive(sqs, url)
    [dead_letter] = receive(sqs, dead_url, WaitTimeSeconds=20, MaxNumberOfMessages=10)
    assert dead_letter["Body"] == "moved"
    assert dead_letter["Attributes"]["SentTimestamp"] == message["Attributes"]["SentTimestamp"]
    with pytest.raises(ClientError, match="InvalidParameterValue"):
        sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


def test_fifo_queue_rejects_an_expired_handle(sqs: Any) -> None:
    url = create(sqs, "expired.fifo", **FIFO)
    sqs.send_message(QueueUrl=url, MessageBody="a", MessageGroupId="g")
    handle = receive(sqs, url, VisibilityTimeout=1)[0]["ReceiptHandle"]
    wait_until_visible(sqs, url)
    with pytest.raises(ClientError, match=r"InvalidParameterValue.* expired"):
        sqs.delete_message(QueueUrl=url, ReceiptHandle=handle)
    result = sqs.delete_message_batch(QueueUrl=url, Entries=[{"Id": "a", "ReceiptHandle": handle}])
    assert [entry["Code"] for entry in result["Failed"]] == ["InvalidParameterValue"]
    handle = receive(sqs, url)[0]["ReceiptHandle"]
    for _ in range(2):  # An SDK may retry a delete.
        sqs.delete_message(QueueUrl=url, ReceiptHandle=handle)


def test_fifo_group_arrives_together_and_stays_a_group_when_dead(sqs: Any) -> None:
    dead_url = create(sqs, "group-dead.fifo", **FIFO)
    url = create(sqs, "group.fifo", "group-dead.fifo", **FIFO)
    for body in "abc":
        sqs.send_message(QueueUrl=url, MessageBody=body, MessageGroupId="g")
    messages = receive(sqs, url, MaxNumberOfMessages=10, VisibilityTimeout=0)
    assert [message["Body"] for message in messages] == ["a", "b", "c"]

    def all_moved() -> bool:
        assert not receive(sqs, url)
        return attributes_of(sqs, dead_url)["ApproximateNumberOfMessages"] == "3"

    until_blocking(all_moved)
    [first] = receive(sqs, dead_url)
    assert (first["Body"], first["Attributes"]["MessageGroupId"]) == ("a", "g")
    assert not receive(sqs, dead_url)


def test_deleted_queue_is_not_created_again(cluster: Cluster, sqs: Any) -> None:
    dead_url = create(sqs, "shared")
    url = create(sqs, "gone", "shared", VisibilityTimeout="0")
    create(sqs, "stays", "shared")
    senders = [sqs_client(address) for address in cluster.urls]
    for sender in senders:  # Each node now has the queue in its cache.
        sender.send_message(QueueUrl=url, MessageBody="a")
    receive(sqs, url)
    receive(sqs, url)
    until_blocking(lambda: attributes_of(sqs, dead_url)["ApproximateNumberOfMessages"] != "0")
    sqs.delete_queue(QueueUrl=url)
    for sender in senders:
        with pytest.raises(sender.exceptions.QueueDoesNotExist):
            sender.send_message(QueueUrl=url, MessageBody="b")
    sqs.start_message_move_task(SourceArn=queue_arn("shared"))

    def status() -> str:
        return sqs.list_message_move_tasks(SourceArn=queue_arn("shared"))["Results"][0]["Status"]

    until_blocking(lambda: status() != "RUNNING")
    assert status() == "FAILED"
    assert "QueueUrls" not in sqs.list_queues(QueueNamePrefix="gone")


def test_canceled_move_task_reports_its_progress(cluster: Cluster, sqs: Any) -> None:
    dead_url, target_url = create(sqs, "halted-dead"), create(sqs, "halted-target")
    create(sqs, "halted", "halted-dead")
    messages = [{"body": "a"}] * 1000
    native_request(cluster.url(0, "/produce"), {"queue": "halted-dead", "messages": messages})
    handle = sqs.start_message_move_task(
        SourceArn=queue_arn("halted-dead"),
        DestinationArn=queue_arn("halted-target"),
        MaxNumberOfMessagesPerSecond=10,
    )["TaskHandle"]

    def count(url: str) -> int:
        return int(attributes_of(sqs, url)["ApproximateNumberOfMessages"])

    def task() -> Any:
        return sqs.list_message_move_tasks(SourceArn=queue_arn("halted-dead"))["Results"][0]

    until_blocking(lambda: count(target_url) >= 20)
    arrived = count(target_url)
    result = sqs_client(cluster.urls[1]).cancel_message_move_task(TaskHandle=handle)
    reported = result["ApproximateNumberOfMessagesMoved"]
    until_blocking(lambda: task()["Status"] == "CANCELLED")
    moved = task()["ApproximateNumberOfMessagesMoved"]
    assert arrived - 10 <= reported <= moved  # One step may not have been saved yet.
    assert (count(target_url), count(dead_url)) == (moved, 1000 - moved)


def test_throughput_per_group_needs_deduplication_per_group(sqs: Any) -> None:
    limit = {"FifoThroughputLimit": "perMessageGroupId"}
    for scope in ({}, {"DeduplicationScope": "queue"}):
        with pytest.raises(ClientError, match="only when DeduplicationScope"):
            create(sqs, "fast.fifo", **FIFO, **limit, **scope)
    url = create(sqs, "fast.fifo", **FIFO)
    with pytest.raises(sqs.exceptions.InvalidAttributeValue):
        sqs.set_queue_attributes(QueueUrl=url, Attributes=limit)
    sqs.set_queue_attributes(QueueUrl=url, Attributes={"DeduplicationScope": "messageGroup"})
    sqs.set_queue_attributes(QueueUrl=url, Attributes=limit)
    with pytest.raises(sqs.exceptions.InvalidAttributeValue):
        sqs.set_queue_attributes(QueueUrl=url, Attributes={"DeduplicationScope": "queue"})


def allow_policy(sources: int) -> str:
    arns = [queue_arn(f"source{number}") for number in range(sources)]
    return json.dumps({"redrivePermission": "byQueue", "sourceQueueArns": arns})


def test_allow_policy_names_up_to_ten_queues(sqs: Any) -> None:
    with pytest.raises(ClientError, match="up to 10 queues"):
        create(sqs, "choosy", RedriveAllowPolicy=allow_policy(11))
    url = create(sqs, "choosy", RedriveAllowPolicy=allow_policy(10))
    with pytest.raises(ClientError, match="up to 10 queues"):
        sqs.set_queue_attributes(QueueUrl=url, Attributes={"RedriveAllowPolicy": allow_policy(11)})


def test_attributes_that_an_earlier_release_accepted_keep_working(tmp_path: Path) -> None:
    stored = {"RedriveAllowPolicy": allow_policy(11), "FifoThroughputLimit": "perMessageGroupId"}
    path = tmp_path / "queues.json"
    path.write_text(json.dumps({"queues": {"old.fifo": {"sqs": stored}}}), "utf-8")
    with sqs_cluster(tmp_path, 1, f"--queues_file={path}") as cluster:
        sqs = sqs_client(cluster.urls[0])
        sqs.set_queue_attributes(QueueUrl="old.fifo", Attributes={"VisibilityTimeout": "5"})
        assert stored.items() <= attributes_of(sqs, "old.fifo").items()


@pytest.mark.parametrize(("limit", "attempts"), [(None, 7), (5, 5)])
def test_fifo_group_skips_a_message_only_with_a_redrive_policy(
    sqs: Any, limit: int | None, attempts: int
) -> None:
    create(sqs, "skipped.fifo", FifoQueue="true")
    policy = {"deadLetterTargetArn": queue_arn("skipped.fifo"), "maxReceiveCount": limit}
    attributes = {"RedrivePolicy": json.dumps(policy)} if limit else {}
    url = create(sqs, f"limit-{limit}.fifo", FifoQueue="true", **attributes)
    for body in ("created", "paid"):
        sqs.send_message(
            QueueUrl=url, MessageBody=body, MessageGroupId="g", MessageDeduplicationId=body
        )
    bodies = [
        receive(sqs, url, VisibilityTimeout=0, WaitTimeSeconds=9)[0]["Body"] for _ in range(7)
    ]
    assert bodies.count("created") == attempts


def test_policies_may_omit_optional_fields(sqs: Any) -> None:
    create(sqs, "target")
    policy = json.dumps({"deadLetterTargetArn": queue_arn("target")})
    url = create(sqs, "default-count", RedrivePolicy=policy)
    assert json.loads(attributes_of(sqs, url)["RedrivePolicy"])["maxReceiveCount"] == 10
    create(
        sqs, "closed", RedriveAllowPolicy='{"redrivePermission":"denyAll","sourceQueueArns":null}'
    )
    with pytest.raises(ClientError, match="does not allow"):
        create(sqs, "denied", "closed")


@pytest.mark.parametrize(
    "path",
    ["/123456789012/paths", "/queue/paths", "/000000000000/paths/", "/queue/eu-west-1/1/paths"],
)
def test_every_form_of_a_queue_url_works(cluster: Cluster, sqs: Any, path: str) -> None:
    create(sqs, "paths")
    url = cluster.urls[1] + path
    assert send_form(url, {"Action": "SendMessage", "MessageBody": "posted"})[0] == 200
    assert send_form(f"{url}?Action=SendMessage&MessageBody=got")[0] == 200
    assert [item["Body"] for item in receive(sqs, url, MaxNumberOfMessages=10)] == ["posted", "got"]
    status, document = send_form(url, {"MessageBody": "a"})
    assert (status, document.findtext(".//{*}Code")) == (400, "MissingAction")


def test_get_runs_actions_but_not_for_a_web_page(cluster: Cluster, sqs: Any) -> None:
    status, document = send_form(f"{cluster.urls[0]}/?Action=GetQueueUrl&QueueName=nope")
    assert (status, document.findtext(".//{*}Code")) == (
        400,
        "AWS.SimpleQueueService.NonExistentQueue",
    )
    url = create(sqs, "browsed")
    assert send_form(f"{url}?Action=DeleteQueue", **{"User-Agent": "Mozilla/5.0"})[0] == 403
    link = f"{cluster.urls[0]}/?Action=DeleteQueue&QueueUrl={url}"
    with pytest.raises(HTTPError, match="403") as rejection:
        urlopen(Request(link, headers={"Sec-Fetch-Site": "same-site"}), timeout=20)  # noqa: S310
    rejection.value.close()
    assert sqs.get_queue_url(QueueName="browsed")["QueueUrl"] == url


def test_queue_never_reports_that_it_is_encrypted(sqs: Any) -> None:
    for _ in range(2):
        url = create(sqs, "plain", SqsManagedSseEnabled="true")
    sqs.set_queue_attributes(QueueUrl=url, Attributes={"KmsMasterKeyId": "alias/key"})
    assert attributes_of(sqs, url)["SqsManagedSseEnabled"] == "false"
    assert "KmsMasterKeyId" not in attributes_of(sqs, url)


def test_restart_ends_long_polls_cleanly_and_keeps_a_created_queue(cluster: Cluster) -> None:
    native_request(f"{cluster.urls[0]}/produce", {"queue": "born", "body": "a"})
    owner = cluster.urls.index(
        "http://" + native_request(f"{cluster.urls[0]}/queues/born")["owner"]
    )
    sqs = sqs_client(cluster.urls[owner])
    url = sqs.create_queue(QueueName="born", tags={"team": "a"})["QueueUrl"]
    sqs.delete_message(QueueUrl=url, ReceiptHandle=receive(sqs, url)[0]["ReceiptHandle"])
    for index in (owner, (owner + 1) % 3):
        address = cluster.urls[index]
        poller = sqs_client(address, config=Config(retries={"total_max_attempts": 1}))
        with ThreadPoolExecutor() as pool:
            sqs_poll = pool.submit(receive, poller, url, WaitTimeSeconds=20)
            native_poll = pool.submit(native_request, f"{address}/consume?queue=born&wait_ms=19000")
            stats_url = f"{address}/queues/born"
            until_blocking(lambda url=stats_url: native_request(url)["waiting_consumers"] == 2)
            assert asyncio.run(cluster.nodes[index].terminate()) == 0
            assert (sqs_poll.result(), native_poll.result()) == ([], None)
        cluster.start(index)
        asyncio.run(cluster.ready(index))
        asyncio.run(wait_until_balanced(cluster))
    assert sqs.list_queue_tags(QueueUrl=url)["Tags"] == {"team": "a"}


def test_move_task_fills_a_destination_that_has_room_for_only_a_part(
    cluster: Cluster, sqs: Any
) -> None:
    dead_url, target_url = create(sqs, "narrow-dead"), create(sqs, "narrow-target")
    create(sqs, "narrow", "narrow-dead")
    native_request(cluster.url(0, "/queues/narrow-target"), {"max_length": 2}, "PUT")
    for body in "abcde":
        sqs.send_message(QueueUrl=dead_url, MessageBody=body)
    sqs.start_message_move_task(
        SourceArn=queue_arn("narrow-dead"), DestinationArn=queue_arn("narrow-target")
    )
    for body in "abcde":
        [message] = receive(sqs, target_url, WaitTimeSeconds=20)
        assert message["Body"] == body
        sqs.delete_message(QueueUrl=target_url, ReceiptHandle=message["ReceiptHandle"])
