"""Canonical text for the arguments of a memoized call.

The same arguments produce the same text in every process, and arguments that a function can tell
apart never share a text. JSON alone is not enough for that: it encodes a date, a UUID and a string
alike, turns a tuple into a list, and writes a set in arbitrary order.

At each position, one Python type is therefore *expected* for each kind of JSON value. It is the
type in the parameter's annotation (`day: date`), or else JSON's natural type (str, int, list or
dict). A value of the expected type is written as plain JSON. Any other value is tagged with its
type:

    Signature      Call                   Text
    f(day)         f("2026-12-18")        ["2026-12-18"]
    f(day)         f(date(2026, 12, 18))  [datetime.date("2026-12-18")]
    f(day: date)   f(date(2026, 12, 18))  ["2026-12-18"]

The text is therefore stricter than `==`. It covers the order of a dictionary, the digits of a
`Decimal`, the sign of zero, the time zone, and every attribute of a record. It does not cover an
object's identity or the iteration order of a set, which differ between processes. A type that is
not listed here is rejected, and so is a subclass of a listed type other than a record.

This text is part of the cache keys. After a change, `invalidate` in one release of a program would
not reach the results of another.
"""

import datetime
import math
import pickle
import struct
import types
import typing
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum, Flag
from functools import cache
from numbers import Real
from typing import Any, Final, NamedTuple, cast

import msgspec

from mesi_cache.client.memoize.fields import (
    attributes_of,
    field_names,
    resolve_annotations,
    unwrap_annotation,
)
from mesi_cache.client.memoize.names import class_name
from mesi_cache.client.memoize.type_tags import STRING_TYPES

SCALARS: Final = frozenset({str, int, bool, types.NoneType})
"""Types whose JSON encoding is unambiguous."""

_OTHER_MAPPINGS: Final = frozenset({OrderedDict, Counter, defaultdict, frozendict})


class ExpectedTypes(NamedTuple):
    """The type that is written untagged for each kind of JSON value at one position.

    `item_types` holds the annotations of a container's items.
    """

    text: type = str
    number: type = int
    array: type = list
    object: type = dict
    item_types: tuple[Any, ...] = ()


UNANNOTATED: Final = ExpectedTypes()


def are_plain(values: Iterable[Any]) -> bool:
    """Return whether all values are scalars or flat lists of scalars."""
    for item in values:
        cls = type(item)
        if cls not in SCALARS and not (cls is list and SCALARS.issuperset(map(type, item))):
            return False
    return True


def expects_plain_json(expected: ExpectedTypes) -> bool:
    """Return whether plain values at this position are written as untagged JSON."""
    json_types = (expected.text, expected.number, expected.array)
    return json_types == (str, int, list) and all(
        expects_plain_json(expected_types(item)) for item in expected.item_types
    )


def canonical_text(value: Any, expected: ExpectedTypes = UNANNOTATED) -> str:
    """Return the canonical text of `value`, or raise `TypeError`."""
    cls: Any = type(value)
    if cls in SCALARS:
        expected_type = expected.text if cls is str else expected.number if cls is int else cls
        return _tag_if_unexpected(cls, _to_json(value), expected_type)
    if cls is float:
        if math.isnan(value):  # A NaN has a sign and a payload, which its text lacks.
            return f"float({struct.pack('>d', value).hex()})"
        return _to_json(value) if math.isfinite(value) else f'float("{value}")'
    if cls is datetime.datetime or cls is datetime.time:
        return _time_text(value, expected)
    if cls in STRING_TYPES:
        return _tag_if_unexpected(cls, _to_json(value), expected.text)
    if cls is dict:
        return _dict_text(value, expected)
    if cls is list or cls is tuple:
        return _tag_if_unexpected(
            cls,
            _array_text(value, expected if cls is expected.array else UNANNOTATED),
            expected.array,
        )
    if cls is set or cls is frozenset:
        item_expected = _expected_for_items(expected) if cls is expected.array else UNANNOTATED
        # Sort by length first, so that small integers appear in numeric order.
        texts = sorted(
            (canonical_text(item, item_expected) for item in value),
            key=lambda text: (len(text), text),
        )
        return _tag_if_unexpected(cls, f"[{','.join(texts)}]", expected.array)
    if isinstance(value, Enum):
        return _enum_text(value, expected)
    if isinstance(value, type):
        return "type()" if value is expected.object else f"type({_to_json(class_name(value))})"
    if field_names(cls) is not None:
        return _record_text(value, expected)
    return f"{class_name(cls)}({canonical_text(_to_content(value))})"


