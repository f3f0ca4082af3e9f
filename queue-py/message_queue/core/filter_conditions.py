"""The conditions of a filter (see `topic_filter`), each of which tests a single value."""

import operator
import re
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from ipaddress import ip_address, ip_network
from math import isfinite
from typing import Any, Final, TypeGuard

from msgspec import Struct

MAX_CONDITIONS: Final = 150
"""The limit of SNS on the conditions of one filter."""
MISSING: Final = object()
"""Stands for the value of a header or field that the message does not have."""
_MAX_ADDRESS_CHARS: Final = 45
_COMPARISONS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    "=": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_TEXT_OPERATORS: Final = ("prefix", "suffix", "equals-ignore-case", "wildcard")
_OPERATORS: Final = sorted([*_TEXT_OPERATORS, "anything-but", "cidr", "exists", "numeric"])
_WILDCARD_TOKEN: Final = re.compile(r"\\.?|\*|[^\\*]+", re.DOTALL)


class Condition(Struct, frozen=True):
    """A test of one value, and an estimate of its cost."""

    test: Callable[[object], bool]
    steps: int = 1
    """The cost of testing a short value, where 1 is the cost of comparing two strings."""
    scans: int = 0
    """How often the test may read a whole string, however long it is."""
    is_costly: bool = False
    """Whether even a header with a single value needs a cost estimate (`cidr`, `wildcard`)."""
    parts: tuple[Condition, ...] = ()
    """The conditions that `test` combines, if any. A costly match runs them one at a time."""
    is_exclusion: bool = False
    """Whether an existing value must satisfy none of the `parts`, instead of at least one."""
    constants: frozenset[object] = frozenset()
    """If there are any, only a value that equals one of them can pass the test."""


def parse_conditions(value: object) -> Condition:
    """Parse one condition or a list, of which any must hold. Raise `ValueError` if invalid."""
    items = _as_list(value)
    operators = [item for item in items if isinstance(item, dict)]
    conditions = [_parse_operator(item) for item in operators if item.keys() != {"cidr"}]
    if networks := [item["cidr"] for item in operators if item.keys() == {"cidr"}]:
        conditions.append(_parse_networks(networks))
    if constants := [item for item in items if not isinstance(item, dict)]:
        conditions.append(_parse_constants(constants))
    return _any_of(conditions)


def _as_list(value: object) -> list[object]:
    if value == []:
        raise ValueError("An empty list matches no message")
    return value if isinstance(value, list) else [value]


def _any_of(conditions: Sequence[Condition]) -> Condition:
    if len(conditions) == 1:
        return conditions[0]
    tests = [condition.test for condition in conditions]
    return Condition(
        lambda value: any(test(value) for test in tests),
        1 + sum(condition.steps for condition in conditions),
        sum(condition.scans for condition in conditions),
        any(condition.is_costly for condition in conditions),
        tuple(conditions),
    )


def _parse_operator(condition: dict[str, object]) -> Condition:
    if len(condition) != 1:
        raise ValueError("A condition must have exactly one operator")
    [(name, operand)] = condition.items()
    if name in _TEXT_OPERATORS:
        return _parse_text_test(name, operand)
    if name == "numeric":
        return _parse_range(operand)
    if name == "anything-but":
        return _parse_exclusion(operand)
    if name == "exists":
        if not isinstance(operand, bool):
            raise ValueError("exists: Expected true or false")
        return Condition(lambda value: (value is not MISSING) is operand)
    raise ValueError(f"Unknown operator {name[:64]!r}. Use one of {', '.join(_OPERATORS)}")


def _parse_constants(constants: Sequence[object]) -> Condition:
    """Parse the values of which one must be equal. Their number does not affect the cost."""
    for constant in constants:
        if not (constant is None or isinstance(constant, str | bool) or _is_number(constant)):
            raise ValueError("Expected a string, a finite number, true, false, null or an operator")
        _check_integer(constant)
    # Each type has its own set, because Python considers True equal to 1.
    texts = {item for item in constants if isinstance(item, str)}
    numbers = {_to_comparable(item) for item in constants if _is_number(item)}
    keywords = {item for item in constants if item is None or isinstance(item, bool)}

    def test(value: object) -> bool:
        if isinstance(value, str):
            return value in texts
        if value is None or isinstance(value, bool):
            return value in keywords
        return _is_number(value) and _to_comparable(value) in numbers

    return Condition(test, steps=2, constants=frozenset(texts | numbers | keywords))


