"""Filters that select the messages of a topic for one subscription.

The syntax is that of an Amazon SNS filter policy. A filter maps header names to lists of
conditions, and a message matches if each named header satisfies at least one of its conditions:

    {"kind": ["order", {"prefix": "refund."}], "amount": [{"numeric": [">", 100]}]}

A single condition may be written without the list. The key `$or` holds a list of filters, of which
at least one must match. If a header is a list, as SNS's `String.Array` is, any element may match.

A *body filter* applies a policy to the fields of the message's body instead. Its policy can be
nested, so its conditions always need the list:

    {"$body": {"matches": {"customer": {"country": ["ID", "SG"]}}}}

The key `customer.country` addresses the same field, and also a field with that exact name.
"""

from collections.abc import Generator, Mapping
from functools import cached_property
from itertools import accumulate
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct

from message_queue.core.filter_conditions import (
    MAX_CONDITIONS,
    MISSING,
    Condition,
    parse_conditions,
)

MAX_OR_DEPTH: Final = 5
MAX_POLICY_DEPTH: Final = 16
"""The limit on the nesting of the fields in a body filter."""
MAX_BODY_DEPTH: Final = 100
"""A body with deeper nesting matches no body filter.

The decoder's own limit depends on the Python version and on the depth of the call stack.
"""
MAX_FILTER_BYTES: Final = 32 << 10
"""The limit on a filter's JSON text. Every election transfers all filters of the partition."""
CHARS_PER_STEP: Final = 16
_VISIT_STEPS: Final = 4
"""The cost of looking up a field, without that of its conditions."""
_CHUNK_STEPS: Final = 10_000
"""Tests that cost more than this are split, so that a match can pause between them."""
_BODY_KEY: Final = "$body"
_BODY_OPERATOR: Final = "matches"
_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))
_DEPTH_CHANGES: Final = dict(zip(b"[]{}", (1, -1, 1, -1), strict=True))
_decoder: Final = msgspec.json.Decoder(float_hook=float)  # The hook turns 1e999 into infinity.
type Steps[T] = Generator[int, None, T]
"""A computation that yields the cost of each piece of work first, so its caller can pause it.

The unit is the *step*, which is the cost of comparing two short strings.
"""


class Field(NamedTuple):
    """A header, or a field at the top level of the body."""

    name: str
    is_in_body: bool


class Candidate:
    """A message to be matched. Its JSON is decoded at most once, when a filter first needs it."""

    def __init__(self, headers: bytes | None, body: bytes) -> None:
        self._headers = headers
        self._body = body
        self.size_bytes = len(headers or b"") + len(body)

    @cached_property
    def headers(self) -> Mapping[str, object]:
        """The headers by name."""
        headers = _decode(self._headers or b"{}")
        return headers if isinstance(headers, dict) else {}

    @cached_property
    def body(self) -> Mapping[str, object] | None:
        """The body's fields, or None unless it is a JSON object or a string that contains one."""
        text, body = self._body, _decode(self._body)
        if isinstance(body, str):  # The body of an SNS message is always a string.
            text = body.encode()
            body = _decode(text)
        return body if isinstance(body, dict) and not _is_too_deep(text) else None

    def value_of(self, field: Field) -> object:
        """Return the value of a field, or `MISSING`."""
        fields = self.body if field.is_in_body else self.headers
        return MISSING if fields is None else fields.get(field.name, MISSING)


