"""SQS requests whose `Content-Type` names a charset other than UTF-8."""

import hashlib
import json
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from queue_support.sqs_clients import SECRET, call, sqs_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.full]


def test_json_in_another_charset_is_rejected(tmp_path: Path) -> None:
    tokens = [
        {"name": "a", "right": "admin", "sha256": hashlib.sha256(b"admin").hexdigest()},
        {"name": "b", "right": "admin", "access_key": "key", "secret_key": SECRET},
    ]
    (tmp_path / "tokens.json").write_text(json.dumps(tokens), "utf-8")
    (tmp_path / "queues.json").write_text('{"queues": {"q": {}}}', "utf-8")
    flags = "--tokens_file=tokens.json", "--queues_file=queues.json"
    with sqs_cluster(tmp_path, 1, *flags, token="admin") as cluster:
        text = f'{{"QueueUrl":"{cluster.url(0, "/000000000000/q")}","MessageBody":"café"}}'
        for charset in ("iso-8859-1", "utf-16"):
            headers = {
                "Content-Type": f"application/x-amz-json-1.0; charset={charset}",
                "X-Amz-Target": "AmazonSQS.SendMessage",
            }
            signed = AWSRequest("POST", cluster.url(0, "/"), headers, text.encode(charset))
            SigV4Auth(Credentials("key", SECRET), "sqs", "eu-west-1").add_auth(signed)
            request = urllib.request.Request(signed.url, signed.data, dict(signed.headers))  # noqa: S310
            with pytest.raises(urllib.error.HTTPError) as caught:
                urllib.request.urlopen(request, timeout=20)  # noqa: S310 - the test's node
            with caught.value as response:
                assert (response.status, b"Serialization" in response.read()) == (400, True)
        assert call(cluster, "admin", "GET", "/consume?queue=q")[0] == 204