def _parse_text_test(name: str, text: object) -> Condition:
    if not isinstance(text, str):
        raise ValueError(f"{name}: Expected a string")  # noqa: TRY004
    if name == "wildcard":
        return _parse_wildcard(text)
    if name == "equals-ignore-case":
        folded = text.casefold()  # Folding never shortens a string, so longer values are skipped.
        return Condition(
            lambda value: (
                isinstance(value, str) and len(value) <= len(folded) and value.casefold() == folded
            ),
            1 + len(text) // 16,
        )
    test = str.startswith if name == "prefix" else str.endswith
    return Condition(lambda value: isinstance(value, str) and test(value, text))


def _parse_wildcard(pattern: str) -> Condition:
    """Parse a pattern in which `*` matches any text, and a backslash escapes `*` or itself."""
    parts = [""]
    for token in _WILDCARD_TOKEN.findall(pattern):
        if token == "*":  # noqa: S105 - This is no password.
            parts.append("")
        elif token.startswith("\\") and token[1:] not in ("*", "\\"):
            raise ValueError("wildcard: A backslash must be followed by * or by another backslash")
        else:
            parts[-1] += token.removeprefix("\\")
    if len(parts) == 1:
        return Condition(lambda value: value == parts[0], is_costly=True)
    first, *middle, last = parts

    def test(value: object) -> bool:
        # The earliest occurrence of a part leaves the most room for the following ones. Unlike a
        # regular expression, the search therefore never backtracks.
        if not (isinstance(value, str) and value.startswith(first) and value.endswith(last)):
            return False
        start, end = len(first), len(value) - len(last)
        for part in middle:
            index = value.find(part, start, end)
            if index < 0:
                return False
            start = index + len(part)
        return start <= end

    # In the worst case, `str.find` compares most of a part at each position.
    scans = 1 + max(map(len, middle)) // 16 if middle else 0
    return Condition(test, len(parts), scans, is_costly=True)


def _parse_networks(operands: Sequence[object]) -> Condition:
    """Parse all `cidr` conditions of a list. They share the costly parsing of the address."""
    try:
        networks = [
            ip_network(item if isinstance(item, str) else "", strict=False) for item in operands
        ]
    except ValueError:
        raise ValueError('cidr: Expected an IP network, such as "10.0.0.0/24"') from None

    def test(value: object) -> bool:
        if not isinstance(value, str) or len(value) > _MAX_ADDRESS_CHARS:
            return False
        try:
            address = ip_address(value)
        except ValueError:
            return False
        return any(address in network for network in networks)

    return Condition(test, steps=78 + 2 * len(networks), is_costly=True)


def _parse_range(operand: object) -> Condition:
    """Parse a list such as `[">", 0, "<=", 5]`."""
    if not (
        isinstance(operand, list)
        and len(operand) in (2, 4)
        and all(isinstance(name, str) and name in _COMPARISONS for name in operand[::2])
        and all(map(_is_number, operand[1::2]))
    ):
        raise ValueError('numeric: Expected one or two comparisons, such as [">", 0, "<=", 5]')
    for bound in operand[1::2]:
        _check_integer(bound)
    bounds = [
        (_COMPARISONS[name], _to_comparable(bound))
        for name, bound in zip(operand[::2], operand[1::2], strict=True)
    ]
    return Condition(
        lambda value: (
            _is_number(value) and all(test(_to_comparable(value), bound) for test, bound in bounds)
        ),
        steps=6,
    )


def _parse_exclusion(operand: object) -> Condition:
    """Parse the operand of `anything-but`. A missing header does not match, as in SNS."""
    name = None
    if isinstance(operand, dict):
        if len(operand) != 1 or not operand.keys() <= set(_TEXT_OPERATORS):
            operators = ", ".join(_TEXT_OPERATORS)
            raise ValueError(f"anything-but: Expected values, or one of {operators}")
        [(name, operand)] = operand.items()
    values = _as_list(operand)
    if len(values) > MAX_CONDITIONS:
        raise ValueError(f"anything-but: Expected at most {MAX_CONDITIONS} values")
    if name is None:
        excluded = _parse_constants(values)
    else:
        excluded = _any_of([_parse_text_test(name, text) for text in values])
    return Condition(
        lambda value: value is not MISSING and not excluded.test(value),
        1 + excluded.steps,
        excluded.scans,
        excluded.is_costly,
        (excluded,),
        is_exclusion=True,
    )


def _check_integer(value: object) -> None:
    if type(value) is int and value.bit_length() > 63:
        raise ValueError("An integer must fit in 64 bits")  # Peers exchange filters as MessagePack.


def _is_number(value: object) -> TypeGuard[int | float | Decimal]:
    return type(value) is int or (isinstance(value, float | Decimal) and isfinite(value))


def _to_comparable(number: int | float | Decimal) -> int | float:
    """Convert a `Decimal` to a float, because `Decimal("0.1")` does not equal the float 0.1."""
    return float(number) if isinstance(number, Decimal) else number
