"""Tests that `QueueClient` sends values unchanged, or raises an error that names the argument."""

import datetime
import enum
import pickle
from decimal import Decimal
from types import MappingProxyType
from typing import Any

import msgspec
import pytest

from message_queue.api.frames import parse
from message_queue.api.schemas import ProduceBody, decode_json
from message_queue.client import LeaseLost, QueueClient, QueueError, Refused, Unavailable
from message_queue.client.items import Reply
from message_queue.client.session import Session
from message_queue.vendor.nodekit.formats.json_codec import encode

produce_decoder = msgspec.json.Decoder(ProduceBody)


class FakeClient(QueueClient):
    """A client that records its last request instead of sending it."""

    def __init__(self) -> None:
        super().__init__("nowhere")
        self.last_request = b""
        self.reply = Reply(201, {"id": "a", "ids": ["a"]})
        self._session = Session(self._settings, 1.0, self._stop)
        self._session.connection.request = self._record  # type: ignore[method-assign]

    async def _record(self, partition: int, item: dict[str, Any], **options: Any) -> Reply:
        self.last_request = encode(item)
        return self.reply


NUMBERS = [
    "18446744073709551615",
    "-9223372036854775809",
    "1" + "0" * 300,
    "12345678901234567.89",
    "1.50",
    "-0",
    "1E400",
]


@pytest.mark.parametrize("number", NUMBERS)
async def test_numbers_of_any_size_keep_their_digits(number: str) -> None:
    text = b'{"queue":"q","body":[%b]}' % number.encode()
    body = decode_json(text, produce_decoder).body
    assert isinstance(body, msgspec.Raw)
    assert bytes(body) == b"[%b]" % number.encode()
    [item] = parse(b'{"op":"produce","queue":"q","body":%b}' % number.encode())
    assert bytes(item.body) == number.encode()  # type: ignore[union-attr]
    client = FakeClient()
    await client.produce("q", msgspec.Raw(number))
    assert b'"body":' + number.encode() in client.last_request


@pytest.mark.parametrize(
    "body", [None, 0, False, "", "é😀", [], {}, {"a": [1, {"b": 1.5}]}, 1 << 70]
)
async def test_json_values_are_sent_unchanged(body: object) -> None:
    client = FakeClient()
    await client.produce("q", body)
    assert b'"body":' + msgspec.json.encode(body) in client.last_request


class Color(enum.Enum):
    RED = "red"


@pytest.mark.parametrize(
    ("body", "pattern"),
    [
        (float("nan"), "body: JSON cannot represent nan"),
        ({"a": [1, float("inf")]}, r"body\.a\[1\]: JSON cannot represent inf"),
        (b"bytes", "body: JSON cannot represent bytes"),
        ({"at": datetime.datetime.now(datetime.UTC)}, "body.at: JSON cannot represent datetime"),
        ({1: 2}, "body: JSON keys must be strings, got 1"),
        ({"amount": Decimal("19.90")}, r"body\.amount: JSON cannot represent Decimal"),
        ([(1, 2)], r"body\[0\]: JSON cannot represent tuple"),
        ({1, 2}, "body: JSON cannot represent set"),
        ([Color.RED], r"body\[0\]: JSON cannot represent Color"),
        ("\ud800", "body: .*surrogates"),
        (object(), "body: .*object"),
    ],
)
async def test_non_json_value_raises_with_its_path(body: object, pattern: str) -> None:
    client = FakeClient()
    for call in (client.produce("q", body), client.produce_many("q", [body])):
        with pytest.raises((TypeError, ValueError), match=pattern):
            await call
    assert not client.last_request


async def test_falsy_arguments_are_not_dropped_or_coerced() -> None:
    client = FakeClient()
    await client.produce("q", 1, ttl_ms=0, group_id="", priority=False)  # type: ignore[arg-type]
    for expected in (b'"ttl_ms":0', b'"group_id":""', b'"priority":false'):
        assert expected in client.last_request
    await client.produce("q", 1, delay_ms=0, priority=0, headers=None)
    assert b"delay_ms" not in client.last_request
    with pytest.raises(TypeError, match="queue must be a string"):
        await client.produce(b"q", 1)  # type: ignore[arg-type]


async def test_durations_accept_seconds_and_timedelta() -> None:
    client = FakeClient()
    await client.produce("q", 1, delay=1.5, ttl=datetime.timedelta(minutes=1), idempotency_key="k")
    item = msgspec.json.decode(client.last_request)
    assert (item["delay_ms"], item["ttl_ms"], item["dedupe_id"]) == (1500, 60_000, "k")


@pytest.mark.parametrize(
    "options",
    [
        {"delay": -1},
        {"delay": "1"},
        {"delay_ms": False},
        {"ttl": float("inf")},
        {"delay": 1, "delay_ms": 1},
    ],
)
async def test_invalid_option_raises_before_anything_is_sent(options: dict[str, Any]) -> None:
    client = FakeClient()
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        await client.produce("q", 1, **options)
    assert not client.last_request


async def test_duplicate_attribute_reports_deduplication() -> None:
    client = FakeClient()
    assert (await client.produce("q", 1, idempotency_key="d")).duplicate is False
    client.reply = Reply(200, {"id": "a", "duplicate": True})
    duplicate_id = await client.produce("q", 1, idempotency_key="d")
    assert (duplicate_id, duplicate_id.duplicate) == ("a", True)
    # After a resend, the duplicate may be this client's own first attempt, so `duplicate` is None
    # (unknown).
    client.reply = Reply(200, {"id": "a", "duplicate": True}, again=True)
    assert (await client.produce("q", 1, idempotency_key="d")).duplicate is None


async def test_headers_may_be_any_mapping() -> None:
    client = FakeClient()
    await client.produce("q", 1, headers=MappingProxyType({"a": "b"}))
    assert b'"headers":{"a":"b"}' in client.last_request


@pytest.mark.parametrize("error", [Refused(429, {"error": "x"}), LeaseLost("a"), Unavailable("x")])
def test_exceptions_survive_pickling(error: QueueError) -> None:
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - pickled on this line
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
