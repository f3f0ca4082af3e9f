"""Canonical text for the arguments of a memoized call.

Equal arguments produce the same text in every process, and different arguments never share a text.
JSON alone is not enough for that: it encodes a date, a UUID and a string alike, turns a tuple into
a list, and writes a set in arbitrary order.

At each position, one Python type is therefore *expected* for each kind of JSON value. It is the
type in the parameter's annotation (`day: date`), or else JSON's natural type (str, int, list or
dict). A value of the expected type is written as plain JSON. Any other value is tagged with its
type:

    Signature      Call                   Text
    f(day)         f("2026-12-18")        ["2026-12-18"]
    f(day)         f(date(2026, 12, 18))  [datetime.date("2026-12-18")]
    f(day: date)   f(date(2026, 12, 18))  ["2026-12-18"]

Arguments are equal if they have the same type and compare equal. 1, 1.0 and True are different
arguments, and so is the same instant with two UTC offsets, because a function can distinguish them.

This text is part of the cache keys, so the format must not change.
"""

import annotationlib
import dataclasses
import datetime
import decimal
import math
import types
import typing
import uuid
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Sized
from enum import Enum, Flag
from functools import cache
from typing import Any, Final, NamedTuple, cast

import msgspec

from mesi_cache.memoize.type_tags import STRING_TYPES

SCALARS: Final = frozenset({str, int, bool, types.NoneType})
"""Types whose JSON encoding is unambiguous."""

_DICTS: Final = frozenset({dict, defaultdict, Counter})

# For each base type, a function that converts an instance of a subclass to that type.
_BASE_CONVERTERS: Final[dict[type, Callable[[Any], Any]]] = {
    uuid.UUID: lambda value: uuid.UUID(int=value.int),
    list: list,
    tuple: tuple,
    set: set,
    frozenset: frozenset,
    dict: dict,
    datetime.datetime: lambda value: datetime.datetime.combine(
        datetime.date(value.year, value.month, value.day),
        datetime.time(value.hour, value.minute, value.second, value.microsecond, value.tzinfo),
    ),
    datetime.date: lambda value: datetime.date(value.year, value.month, value.day),
}


class UnsupportedArgumentError(TypeError):
    """A value whose type provides no reliable way to compare it across processes."""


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
    """Return the canonical text of `value`, or raise `UnsupportedArgumentError`."""
    cls: Any = type(value)
    if cls in SCALARS:
        expected_type = expected.text if cls is str else expected.number if cls is int else cls
        return _tag_if_unexpected(cls, _to_json(value), expected_type)
    if cls is float:
        if not math.isfinite(value):
            return f'float("{value}")'
        return _to_json(value + 0.0)  # Adding 0.0 turns -0.0 into 0.0.
    if cls in STRING_TYPES:
        return _tag_if_unexpected(cls, _to_json(_normalize(value)), expected.text)
    if cls in _DICTS:
        return _mapping_text(value, expected)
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
        return f"type({_to_json(qualified_name(value))})"
    if cls is OrderedDict:
        return f"collections.OrderedDict({canonical_text([list(item) for item in value.items()])})"
    if cls.__module__ == "numpy":
        return canonical_text(_from_numpy(value), expected)
    if field_names(cls) is None and isinstance(value, tuple(_BASE_CONVERTERS)):
        return canonical_text(_to_base_type(value), expected)
    return _fields_text(value, expected)


def qualified_name(obj: Any) -> str:
    """Return the dotted name of a class or function, without the module for built-ins."""
    module = obj.__module__
    return obj.__qualname__ if module == "builtins" else f"{module}.{obj.__qualname__}"


def _tag_if_unexpected(cls: type, text: str, expected_type: type) -> str:
    """Wrap `text` in the name of `cls`, unless that type is expected or unambiguous in JSON."""
    return (
        text
        if cls is expected_type or cls in (bool, types.NoneType)
        else f"{qualified_name(cls)}({text})"
    )


def _to_json(value: Any) -> str:
    try:
        return msgspec.json.encode(value).decode()
    except (TypeError, ValueError, msgspec.MsgspecError) as e:
        raise UnsupportedArgumentError(str(e)) from None


def _normalize(value: Any) -> Any:
    """Return the canonical form of a Decimal, such as 1.5 for 1.50. Other values pass through."""
    if type(value) is not decimal.Decimal or not value.is_finite():
        return value
    shortest = value.normalize(decimal.Context(prec=decimal.MAX_PREC))
    exponent = shortest.as_tuple().exponent
    if isinstance(exponent, int) and 0 < exponent <= 30:  # Write 100 instead of 1E+2.
        return shortest.quantize(decimal.Decimal(1), context=decimal.Context(prec=decimal.MAX_PREC))
    return shortest if shortest else decimal.Decimal(0)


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


