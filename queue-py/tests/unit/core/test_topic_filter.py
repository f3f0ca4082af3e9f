"""Tests of the filters with which a subscription selects a topic's messages."""

import json
from typing import Any

import pytest

from message_queue.core.filter_index import FilterIndex
from message_queue.core.topic_filter import (
    MAX_BODY_DEPTH,
    Candidate,
    body_filter,
    parse_filter,
)
from message_queue.node.topics.publishing import SLICE_STEPS


def run_match(document: object, headers: object, body: object) -> tuple[bool, list[int]]:
    """Return the result of a match, and the cost of each of its pieces."""
    message = Candidate(json.dumps(headers).encode(), json.dumps(body).encode())
    match, costs = parse_filter(document).start(message), []
    try:
        while True:
            costs.append(next(match))
    except StopIteration as end:
        is_match = end.value
    assert parse_filter(document).match_directly(message) in (None, is_match)
    index, message_filter = FilterIndex[None](), parse_filter(document)
    index.add(message_filter, None)
    assert index.find(message) == [message_filter] or not is_match
    index.remove(message_filter)
    assert (index.find(message), index.steps) == ([], 0)
    return is_match, costs


def matches(document: object, headers: object = None, body: object = None) -> bool:
    return run_match(document, headers, body)[0]


def nest(value: object, depth: int) -> Any:
    for _ in range(depth):
        value = {"a": value}
    return value


@pytest.mark.parametrize(
    ("conditions", "matching", "other"),
    [
        ("a", ["a", ["b", "a"]], ["A", "ab", None, []]),
        (["a", 1], ["a", 1, 1.0], ["1", True]),
        (True, [True], [1, "true"]),
        (None, [None], [0, ""]),
        (0.1, [0.1], [0.2]),
        ({"prefix": "eu-"}, ["eu-", "eu-west"], ["us-eu-", 1]),
        ({"suffix": ".png"}, ["a.png"], ["a.png.gz"]),
        ({"equals-ignore-case": "Straße"}, ["STRASSE"], ["street"]),
        ({"numeric": [">", 0, "<=", 5]}, [0.5, 5], [0, 6, "3", True, 10**400]),
        ({"anything-but": ["a", 1]}, ["b", 2, ["a", "b"]], ["a", 1]),
        ({"anything-but": {"prefix": "a"}}, ["ba"], ["ab"]),
        ({"exists": True}, ["", None], []),
        ({"cidr": "10.0.0.0/24"}, ["10.0.0.0", "10.0.0.255"], ["10.0.1.0", "::1", "x", 167772161]),
        ({"cidr": "2001:db8::1/32"}, ["2001:DB8::7"], ["2001:db9::", "10.0.0.1"]),
        ({"wildcard": "a*b*c"}, ["abc", "a\nbbc", "acbc"], ["ac", "abcd", "Abc", 1]),
        ({"wildcard": "ab*ba"}, ["abba"], ["aba"]),
        ({"wildcard": "*b*bc"}, ["bbc"], ["bc"]),
        ({"wildcard": "*"}, ["", "a"], [None]),
        ({"wildcard": r"?.\*\\"}, ["?.*\\"], ["a.*\\", "?.a\\"]),
        ({"wildcard": "*a" * 100 + "*b*"}, ["a" * 100 + "b"], ["a" * 10_000]),
        ({"anything-but": {"wildcard": ["*.png", "*.gif"]}}, ["a.txt"], ["a.gif"]),
    ],
)
def test_condition_selects_values_and_requires_the_header_or_field(
    conditions: object, matching: list[object], other: list[object]
) -> None:
    values, on_headers = matching + other, {"h": conditions}
    assert [value for value in values if matches(on_headers, {"h": value})] == matching
    assert not matches(on_headers, {"unrelated": "a"}, body={"h": matching[0]})
    on_body = body_filter({"h": conditions if isinstance(conditions, list) else [conditions]})
    assert [value for value in values if matches(on_body, body={"h": value})] == matching
    assert not matches(on_body, {"h": matching[0]}, body={"unrelated": "a"})


def test_all_headers_and_one_alternative_must_match() -> None:
    document = {"a": 1, "$or": [{"b": 2}, {"c": {"exists": False}}]}
    assert matches(document, {"a": 1})
    assert matches(document, {"a": 1, "b": 2, "c": 3})
    assert not matches(document, {"a": 1, "c": 3})
    assert not matches(document, {"b": 2})
    assert matches({}, {})