def _tag_if_unexpected(cls: type, text: str, expected_type: type) -> str:
    """Wrap `text` in the name of `cls`, unless that type is expected or unambiguous in JSON."""
    return (
        text
        if cls is expected_type or cls in (bool, types.NoneType)
        else f"{class_name(cls)}({text})"
    )


def _to_json(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _time_text(value: datetime.datetime | datetime.time, expected: ExpectedTypes) -> str:
    """Return the text of a datetime or a time. ISO 8601 has no form for a zone's rules or name."""
    cls: Any = type(value)
    if not value.fold and (value.tzinfo is None or value.tzinfo is datetime.UTC):
        return _tag_if_unexpected(cls, _to_json(value), expected.text)
    parts = [value.replace(tzinfo=None).isoformat(), value.tzinfo, value.fold]
    return f"{class_name(cls)}({canonical_text(parts)})"


def _to_content(value: Any) -> Any:
    """Return a value that determines `value` together with its class, or raise `TypeError`."""
    cls = type(value)
    if cls in _OTHER_MAPPINGS and not attributes_of(value):
        pairs = [list(item) for item in value.items()]
        return [value.default_factory, pairs] if cls is defaultdict else pairs
    if isinstance(value, datetime.tzinfo):
        with suppress(pickle.PicklingError):  # Raised for a zone that was read from a file.
            return value.__reduce__()[1:]  # The arguments from which pickle rebuilds the zone.
    is_numpy_number = cls.__module__ == "numpy" and isinstance(value, Real)
    if is_numpy_number and type(value.item()) in (int, float):  # A long double is not converted.
        return value.item()
    raise TypeError(f"cannot derive a key from a {cls.__qualname__}")


def _expected_for_items(expected: ExpectedTypes) -> ExpectedTypes:
    return expected_types(expected.item_types[0]) if expected.item_types else UNANNOTATED


def _array_text(values: Sequence[Any], expected: ExpectedTypes) -> str:
    """Return the text of a list or tuple. A fixed-length tuple has one annotation per item."""
    item_types = expected.item_types
    if expected.array is tuple and not (len(item_types) == 2 and item_types[1] is Ellipsis):
        expectations = [
            *map(expected_types, item_types),
            *[UNANNOTATED] * (len(values) - len(item_types)),
        ]
    else:
        expectations = [_expected_for_items(expected)] * len(values)
    return f"[{','.join(map(canonical_text, values, expectations, strict=False))}]"


def _dict_text(value: dict[Any, Any], expected: ExpectedTypes) -> str:
    """Return the text of a dictionary.

    It is written as a JSON object only if all keys have the expected type, and as a list of pairs
    otherwise.
    """
    is_annotated = expected.object is dict and len(expected.item_types) == 2
    key_type, value_type = expected.item_types if is_annotated else (Any, Any)
    expected_key, expected_value = expected_types(key_type), expected_types(value_type)
    if expected_key.text is not str:
        untagged_key_type = expected_key.text
    else:
        untagged_key_type = expected_key.number if key_type is int else str
    if any(type(key) is not untagged_key_type for key in value):
        return f"dict({canonical_text([list(item) for item in value.items()])})"
    items = [
        f"{_key_text(key, expected_key)}:{canonical_text(item, expected_value)}"
        for key, item in value.items()
    ]
    return _tag_if_unexpected(dict, f"{{{','.join(items)}}}", expected.object)


def _key_text(key: Any, expected: ExpectedTypes) -> str:
    """Return a dictionary's key as a JSON string. A number is put in quotes."""
    text = canonical_text(key, expected)
    return text if text.startswith('"') else _to_json(text)


def _enum_text(value: Enum, expected: ExpectedTypes) -> str:
    """Return an expected enum member's value, or else its class with its name or flag value."""
    cls = type(value)
    if cls in (expected.text, expected.number):
        return _to_json(value.value)
    if isinstance(value, Flag):
        return f"{class_name(cls)}({value.value})"
    # The members that `_missing_` creates can share a name.
    is_declared = cls.__members__.get(value.name) is value
    return f"{class_name(cls)}({canonical_text(value.name if is_declared else [value.value])})"


def _record_text(value: Any, expected: ExpectedTypes) -> str:
    """Return the text of a record from all its attributes, or of a named tuple from its items."""
    cls: Any = type(value)
    expectations = _expected_for_fields(cls)
    attributes = attributes_of(value)
    if isinstance(value, tuple):
        if attributes:
            raise TypeError(f"cannot derive a key from the attributes of a {cls.__qualname__}")
        texts = [
            canonical_text(item, expectations.get(name, UNANNOTATED))
            for name, item in zip(cls._fields, value, strict=True)
        ]
        return _tag_if_unexpected(cls, f"[{','.join(texts)}]", expected.array)
    texts = [
        f"{_to_json(name)}:{canonical_text(item, expectations.get(name, UNANNOTATED))}"
        for name, item in attributes.items()
    ]
    return _tag_if_unexpected(cls, f"{{{','.join(texts)}}}", expected.object)


@cache
def _expected_for_fields(cls: type) -> dict[str, ExpectedTypes]:
    return {name: expected_types(hint) for name, hint in resolve_annotations(cls).items()}


def expected_types(annotation: Any) -> ExpectedTypes:
    """Return the expected types for a position that has `annotation`."""
    try:
        return _expected_types_cached(annotation)
    except TypeError:  # An unhashable annotation, such as Annotated[int, {}].
        return UNANNOTATED


@cache
def _expected_types_cached(annotation: Any) -> ExpectedTypes:
    annotation = unwrap_annotation(annotation)
    origin = typing.get_origin(annotation)
    if origin is typing.Union:
        return _expected_for_union(typing.get_args(annotation))
    cls, item_types = origin or annotation, typing.get_args(annotation)
    if not isinstance(cls, type):
        return UNANNOTATED
    if cls in STRING_TYPES:
        return ExpectedTypes(text=cls)
    if cls in (list, tuple, set, frozenset):
        return ExpectedTypes(array=cls, item_types=item_types)
    if cls in (Sequence, Collection, Iterable, dict, Mapping):
        return ExpectedTypes(item_types=item_types)
    if issubclass(cls, Enum):
        values = {type(item.value) for item in cls}
        if values == {str}:
            return ExpectedTypes(text=cls)
        return (
            ExpectedTypes(number=cls)
            if values == {int} and not issubclass(cls, Flag)
            else UNANNOTATED
        )
    if field_names(cast("type", cls)) is None:
        return UNANNOTATED
    return ExpectedTypes(array=cls) if issubclass(cls, tuple) else ExpectedTypes(object=cls)


def _expected_for_union(members: Sequence[Any]) -> ExpectedTypes:
    """Combine the members of a union.

    `date | None` is treated like `date`. In `date | str`, a JSON string is ambiguous, so dates are
    tagged.
    """
    expectations = [expected_types(member) for member in members if member is not types.NoneType]
    if len(expectations) == 1:
        return expectations[0]
    candidates: dict[str, Any] = {}
    if str not in members:
        candidates["text"] = {member.text for member in expectations} - {str}
    if int not in members:
        candidates["number"] = {member.number for member in expectations} - {int}
    # A type is expected only if it is the union's single candidate for its kind of JSON value.
    return ExpectedTypes(
        **{
            json_kind: candidate_types.pop()
            for json_kind, candidate_types in candidates.items()
            if len(candidate_types) == 1
        }
    )