def _mapping_text(value: Mapping[Any, Any], expected: ExpectedTypes) -> str:
    """Return the text of a mapping, sorted by key.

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
        pairs = sorted((canonical_text(key), canonical_text(item)) for key, item in value.items())
        return f"dict([{','.join(f'[{key},{item}]' for key, item in pairs)}])"
    items = sorted(
        (_key_text(key), canonical_text(item, expected_value)) for key, item in value.items()
    )
    return _tag_if_unexpected(
        dict, f"{{{','.join(f'{key}:{item}' for key, item in items)}}}", expected.object
    )


def _key_text(key: Any) -> str:
    """Return a mapping key as a JSON string. A number is put in quotes."""
    text = _to_json(_normalize(key))
    return text if text.startswith('"') else f'"{text}"'


def _enum_text(value: Enum, expected: ExpectedTypes) -> str:
    """Return an expected enum member's value, or else its class with its name or flag value."""
    cls = type(value)
    if cls in (expected.text, expected.number):
        return _to_json(value.value)
    identifier = value.value if isinstance(value, Flag) or value.name is None else value.name
    return f"{qualified_name(cls)}({_to_json(identifier)})"


def _to_base_type(value: Any) -> Any:
    """Convert a subclass instance, such as a database driver's UUID, to its base type."""
    converted = next(
        convert(value) for base, convert in _BASE_CONVERTERS.items() if isinstance(value, base)
    )
    if converted == value:
        return converted
    # The conversion lost information, such as nanoseconds.
    raise UnsupportedArgumentError(f"cannot derive a key from a {qualified_name(type(value))}")


def _from_numpy(value: Any) -> Any:
    """Convert a NumPy scalar to the equivalent Python number or string."""
    # The kinds are boolean, signed and unsigned integer, float, bytes and string.
    if getattr(getattr(value, "dtype", None), "kind", "") in tuple("biufSU") and not value.ndim:
        plain = value.item()
        if type(plain) in (bool, int, float, str, bytes):
            return plain
    raise UnsupportedArgumentError(f"cannot derive a key from a {qualified_name(type(value))}")


def _fields_text(value: Any, expected: ExpectedTypes) -> str:
    """Return the text of an object from the fields that determine its equality.

    This supports dataclasses, msgspec structs, pydantic models, attrs classes and named tuples.
    """
    cls: Any = type(value)
    names = field_names(cls)
    if names is None or getattr(value, "model_extra", None):
        raise UnsupportedArgumentError(f"cannot derive a key from a {qualified_name(cls)}")
    expectations = {
        name: expected_types(annotation) for name, annotation in _annotations(cls).items()
    }
    if isinstance(value, tuple):
        texts = [
            canonical_text(item, expectations.get(name, UNANNOTATED))
            for name, item in zip(names, value, strict=True)
        ]
        return _tag_if_unexpected(cls, f"[{','.join(texts)}]", expected.array)
    untagged = cls is expected.object and _encodes_as_plain_object(cls)
    texts = [
        f"{_to_json(name)}:"
        f"{canonical_text(getattr(value, name), expectations.get(name, UNANNOTATED))}"
        for name in names
    ]
    return _tag_if_unexpected(cls, f"{{{','.join(texts)}}}", cls if untagged else object)


@cache
def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the fields that determine the equality of `cls`, or None if they are unknown."""
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls) if field.compare)
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    if issubclass(cls, tuple):
        return tuple(cls._fields) if hasattr(cls, "_fields") else None
    if hasattr(cls, "model_dump_json"):
        return tuple(cls.model_fields)
    attributes = getattr(cls, "__attrs_attrs__", None)
    return None if attributes is None else tuple(field.name for field in attributes if field.eq)


@cache
def _encodes_as_plain_object(cls: Any) -> bool:
    """Return whether `cls` encodes as a JSON object with exactly its comparison fields."""
    if issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        keeps_field_names = cls.__struct_encode_fields__ == cls.__struct_fields__
        return keeps_field_names and not (config.array_like or config.tag or config.omit_defaults)
    all_fields: Sized = getattr(cls, "__dataclass_fields__", getattr(cls, "__attrs_attrs__", ()))
    names = field_names(cls) or ()
    return len(all_fields) == len(names) and not any(name.startswith("_") for name in names)


@cache
def _annotations(cls: Any) -> dict[str, Any]:
    try:
        return typing.get_type_hints(cls)
    except NameError, TypeError, AttributeError:  # Names imported only for type checking.
        return {}


def resolve_annotations(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of `function`, with Any for those that cannot be resolved."""
    raw_annotations = annotationlib.get_annotations(
        function, format=annotationlib.Format.FORWARDREF
    )
    resolved: dict[str, Any] = {}
    for name, annotation in raw_annotations.items():
        holder = types.SimpleNamespace(__annotations__={name: annotation})
        try:
            resolved |= typing.get_type_hints(holder, getattr(function, "__globals__", {}))
        except NameError, TypeError, AttributeError, SyntaxError:
            resolved[name] = Any
    return resolved


def expected_types(annotation: Any) -> ExpectedTypes:
    """Return the expected types for a position that has `annotation`."""
    try:
        return _expected_types_cached(annotation)
    except TypeError:  # An unhashable annotation, such as Annotated[int, {}].
        return UNANNOTATED


@cache
def _expected_types_cached(annotation: Any) -> ExpectedTypes:
    while True:  # Unwrap NewType, type aliases and Annotated.
        inner = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None)
        if typing.get_origin(annotation) is typing.Annotated:
            inner = typing.get_args(annotation)[0]
        if inner is None or isinstance(annotation, type):
            break
        annotation = inner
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
