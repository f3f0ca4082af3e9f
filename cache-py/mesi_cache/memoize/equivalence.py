"""A comparison that is stricter than `==`, to verify that a result survives serialization.

`==` accepts changes that a program can observe: 1 equals 1.0 and True, an enum member equals its
value, and two datetimes in different time zones are equal. It also rejects faithful copies of
objects that compare by identity.
"""

import datetime
import decimal
from collections import deque
from functools import cached_property
from typing import Any

from mesi_cache.memoize.arguments import field_names

_SIMPLE_TYPES = frozenset({str, int, bool, bytes, type(None)})


def have_same_types(copy: Any, original: Any) -> bool:
    """Return whether `copy` has the types of `original`, including those of a container's items.

    Unlike `are_equivalent`, this accepts copies of objects that cannot be compared.
    """
    if type(copy) is not type(original):
        return False
    if isinstance(original, dict):
        # A serializer may sort the keys.
        return len(copy) == len(original) and all(
            key in copy and have_same_types(copy[key], item)
            for key, item in original.items()
            if type(key) in _SIMPLE_TYPES
        )
    if isinstance(original, list | tuple):
        return len(copy) == len(original) and all(map(have_same_types, copy, original, strict=True))
    return True


def are_equivalent(copy: Any, original: Any) -> bool:
    """Return whether `copy` has the same types and values as `original`, recursively."""
    cls: Any = type(original)
    if type(copy) is not cls:
        return False
    if cls in _SIMPLE_TYPES:
        return bool(copy == original)
    if isinstance(original, float | decimal.Decimal):
        return str(copy) == str(original)  # This distinguishes -0.0 from 0.0, and accepts NaN.
    if isinstance(original, datetime.datetime | datetime.time):
        return _is_same_time(copy, original)
    if isinstance(original, list | tuple | deque):
        return len(copy) == len(original) and all(map(are_equivalent, copy, original, strict=True))
    if isinstance(original, dict):
        return are_equivalent(list(copy), list(original)) and are_equivalent(
            list(copy.values()), list(original.values())
        )
    if isinstance(original, set | frozenset):
        items = {item: item for item in copy}
        return copy == original and all(are_equivalent(items[item], item) for item in original)
    if field_names(original.__class__) is not None:
        copied, expected = _attributes(copy), _attributes(original)
        return copied.keys() == expected.keys() and all(
            are_equivalent(copied[name], value) for name, value in expected.items()
        )
    return (copy == original) is True


def _is_same_time(copy: Any, original: Any) -> bool:
    """Compare two datetimes or times, including the rules of their time zones."""
    if copy.isoformat() != original.isoformat():
        return False
    # Fixed offsets are interchangeable, whichever class represents them.
    if original.tzinfo is not None and original.tzinfo.utcoffset(None) is not None:
        return copy.tzinfo.utcoffset(None) is not None
    return bool(copy.tzinfo == original.tzinfo and copy.fold == original.fold)


def _attributes(value: Any) -> dict[str, Any]:
    """Return all state of a dataclass, struct or model, including what `==` ignores."""
    cls: Any = type(value)
    names = {
        *(field_names(cls) or ()),
        *getattr(cls, "__dataclass_fields__", ()),
        *(field.name for field in getattr(cls, "__attrs_attrs__", ())),
        *getattr(value, "__dict__", ()),
        *(("model_extra", "__pydantic_private__") if hasattr(cls, "model_dump_json") else ()),
    }
    return {
        name: getattr(value, name)
        for name in names
        if not isinstance(getattr(cls, name, None), cached_property) and hasattr(value, name)
    }
