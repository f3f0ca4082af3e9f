"""Unit tests of SQS digests, message conversion, signatures and form parsing."""

from time import time
from typing import Any

import msgspec
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from multidict import CIMultiDict

from message_queue.core.delivery.message import Settings
from message_queue.sqs import attributes, query_protocol, signatures
from message_queue.sqs.errors import SqsError
from message_queue.sqs.messages import (
    AttributeSelection,
    QueueOptions,
    attributes_digest,
    decode_deliveries,
    prepare_message,
    queue_options,
    to_sqs_message,
)
from message_queue.sqs.schemas import AttributeValue, SendMessage
from message_queue.vendor.nodekit.http.auth import Token, Tokens
from message_queue.vendor.nodekit.http.errors import ApiError
from message_queue.vendor.nodekit.http.request import Request

pytestmark = pytest.mark.full

JAVA_LONG_TYPE = "Number.java.lang.Long"


@pytest.mark.parametrize(
    ("values", "md5"),
    [  # Digests from real SQS, taken from moto's test suite.
        (
            {"SOME_Valid.attribute-Name": AttributeValue("Number", "1493147359900")},
            "36655e7e9d7c0e8479fa3f3f42247ae7",
        ),
        (
            {"timestamp": AttributeValue(JAVA_LONG_TYPE, "1493147359900")},
            "2e2e4876d8e0bd6b8c2c8f556831c349",
        ),
        (
            {
                "id": AttributeValue("String", "453ae55e-f03b-21a6-a4b1-70c2e2e8fe71"),
                "mybin": AttributeValue("Binary", BinaryValue="a2VrY2hlYnVrZWs="),
                "timestamp": AttributeValue(JAVA_LONG_TYPE, "1603134247654"),
                "contentType": AttributeValue("String", "application/json"),
            },
            "049075255ebc53fb95f7f9f3cedf3c50",
        ),
    ],
)
def test_attribute_digest_matches_sqs(values: dict[str, AttributeValue], md5: str) -> None:
    assert attributes_digest(values) == md5


def test_fifo_deduplication_id_depends_on_scope() -> None:
    def dedupe_id(queue_wide: bool, **fields: Any) -> str | None:
        scope = "queue" if queue_wide else "messageGroup"
        sqs_settings = {"ContentBasedDeduplication": "true", "DeduplicationScope": scope}
        options = queue_options("q.fifo", Settings(sqs=sqs_settings))
        return prepare_message(SendMessage(MessageBody="a", **fields), options).message.dedupe_id

    by_content = dedupe_id(True, MessageGroupId="g")
    assert dedupe_id(True, MessageGroupId="h") == by_content
    assert dedupe_id(True, MessageGroupId="g", MessageDeduplicationId="x") == "x"
    assert dedupe_id(False, MessageGroupId="g") != dedupe_id(False, MessageGroupId="h")
    with pytest.raises(SqsError, match="MessageGroupId"):
        dedupe_id(True)


@pytest.mark.parametrize(
    "value",
    [
        AttributeValue("Number", "nan"),
        AttributeValue("Number", "1_000"),
        AttributeValue("Number", " 1"),
        AttributeValue("String", "\x00"),
        AttributeValue("String", "\uffff"),
        AttributeValue("String", "a", "YQ=="),
        AttributeValue("Binary", BinaryValue="é"),
        AttributeValue("Text", "a"),
        AttributeValue("String", ""),
    ],
)
def test_invalid_attribute_value_is_rejected(value: AttributeValue) -> None:
    with pytest.raises(SqsError):
        prepare_message(
            SendMessage(MessageBody="a", MessageAttributes={"n": value}), QueueOptions()
        )


def test_numeric_header_keeps_its_digits() -> None:
    [stored] = decode_deliveries(
        b'{"messages":[{"id":"b-400-1-cdf8","body":1,"headers":{"n":12345678901234567.89},'
        b'"attempt":1,'
        b'"queue":"q","receipt":"1.1","enqueued_at":"2026-01-01T00:00:00Z"}]}'
    ).messages
    message_attributes = to_sqs_message(
        stored, "", QueueOptions(), AttributeSelection((), ["All"]), ""
    ).MessageAttributes
    assert msgspec.to_builtins(message_attributes) == {
        "n": {"StringValue": "12345678901234567.89", "DataType": "Number"}
    }


def test_binary_attribute_size_is_measured_decoded() -> None:
    params = SendMessage(
        MessageBody="é", MessageAttributes={"n": AttributeValue("Binary", None, "AAAAAA==")}
    )
    # The UTF-8 body, the attribute's name and type, and its decoded value.
    size = 2 + len("nBinary") + 4
    prepare_message(params, QueueOptions(max_bytes=size))
    with pytest.raises(SqsError, match="shorter"):
        prepare_message(params, QueueOptions(max_bytes=size - 1))


@pytest.mark.parametrize("name", ["DelaySeconds", "Policy"])
def test_queue_attribute_length_is_limited(name: str) -> None:
    with pytest.raises(SqsError, match=name):
        attributes.validate("q", {name: "1" * 30_000})