class _Policy(Struct, eq=False):
    """The rules for the fields of one object: a message's headers, its body or a part of that."""

    conditions: dict[str, Condition] = {}
    nested: dict[str, _Policy] = {}
    alternatives: list[_Policy] = []
    condition_count: int = 0
    """The number of conditions, including those in `nested` and `alternatives`."""

    def matches_headers(self, headers: Mapping[str, object]) -> Steps[bool]:
        for name, condition in self.conditions.items():
            value = headers.get(name, MISSING)
            if isinstance(value, list):
                is_match = yield from _matches_any(condition, value)
            elif condition.is_costly:
                is_match = yield from _matches_any(condition, [value])
            else:
                is_match = condition.test(value)
            if not is_match:
                return False
        for policy in self.alternatives:
            if (yield from policy.matches_headers(headers)):
                return True
        return not self.alternatives

    def matches_fields(self, fields: Mapping[str, object]) -> Steps[bool]:
        """Match an object of the body. In a list of objects, one element must satisfy all rules."""
        yield _VISIT_STEPS
        for name, condition in self.conditions.items():
            # As in SNS, conditions see only leaves. An object or an empty list counts as missing.
            items = yield from _look_up(fields, name)
            leaves = [item for item in items if not isinstance(item, dict)]
            if not (yield from _matches_any(condition, leaves or [MISSING])):
                return False
        for name, nested in self.nested.items():
            items = yield from _look_up(fields, name)
            objects = [item for item in items if isinstance(item, dict)]
            for item in objects or [{}]:
                if (yield from nested.matches_fields(item)):
                    break
            else:
                return False
        for policy in self.alternatives:
            if (yield from policy.matches_fields(fields)):
                return True
        return not self.alternatives


class Filter:
    """A parsed filter. Create it with `parse_filter`."""

    def __init__(self, policy: _Policy, is_for_body: bool) -> None:
        self._policy = policy
        self._is_for_body = is_for_body
        self.base_steps = _VISIT_STEPS + policy.condition_count
        """The cost of a match apart from what it yields, which grows with the message."""
        conditions = policy.conditions
        self._is_simple = bool(conditions) and not (
            policy.nested
            or policy.alternatives
            or any(condition.is_costly for condition in conditions.values())
            or (is_for_body and any("." in name for name in conditions))
        )
        self.direct_steps = sum(condition.steps for condition in conditions.values()) + 1
        """The cost of `match_directly`."""
        self.required_constants = {
            Field(name, is_for_body): condition.constants
            for name, condition in conditions.items()
            if condition.constants and not (is_for_body and "." in name)
        }
        """The fields that must equal one of their constants, or be a list that contains one."""

    def match_directly(self, message: Candidate) -> bool | None:
        """Match cheap conditions on single values. Return None if the match needs `start`.

        For such a filter, the generators of `start` would cost more than the tests.
        """
        if not self._is_simple:
            return None
        if (fields := message.body if self._is_for_body else message.headers) is None:
            return False
        for name, condition in self._policy.conditions.items():
            value = fields.get(name, MISSING)
            if type(value) is list or type(value) is dict:
                return None
            if not condition.test(value):
                return False
        return True

    def start(self, message: Candidate) -> Steps[bool]:
        """Return a match that the caller can run in several parts."""
        if self._is_for_body:
            return self._matches_body(message)
        return self._policy.matches_headers(message.headers)

    def _matches_body(self, message: Candidate) -> Steps[bool]:
        if not self._policy.condition_count:
            return True
        return message.body is not None and (yield from self._policy.matches_fields(message.body))


def body_filter(policy: dict[str, Any]) -> dict[str, Any]:
    """Return the filter that applies a policy to the message's body."""
    return {_BODY_KEY: {_BODY_OPERATOR: policy}}


