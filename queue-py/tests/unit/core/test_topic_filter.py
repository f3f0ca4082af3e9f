"""Tests of the filters with which a subscription selects a topic's messages."""

from __future__ import annotations

from decimal import Decimal

import pytest

from message_queue.core.topic_filter import parse_filter


@pytest.mark.parametrize(
    ("conditions", "matching", "other"),
    [
        ("a", ["a", ["b", "a"]], ["A", "ab", None, []]),
        (["a", 1], ["a", 1, 1.0], ["1", True]),
        (True, [True], [1, "true"]),
        (None, [None], [0, ""]),
        (0.1, [0.1, Decimal("0.10")], [0.2]),
        ({"prefix": "eu-"}, ["eu-", "eu-west"], ["us-eu-", 1]),
        ({"suffix": ".png"}, ["a.png"], ["a.png.gz"]),
        ({"equals-ignore-case": "Straße"}, ["STRASSE"], ["street"]),
        ({"numeric": [">", 0, "<=", 5]}, [0.5, 5], [0, 6, "3", True, 10**400]),
        ({"anything-but": ["a", 1]}, ["b", 2, ["a", "b"]], ["a", 1]),
        ({"anything-but": {"prefix": "a"}}, ["ba"], ["ab"]),
        ({"exists": True}, ["", None], []),
    ],
)
def test_condition_selects_values_and_requires_the_header(
    conditions: object, matching: list[object], other: list[object]
) -> None:
    matches = parse_filter({"h": conditions}).matches
    assert [value for value in matching + other if matches({"h": value})] == matching
    assert not matches({"unrelated": "a"})


def test_all_headers_and_one_alternative_must_match() -> None:
    matches = parse_filter({"a": 1, "$or": [{"b": 2}, {"c": {"exists": False}}]}).matches
    assert matches({"a": 1})
    assert matches({"a": 1, "b": 2, "c": 3})
    assert not matches({"a": 1, "c": 3})
    assert not matches({"b": 2})
    assert parse_filter({}).matches({})


@pytest.mark.parametrize(
    "document",
    [
        [],
        "a",
        {"h": []},
        {"h": [["a"]]},
        {"h": {}},
        {"h": {"regex": "a"}},
        {"h": {"prefix": 1}},
        {"h": {"prefix": "a", "suffix": "b"}},
        {"h": {"exists": "yes"}},
        {"h": {"numeric": [">"]}},
        {"h": {"numeric": [[], 1]}},
        {"h": {"numeric": [">", "1"]}},
        {"h": {"anything-but": {"exists": True}}},
        {"h": float("nan")},
        {"h": list(range(151))},
        {"h": 1 << 64},
        {"h": {"anything-but": [-(1 << 64)]}},
        {"h": "x" * 40_000},
        {"$or": []},
        {"$or": [{}]},
        {"$or": ["a"]},
    ],
)
def test_invalid_filter_raises(document: object) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        parse_filter(document)
