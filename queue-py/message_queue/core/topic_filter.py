"""Filters that select the messages of a topic for one subscription.

The syntax is that of an Amazon SNS filter policy. A filter maps header names to lists of
conditions, and a message matches if each named header satisfies at least one of its conditions:

    {"kind": ["order", {"prefix": "refund."}], "amount": [{"numeric": [">", 100]}]}

A single condition may be written without the list. The key `$or` holds a list of filters, of which
at least one must match. If a header is a list, as SNS's `String.Array` is, any element may match.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from decimal import Decimal
from math import isfinite
from typing import Any, Final, TypeGuard

import msgspec

MAX_CONDITIONS: Final = 150
"""The limit of SNS. It bounds the time that matching one message takes."""
MAX_OR_DEPTH: Final = 5
MAX_FILTER_BYTES: Final = 32 << 10
"""The limit on a filter's JSON text. Every election transfers all filters of the partition."""
_MISSING: Final = object()
"""Stands for the value of a header that the message does not have."""
_COMPARISONS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    "=": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_TEXT_TESTS: Final[Mapping[str, Callable[[str, str], bool]]] = {
    "prefix": str.startswith,
    "suffix": str.endswith,
    "equals-ignore-case": lambda value, text: value.casefold() == text.casefold(),
}
_OPERATORS: Final = sorted([*_TEXT_TESTS, "anything-but", "exists", "numeric"])

_Condition = Callable[[object], bool]


class Filter:
    """A parsed filter. Create it with `parse_filter`."""

    def __init__(self, conditions: dict[str, list[_Condition]], alternatives: list[Filter]) -> None:
        self._conditions = conditions
        self._alternatives = alternatives

    def matches(self, headers: Mapping[str, object]) -> bool:
        """Return whether a message with these headers passes the filter."""
        for name, conditions in self._conditions.items():
            value = headers.get(name, _MISSING)
            values = value if isinstance(value, list) else (value,)
            if not any(condition(item) for condition in conditions for item in values):
                return False
        return not self._alternatives or any(item.matches(headers) for item in self._alternatives)

    def count_conditions(self) -> int:
        """Return the total number of conditions."""
        own_count = sum(map(len, self._conditions.values()))
        return own_count + sum(item.count_conditions() for item in self._alternatives)


def parse_filter(document: object) -> Filter:
    """Parse a filter from decoded JSON. The empty filter `{}` matches every message.

    Raises:
        ValueError: The filter is invalid. The message names the header and the cause.
    """
    result = _parse(document, depth=0)
    if result.count_conditions() > MAX_CONDITIONS:
        raise ValueError(f"A filter can have at most {MAX_CONDITIONS} conditions")
    if len(msgspec.json.encode(document)) > MAX_FILTER_BYTES:
        raise ValueError(f"A filter can have at most {MAX_FILTER_BYTES:,} bytes")
    return result


def _parse(document: object, depth: int) -> Filter:
    if not isinstance(document, dict):
        raise ValueError("A filter must be an object that maps header names to conditions")  # noqa: TRY004
    conditions: dict[str, list[_Condition]] = {}
    alternatives: list[Filter] = []
    for name, value in document.items():
        if name == "$or":
            if not (isinstance(value, list) and value and all(value)):
                raise ValueError("$or: Expected a list of filters, none of which is empty")
            if depth == MAX_OR_DEPTH:
                raise ValueError(f"$or: Cannot be nested more than {MAX_OR_DEPTH} levels deep")
            alternatives = [_parse(item, depth + 1) for item in value]
            continue
        try:
            conditions[name] = [_parse_condition(item) for item in _as_list(value)]
        except ValueError as error:
            raise ValueError(f"{name[:256]}: {error}") from None
    return Filter(conditions, alternatives)


def _as_list(value: object) -> list[object]:
    if value == []:
        raise ValueError("An empty list matches no message")
    return value if isinstance(value, list) else [value]


def _parse_condition(condition: object) -> _Condition:
    if not isinstance(condition, dict):
        return _parse_constant(condition)
    if len(condition) != 1:
        raise ValueError("A condition must have exactly one operator")
    [(name, operand)] = condition.items()
    if name in _TEXT_TESTS:
        return _parse_text_test(name, operand)
    if name == "numeric":
        return _parse_range(operand)
    if name == "anything-but":
        return _parse_exclusion(operand)
    if name == "exists":
        if not isinstance(operand, bool):
            raise ValueError("exists: Expected true or false")
        return lambda value: (value is not _MISSING) is operand
    raise ValueError(f"Unknown operator {name[:64]!r}. Use one of {', '.join(_OPERATORS)}")


def _parse_constant(constant: object) -> _Condition:
    if _is_number(constant):
        return _parse_range(["=", constant])
    if constant is None or isinstance(constant, str | bool):
        # Compare the types too, because Python considers True equal to 1.
        return lambda value: type(value) is type(constant) and value == constant
    raise ValueError("Expected a string, a finite number, true, false, null or an operator")


def _parse_text_test(name: str, text: object) -> _Condition:
    if not isinstance(text, str):
        raise ValueError(f"{name}: Expected a string")  # noqa: TRY004
    test = _TEXT_TESTS[name]
    return lambda value: isinstance(value, str) and test(value, text)


def _parse_range(operand: object) -> _Condition:
    """Parse a list such as `[">", 0, "<=", 5]`."""
    if not (
        isinstance(operand, list)
        and len(operand) in (2, 4)
        and all(isinstance(name, str) and name in _COMPARISONS for name in operand[::2])
        and all(map(_is_number, operand[1::2]))
    ):
        raise ValueError('numeric: Expected one or two comparisons, such as [">", 0, "<=", 5]')
    if any(type(bound) is int and bound.bit_length() > 63 for bound in operand[1::2]):
        raise ValueError("An integer must fit in 64 bits")  # Peers exchange filters as MessagePack.
    bounds = [
        (_COMPARISONS[name], _to_comparable(bound))
        for name, bound in zip(operand[::2], operand[1::2], strict=True)
    ]
    return lambda value: (
        _is_number(value) and all(test(_to_comparable(value), bound) for test, bound in bounds)
    )


def _parse_exclusion(operand: object) -> _Condition:
    """Parse the operand of `anything-but`. A missing header does not match, as in SNS."""
    if isinstance(operand, dict):
        if len(operand) != 1 or not operand.keys() <= _TEXT_TESTS.keys():
            raise ValueError(f"anything-but: Expected values, or one of {', '.join(_TEXT_TESTS)}")
        [(name, texts)] = operand.items()
        excluded = [_parse_text_test(name, text) for text in _as_list(texts)]
    else:
        excluded = [_parse_constant(constant) for constant in _as_list(operand)]
    if len(excluded) > MAX_CONDITIONS:
        raise ValueError(f"anything-but: Expected at most {MAX_CONDITIONS} values")
    return lambda value: value is not _MISSING and not any(test(value) for test in excluded)


def _is_number(value: object) -> TypeGuard[int | float | Decimal]:
    return type(value) is int or (isinstance(value, float | Decimal) and isfinite(value))


def _to_comparable(number: int | float | Decimal) -> int | float:
    """Convert a `Decimal` to a float, because `Decimal("0.1")` does not equal the float 0.1."""
    return float(number) if isinstance(number, Decimal) else number