def body_policy(document: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the policy in a body filter, or None for any other filter."""
    condition = document.get(_BODY_KEY)
    policy = condition.get(_BODY_OPERATOR) if isinstance(condition, dict) else None
    return policy if isinstance(policy, dict) and document == body_filter(policy) else None


def parse_filter(document: object) -> Filter:
    """Parse a filter from decoded JSON. The empty filter `{}` matches every message.

    Raises:
        ValueError: The filter is invalid. The message names the header and the cause.
    """
    fields = body_policy(document) if isinstance(document, dict) else None
    policy = _parse(document if fields is None else fields, fields is not None, 0, 0)
    if policy.condition_count > MAX_CONDITIONS:
        raise ValueError(f"A filter can have at most {MAX_CONDITIONS} conditions")
    if len(msgspec.json.encode(document)) > MAX_FILTER_BYTES:
        raise ValueError(f"A filter can have at most {MAX_FILTER_BYTES:,} bytes")
    return Filter(policy, fields is not None)


def _parse(document: object, is_for_body: bool, depth: int, or_depth: int) -> _Policy:
    if not isinstance(document, dict):
        raise ValueError("A filter must be an object that maps names to conditions")  # noqa: TRY004
    policy = _Policy()
    for name, value in document.items():
        try:
            if name == "$or":
                if not (isinstance(value, list) and value and all(value)):
                    raise ValueError("Expected a list of filters, none of which is empty")
                if or_depth == MAX_OR_DEPTH:
                    raise ValueError(f"Cannot be nested more than {MAX_OR_DEPTH} levels deep")
                policy.alternatives = [
                    _parse(item, is_for_body, depth, or_depth + 1) for item in value
                ]
            elif is_for_body and not isinstance(value, list):
                if not (isinstance(value, dict) and value):
                    raise ValueError("Expected a list of conditions, or an object with fields")
                if depth == MAX_POLICY_DEPTH:
                    raise ValueError(f"Cannot be nested more than {MAX_POLICY_DEPTH} levels deep")
                policy.nested[name] = _parse(value, is_for_body, depth + 1, or_depth)
            else:
                policy.conditions[name] = parse_conditions(value)
                policy.condition_count += len(value) if isinstance(value, list) else 1
        except ValueError as error:
            raise ValueError(f"{name[:256]}: {error}") from None
    for part in (*policy.nested.values(), *policy.alternatives):
        policy.condition_count += part.condition_count
    return policy


def _matches_any(condition: Condition, values: list[object]) -> Steps[bool]:
    """Return whether any value satisfies a condition. Split costly work by value, then by part."""
    steps = _VISIT_STEPS + condition.steps * len(values)
    if condition.scans:
        chars = sum(len(value) for value in values if isinstance(value, str))
        steps += condition.scans * chars // CHARS_PER_STEP
    if steps > _CHUNK_STEPS and len(values) > 1:
        count = max(1, len(values) * _CHUNK_STEPS // steps)
        for start in range(0, len(values), count):
            if (yield from _matches_any(condition, values[start : start + count])):
                return True
        return False
    if steps > _CHUNK_STEPS and condition.parts and values != [MISSING]:
        for part in condition.parts:
            if (yield from _matches_any(part, values)):
                return not condition.is_exclusion
        return condition.is_exclusion
    yield steps
    return any(map(condition.test, values))


def _look_up(fields: Mapping[str, object], key: str) -> Steps[list[object]]:
    """Return the values of a key. Each dot in it may be part of a name or separate two names."""
    if "." not in key:
        return (yield from _flatten(fields.get(key, [])))
    values: list[object] = []
    searches = [(fields, key)]
    while searches:
        parent, path = searches.pop()
        yield (1 + path.count(".")) * (2 + len(path) // CHARS_PER_STEP)
        if path in parent:
            values += yield from _flatten(parent[path])
        dot = -1
        while (dot := path.find(".", dot + 1)) >= 0:
            if path[:dot] in parent:
                children = yield from _flatten(parent[path[:dot]])
                rest = path[dot + 1 :]
                searches += [(child, rest) for child in children if isinstance(child, dict)]
    return values


def _flatten(value: object) -> Steps[list[object]]:
    """Return the elements of a list and of the lists in it, or else the value alone."""
    items: list[object] = []
    lists: list[list[object]] = [[value]]
    while lists:
        elements = lists.pop()
        yield 1 + len(elements)
        for element in elements:
            if isinstance(element, list):
                lists.append(element)
            else:
                items.append(element)
    return items


def _decode(text: bytes) -> object:
    try:
        return _decoder.decode(text)
    except msgspec.MsgspecError, RecursionError:
        return None


def _is_too_deep(text: bytes) -> bool:
    """Return whether valid JSON is nested more than `MAX_BODY_DEPTH` levels deep."""
    if text.count(b"[") + text.count(b"{") <= MAX_BODY_DEPTH:
        return False
    outside_strings = text.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"')[::2]
    brackets = b"".join(outside_strings).translate(None, _NOT_BRACKETS)
    return max(accumulate(map(_DEPTH_CHANGES.__getitem__, brackets))) > MAX_BODY_DEPTH