@pytest.mark.parametrize(
    ("policy", "matching", "other"),
    [
        ({}, [{}, "not JSON"], []),
        (
            {"a.b.c": [1]},
            [{"a": {"b": {"c": 1}}}, {"a.b.c": 1}, {"a.b": [{"c": [1]}]}, {"a": {"b.c": 1}}],
            [{"a": {"b": 1}}, {"a": {"c": 1}}, {"a": "b.c"}],
        ),
        ({"a.b": {"c.": [1]}}, [{"a": {"b": {"c.": 1}}}], [{"a": {"b": {"c": 1}}}]),
        ({"a.b": [{"exists": False}]}, [{"a": {}}], [{"a": {"b": 1}}, {"a.b": 1}]),
        (
            {"ip": [{"cidr": f"10.{n}.0.0/16"} for n in range(150)]},
            [{"ip": ["::1"] * 200 + ["10.149.0.1"]}],
            [{"ip": ["192.0.2.1"] * 200}],
        ),
        (
            {"a": {"b": [1], "c": [2]}},
            [{"a": {"b": 1, "c": [[2]]}}, {"a": [0, [{"b": 1, "c": 2}]]}],
            [{"a": [{"b": 1}, {"c": 2}]}, {"a": 1}, {"b": 1, "c": 2}],
        ),
        (
            {"a": {"b": [{"exists": False}]}},
            [{}, {"a": 1}, {"a": {"b": []}}, {"a": {"b": {"c": 1}}}],
            [{"a": {"b": None}}, "not JSON", "[]", 1],
        ),
        ({"a": {"$or": [{"b": [1]}, {"c": [2]}]}}, [{"a": {"c": 2}}], [{"c": 2}]),
        ({"prefix": {"numeric": [">", 1]}}, [{"prefix": {"numeric": 1}}], [{"prefix": 2}]),
        (
            {"n": [1]},
            [
                '{"n": 1, "huge": 1e999}',
                {"n": 1, "text": '\\"' + "[" * 500},
                {"n": 1, **nest(0, MAX_BODY_DEPTH)},
            ],
            ['{"n": 1', {"n": 1, **nest(0, MAX_BODY_DEPTH + 1)}, '{"n": 1, "a": ' + "[" * 100_000],
        ),
    ],
)
def test_body_filter_selects_bodies(
    policy: dict[str, Any], matching: list[object], other: list[object]
) -> None:
    document = body_filter(policy)
    assert [body for body in matching + other if matches(document, body=body)] == matching


def test_header_may_have_the_name_that_marks_a_body_filter() -> None:
    assert matches({"$body": {"prefix": "a"}}, {"$body": "ab"})


@pytest.mark.parametrize(
    ("document", "fields"),
    [
        ({"h": [{"prefix": "b"}] * 100}, {"h": ["a"] * 3000}),
        ({"h": [{"wildcard": "*b*"}] * 100}, {"h": "a" * 60_000}),
        (body_filter({"$or": [{"h": {"i": [1]}}] * 100}), {"h": [{}] * 3000}),
    ],
)
def test_cost_grows_with_the_message(document: object, fields: object) -> None:
    assert sum(run_match(document, fields, fields)[1]) > 10 * SLICE_STEPS


@pytest.mark.parametrize(
    ("conditions", "value", "expected"),
    [
        ([{"prefix": "b"}] * 100, ["a"] * 4000, False),
        ([{"prefix": "b"}] * 100, ["a"] * 4000 + ["b"], True),
        ([{"wildcard": "*b*"}] * 100, ["a" * 60_000], False),
        ([{"wildcard": "*b*"}] * 100 + [{"suffix": "a"}], ["a" * 60_000], True),
        ({"anything-but": {"wildcard": ["*b*"] * 100}}, ["a" * 60_000], True),
        ({"anything-but": {"wildcard": ["*b*"] * 100 + ["*a"]}}, ["a" * 60_000], False),
    ],
)
def test_costly_match_can_pause_often(conditions: object, value: object, expected: bool) -> None:
    result, costs = run_match({"h": conditions}, {"h": value}, 0)
    assert result is expected
    assert max(costs) < SLICE_STEPS < sum(costs) / 10


def test_number_of_constants_does_not_affect_the_cost() -> None:
    result, costs = run_match({"h": list(range(150))}, {"h": [-1] * 3000 + [149]}, 0)
    assert result
    assert sum(costs) < SLICE_STEPS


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
        {"h": {"cidr": "10.0.0.0/33"}},
        {"h": {"cidr": 1}},
        {"h": {"wildcard": "a\\"}},
        {"h": {"wildcard": "\\a"}},
        {"h": {"nested": ["a"]}},
        {"h": "a", **body_filter({"h": ["a"]})},
        body_filter({"h": {"prefix": "a"}}),
        body_filter({"h": {}}),
        body_filter({"a": {"b": list(range(100))}, "c": list(range(51))}),
        body_filter(nest(["a"], 100)),
    ],
)
def test_invalid_filter_raises(document: object) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        parse_filter(document)
