"""Tests of the conversion of dataclasses and structs to and from plain JSON."""

import json
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any

import msgspec
import pytest

from message_queue.client.bodies import create_decoder, encode_body


class Currency(Enum):
    IDR = "idr"


@dataclass
class Line:
    name: str


@dataclass
class DiscountedLine(Line):
    percent: int


@dataclass
class Invoice:
    amount: Decimal = Decimal("1.50")
    currency: Currency = Currency.IDR
    due: datetime = datetime(2027, 1, 1, tzinfo=UTC)
    lines: tuple[Line, ...] = (Line("kopi ☕"),)
    weight: float | None = 2
    extra: dict[str, Any] = field(default_factory=dict)


class Resize(msgspec.Struct, tag=True, eq=False):
    path: str


class Delete(msgspec.Struct, tag=True):
    path: str


class Model:
    """A class that msgspec does not know."""


@dataclass
class Wrapper:
    model: Model


def to_text(body):
    return msgspec.json.encode(encode_body(body))


def test_record_is_plain_json():
    assert json.loads(to_text(Invoice())) == {
        "amount": "1.50",
        "currency": "idr",
        "due": "2027-01-01T00:00:00Z",
        "lines": [{"name": "kopi ☕"}],
        "weight": 2,
        "extra": {},
    }


@pytest.mark.parametrize(
    ("body", "body_type"),
    [
        (Invoice(), Invoice),
        ({"batch": [Line("a"), Line("b")]}, dict[str, list[Line]]),
        (Delete("a"), Resize | Delete),
    ],
)
def test_consumer_gets_an_equal_body(body, body_type):
    assert create_decoder(body_type)(to_text(body)) == body


def test_record_that_compares_by_identity_is_accepted():
    assert create_decoder(Resize)(to_text(Resize("a"))).path == "a"


@pytest.mark.parametrize(
    ("body", "error"),
    [
        (Line(3), r"body: .* Line: Expected `str`, got `int` - at `\$.name`"),
        ([Line("a"), Line(None)], r"body\[1\]: "),
        (Invoice(weight=float("nan")), "would change this Invoice"),
        (Invoice(extra={"at": datetime(2027, 1, 1, tzinfo=UTC)}), "would change this Invoice"),
        (Invoice(lines=(DiscountedLine("a", 10),)), "would change this Invoice"),
        (Wrapper(Model()), "Model"),
        ([Line("a"), (1, 2)], r"body\[1\]: JSON cannot represent tuple"),
        (Line, "body: "),
    ],
)
def test_body_that_would_change_is_rejected(body, error):
    with pytest.raises(TypeError, match=error):
        encode_body(body)


@pytest.mark.parametrize("body_type", [Model, Wrapper, list[Model], Line("a"), "Line"])
def test_type_that_would_fail_every_message_is_rejected(body_type):
    with pytest.raises(TypeError, match="type must be a dataclass"):
        create_decoder(body_type)
