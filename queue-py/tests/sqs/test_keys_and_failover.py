"""Tests of SQS signature verification and failover, on three real nodes."""

import asyncio
import hashlib
import json
from collections.abc import Iterator
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from queue_support.sqs_clients import KEY, SECRET, sqs_client, sqs_cluster
from testkit.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]
RETRYING_CONFIG = Config(retries={"total_max_attempts": 10})
TOKENS = [
    {"name": "shop", "right": "write", "access_key": KEY, "secret_key": SECRET},
    {"name": "scaler", "right": "read", "access_key": "SCALER", "secret_key": "other"},
    {"name": "ops", "right": "admin", "sha256": hashlib.sha256(b"ops").hexdigest()},
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    root = tmp_path_factory.mktemp("sqs-keys")
    (root / "tokens.json").write_text(json.dumps(TOKENS), "utf-8")
    with sqs_cluster(root, 3, f"--tokens_file={root / 'tokens.json'}", token="ops") as cluster:
        yield cluster


def test_access_key_permissions_apply_in_both_protocols(cluster: Cluster) -> None:
    address = cluster.urls[0]
    shop = sqs_client(address, config=RETRYING_CONFIG)
    url = shop.create_queue(QueueName="guarded")["QueueUrl"]
    shop.send_message(QueueUrl=url, MessageBody="a")
    scaler = sqs_client(address, aws_access_key_id="SCALER", aws_secret_access_key="other")
    wrong_secret = sqs_client(address, aws_access_key_id=KEY, aws_secret_access_key="other")
    unknown_key = sqs_client(address, aws_access_key_id="NOBODY", aws_secret_access_key="other")
    for call, code in (
        (shop.purge_queue, "AccessDenied"),
        (scaler.receive_message, "AccessDenied"),
        (wrong_secret.receive_message, "SignatureDoesNotMatch"),
        (unknown_key.receive_message, "InvalidClientTokenId"),
    ):
        with pytest.raises(ClientError, match=code):
            call(QueueUrl=url)
    with pytest.raises(HTTPError, match="403") as exc_info:
        urlopen(url, b"Action=PurgeQueue", timeout=20)  # noqa: S310
    exc_info.value.close()
    attributes = scaler.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
    assert attributes["ApproximateNumberOfMessages"] == "1"


def test_fifo_order_deduplication_and_tags_survive_failover(cluster: Cluster) -> None:
    name = "kept.fifo"
    sqs = sqs_client(cluster.urls[0], config=RETRYING_CONFIG)
    sqs.create_queue(QueueName=name, Attributes={"FifoQueue": "true"}, tags={"team": "a"})

    def send(body: str) -> int:
        """Send a message that is deduplicated by its body, and return its sequence number."""
        sent = sqs.send_message(
            QueueUrl=name, MessageBody=body, MessageGroupId="g", MessageDeduplicationId=body
        )
        return int(sent["SequenceNumber"])

    first, second = send("a"), send("b")
    ring_request = Request(  # noqa: S310
        cluster.url(0, f"/ring?queue={name}"), headers={"Authorization": "Bearer ops"}
    )
    with urlopen(ring_request, timeout=20) as response:  # noqa: S310
        (placement,) = json.load(response)["partitions"]
    leader = cluster.urls.index(f"http://{placement['owner'] or placement['replicas'][0]}")
    sqs = sqs_client(cluster.urls[leader - 1], config=RETRYING_CONFIG)
    cluster.kill(leader)
    assert len(sqs.list_queues(QueueNamePrefix=name).get("QueueUrls", [])) == 1
    assert first < second == send("b") < send("c")
    assert sqs.list_queue_tags(QueueUrl=name)["Tags"] == {"team": "a"}
    for body in "abc":
        (message,) = sqs.receive_message(QueueUrl=name, WaitTimeSeconds=20)["Messages"]
        assert message["Body"] == body
        sqs.delete_message(QueueUrl=name, ReceiptHandle=message["ReceiptHandle"])
    assert "Messages" not in sqs.receive_message(QueueUrl=name)
    cluster.start(leader)
    asyncio.run(cluster.ready(leader))
