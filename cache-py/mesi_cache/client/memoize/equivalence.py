"""A comparison that is stricter than `==`, to verify that a result survives serialization.

`==` accepts changes that a program can observe: 1 equals 1.0 and True, an enum member equals its
value, and two datetimes in different time zones are equal. It also rejects faithful copies of
objects that compare by identity.
"""

import datetime
import decimal
from collections import deque
from collections.abc import Iterable
from typing import Any, NamedTuple

from mesi_cache.client.memoize.fields import attributes_of, field_names

_SIMPLE_TYPES = frozenset({str, int, bool, bytes, type(None)})


class Difference(NamedTuple):
    """The first item that a copy has changed. `path` is a suffix such as `.meta['span']`."""

    path: str
    original_type: type


def find_difference(copy: Any, original: Any) -> Difference | None:
    """Return None if `copy` has the same types and values as `original`, recursively."""
    # This runs for each item of a result, so it avoids the creation of unions for `isinstance`.
    cls: Any = type(original)
    if type(copy) is not cls:
        return Difference("", cls)
    if cls in _SIMPLE_TYPES:
        is_same = copy == original
    elif cls is float and original and copy == original:  # A conversion to text is slow.
        is_same = True
    elif isinstance(original, (float, decimal.Decimal)):
        is_same = str(copy) == str(original)  # This distinguishes -0.0 from 0.0, and accepts NaN.
    elif isinstance(original, (datetime.datetime, datetime.time)):
        is_same = _is_same_time(copy, original)
    elif isinstance(original, (set, frozenset)):
        items = {item: item for item in copy}
        is_same = copy == original and not any(
            find_difference(items[item], item) for item in original
        )
    else:
        return _compare_containers(copy, original)
    return None if is_same else Difference("", cls)


def _compare_containers(copy: Any, original: Any) -> Difference | None:
    cls: Any = type(original)
    if isinstance(original, (list, tuple, deque)):
        if len(copy) == len(original):
            return _compare_items("[{}]", range(len(copy)), copy, original)
    elif isinstance(original, dict):
        if not find_difference(list(copy), list(original)):
            return _compare_items("[{!r}]", original, copy.values(), original.values())
    elif field_names(cls) is not None:
        copied, expected = attributes_of(copy), attributes_of(original)
        if copied.keys() == expected.keys():
            return _compare_items(".{}", expected, copied.values(), expected.values())
    elif (copy == original) is True:
        return None
    return Difference("", cls)


def _compare_items(
    step: str, names: Iterable[Any], copies: Iterable[Any], originals: Iterable[Any]
) -> Difference | None:
    """Return the first difference between the items. `step` formats an item's name for the path."""
    for name, copy, original in zip(names, copies, originals, strict=True):
        if difference := find_difference(copy, original):
            return difference._replace(path=step.format(name) + difference.path)
    return None


def _is_same_time(copy: Any, original: Any) -> bool:
    """Compare two datetimes or times, including the rules and names of their time zones."""
    if copy.isoformat() != original.isoformat():
        return False
    # Fixed offsets are interchangeable, whichever class represents them. pydantic's class omits
    # "UTC" from a name such as "UTC+07:00".
    if original.tzinfo is not None and original.tzinfo.utcoffset(None) is not None:
        names = {(each.tzname() or "").removeprefix("UTC") for each in (copy, original)}
        return copy.tzinfo.utcoffset(None) is not None and len(names) == 1
    return bool(copy.tzinfo == original.tzinfo and copy.fold == original.fold)