def signed_request(
    secret: str, body: bytes, path: str = "/", *, with_action: bool = True
) -> Request:
    """Return a request that botocore has signed.

    If `with_action` is false, the `X-Amz-Target` header is sent but is not covered by the
    signature.
    """
    request = AWSRequest("POST", f"http://127.0.0.1:8000{path}", data=body)
    if with_action:
        request.headers["X-Amz-Target"] = "AmazonSQS.SendMessage"
    SigV4Auth(Credentials("AKID", secret), "sqs", "eu-west-1").add_auth(request)
    headers = CIMultiDict({"Host": "127.0.0.1:8000", **dict(request.headers.items())})
    headers["X-Amz-Target"] = "AmazonSQS.SendMessage"
    return Request("POST", path, {}, body, "", headers, "", lambda *_: None)


def test_request_needs_valid_signature_and_permission() -> None:
    access_key = Token("shop", "write", access_key="AKID", secret_key="s/+")
    tokens = Tokens("queue", {}, {"AKID": access_key})
    for path in ("/", "/000000000000/a%20b.fifo"):
        signatures.authorize(tokens, signed_request("s/+", b"{}", path), "write")
    tampered = signed_request("s/+", b"{}")
    tampered.body = b"{ }"
    unsigned = signed_request("s/+", b"{}")
    unsigned.headers = {}
    expired = signed_request("s/+", b"{}")
    expired.headers = CIMultiDict({**expired.headers, "X-Amz-Date": "20200101T000000Z"})
    for http_request, permission, code in (
        (signed_request("other", b"{}"), "write", "SignatureDoesNotMatch"),
        (tampered, "write", "SignatureDoesNotMatch"),
        (expired, "write", "SignatureDoesNotMatch"),
        (signed_request("s/+", b"{}", with_action=False), "write", "IncompleteSignature"),
        (unsigned, "read", "MissingAuthenticationToken"),
        (signed_request("s/+", b"{}"), "admin", "AccessDenied"),
    ):
        with pytest.raises(SqsError) as exc_info:
            signatures.authorize(tokens, http_request, permission)  # type: ignore[arg-type]
        assert exc_info.value.code == code


@pytest.mark.parametrize(
    ("header", "old", "new", "code"),
    [
        ("Authorization", "SHA256", "SHA1", "IncompleteSignature"),
        ("Authorization", "/sqs/", "/s3/", "IncompleteSignature"),
        ("Authorization", "host;", "", "IncompleteSignature"),
        ("Authorization", "AKID", "OTHER", "InvalidClientTokenId"),
        ("Authorization", "eu-west-1", "us-east-1", "SignatureDoesNotMatch"),
        ("X-Amz-Date", "T", " ", "IncompleteSignature"),
        ("X-Amz-Target", "SendMessage", "PurgeQueue", "SignatureDoesNotMatch"),
        ("Host", "8000", "8001", "SignatureDoesNotMatch"),
    ],
)
def test_header_changed_after_signing_is_rejected(
    header: str, old: str, new: str, code: str
) -> None:
    tokens = Tokens("queue", {}, {"AKID": Token("shop", "admin", "", "AKID", "s")})
    http_request = signed_request("s", b"{}")
    value = http_request.headers[header].replace(old, new)
    http_request.headers = CIMultiDict({**http_request.headers, header: value})
    with pytest.raises(SqsError) as exc_info:
        signatures.authorize(tokens, http_request, "read")
    assert (exc_info.value.status, exc_info.value.code) == (403, code)


@pytest.mark.parametrize("token", ["AKID", "s"])
def test_signing_key_is_not_a_bearer_token(token: str) -> None:
    tokens = Tokens("queue", {}, {"AKID": Token("shop", "admin", "", "AKID", "s")})
    http_request = signed_request("s", b"{}")
    http_request.headers = {"Authorization": f"Bearer {token}"}
    with pytest.raises(ApiError) as exc_info:
        signatures.authorize(tokens, http_request, "read")
    assert exc_info.value.status == 401


def test_valid_signature_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    tokens = Tokens("queue", {}, {"AKID": Token("shop", "read", "", "AKID", "s")})
    http_request = signed_request("s", b"{}")
    signatures.authorize(tokens, http_request, "read")
    # A signature is valid for 15 minutes.
    monkeypatch.setattr(signatures, "time", lambda: time() + 16 * 60)
    with pytest.raises(SqsError, match="expired"):
        signatures.authorize(tokens, http_request, "read")


def test_form_is_converted_to_json_parameters() -> None:
    form = query_protocol.read_form(
        b"Action=SendMessage&Attribute.2.Name=b&Attribute.2.Value=2&Attribute.1.Name=a"
        b"&Attribute.1.Value=1&TagKey.1=x&TagKey.2=y%26&AttributeNames="
        b"&SendMessageBatchRequestEntry.1.Id=i"
        b"&SendMessageBatchRequestEntry.1.MessageAttribute.1.Name=n"
        b"&SendMessageBatchRequestEntry.1.MessageAttribute.1.Value.DataType=String"
    )
    assert query_protocol.to_json_parameters(form) == {
        "Action": "SendMessage",
        "Attributes": {"a": "1", "b": "2"},
        "TagKeys": ["x", "y&"],
        "AttributeNames": [],
        "Entries": [{"Id": "i", "MessageAttributes": {"n": {"DataType": "String"}}}],
    }
    with pytest.raises(SqsError):
        query_protocol.read_form(b"Action=SendMessage&a=1&a.b=2")
