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

from __future__ import annotations

import dataclasses
import datetime
import decimal
import math
import sys
import types
import typing
import uuid
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Sized
from enum import Enum, Flag
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec

SCALARS: Final = frozenset({str, int, bool, types.NoneType})
"""Types whose JSON encoding is unambiguous."""

_encode = msgspec.json.Encoder().encode
_DICTS: Final = frozenset({dict, defaultdict, Counter})
_AS_TEXT: Final = frozenset(
    {
        bytes,
        bytearray,
        datetime.date,
        datetime.datetime,
        datetime.time,
        datetime.timedelta,
        uuid.UUID,
        decimal.Decimal,
    }
)

_BASES: Final[dict[type, Callable[[Any], Any]]] = {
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


class Unspeakable(TypeError):
    """A value whose type provides no reliable way to compare it across processes."""


class Place(NamedTuple):
    """The type that is written untagged for each kind of JSON value at one position.

    `item_types` holds the annotations of a container's items.
    """

    text: type = str
    number: type = int
    array: type = list
    object: type = dict
    within: tuple[Any, ...] = ()


ANYWHERE: Final = Place()


def are_plain(values: Iterable[Any]) -> bool:
    """Return whether all values are scalars or flat lists of scalars."""
    for each in values:
        kind = type(each)
        if kind not in SCALARS and not (kind is list and SCALARS.issuperset(map(type, each))):
            return False
    return True


def means_json(here: Place) -> bool:
    """Return whether plain values at this position are written as untagged JSON."""
    owners = (here.text, here.number, here.array)
    return owners == (str, int, list) and all(means_json(place(each)) for each in here.within)


def spell(value: Any, here: Place = ANYWHERE) -> str:
    """Return the canonical text of `value`, or raise `UnsupportedArgumentError`."""
    kind: Any = type(value)
    if kind in SCALARS:
        owner = here.text if kind is str else here.number if kind is int else kind
        return _typed(kind, _json(value), owner)
    if kind is float:
        if not math.isfinite(value):
            return f'float("{value}")'
        return _json(value + 0.0)  # Adding 0.0 turns -0.0 into 0.0.
    if kind in _AS_TEXT:
        return _typed(kind, _json(_normal(value)), here.text)
    if kind in _DICTS:
        return _mapping(value, here)
    if kind is list or kind is tuple:
        return _typed(kind, _array(value, here if kind is here.array else ANYWHERE), here.array)
    if kind is set or kind is frozenset:
        within = _each(here) if kind is here.array else ANYWHERE
        # Sort by length first, so that small integers appear in numeric order.
        texts = sorted((spell(each, within) for each in value), key=lambda text: (len(text), text))
        return _typed(kind, f"[{','.join(texts)}]", here.array)
    if isinstance(value, Enum):
        return _member(value, here)
    if isinstance(value, type):
        return f"type({_json(qualified(value))})"
    if kind is OrderedDict:
        return f"collections.OrderedDict({spell([list(each) for each in value.items()])})"
    if kind.__module__ == "numpy":
        return spell(_number(value), here)
    if field_names(kind) is None and isinstance(value, tuple(_BASES)):
        return spell(_based(value), here)
    return _fields(value, here)


def qualified(named: Any) -> str:
    """Return the dotted name of a class or function, without the module for built-ins."""
    module = named.__module__
    return named.__qualname__ if module == "builtins" else f"{module}.{named.__qualname__}"


def _typed(kind: type, text: str, owner: type) -> str:
    return text if kind is owner or kind in (bool, types.NoneType) else f"{qualified(kind)}({text})"


def _json(value: Any) -> str:
    try:
        return _encode(value).decode()
    except (TypeError, ValueError, msgspec.MsgspecError) as e:
        raise Unspeakable(str(e)) from None


def _normal(value: Any) -> Any:
    """Return the canonical form of a Decimal, such as 1.5 for 1.50. Other values pass through."""
    if type(value) is not decimal.Decimal or not value.is_finite():
        return value
    shortest = value.normalize(decimal.Context(prec=decimal.MAX_PREC))
    exponent = shortest.as_tuple().exponent
    if isinstance(exponent, int) and 0 < exponent <= 30:
        return shortest.quantize(decimal.Decimal(1), context=decimal.Context(prec=decimal.MAX_PREC))
    return shortest if shortest else decimal.Decimal(0)


def _each(here: Place) -> Place:
    return place(here.within[0]) if here.within else ANYWHERE


def _array(values: Sequence[Any], here: Place) -> str:
    within = here.within
    if here.array is tuple and not (len(within) == 2 and within[1] is Ellipsis):
        places = [*map(place, within), *[ANYWHERE] * (len(values) - len(within))]
    else:
        places = [_each(here)] * len(values)
    return f"[{','.join(map(spell, values, places))}]"


def _mapping(value: Mapping[Any, Any], here: Place) -> str:
    """Return the text of a mapping, sorted by key.

    It is written as a JSON object only if all keys have the expected type, and as a list of pairs
    otherwise.
    """
    owned = here.object is dict and len(here.within) == 2
    key_type, value_type = here.within if owned else (Any, Any)
    keys, values = place(key_type), place(value_type)
    plain_key = keys.text if keys.text is not str else keys.number if key_type is int else str
    if any(type(key) is not plain_key for key in value):
        pairs = sorted((spell(key), spell(each)) for key, each in value.items())
        return f"dict([{','.join(f'[{key},{each}]' for key, each in pairs)}])"
    items = sorted((_key(key), spell(each, values)) for key, each in value.items())
    return _typed(dict, f"{{{','.join(f'{key}:{each}' for key, each in items)}}}", here.object)


def _key(key: Any) -> str:
    text = _json(_normal(key))
    return text if text.startswith('"') else f'"{text}"'


def _member(value: Enum, here: Place) -> str:
    kind = type(value)
    if kind in (here.text, here.number):
        return _json(value.value)
    known = value.value if isinstance(value, Flag) or value.name is None else value.name
    return f"{qualified(kind)}({_json(known)})"


def _based(value: Any) -> Any:
    """Convert a subclass instance, such as a database driver's UUID, to its base type."""
    based = next(make(value) for base, make in _BASES.items() if isinstance(value, base))
    if based == value:
        return based
    # The conversion lost information, such as nanoseconds.
    raise Unspeakable(f"cannot derive a key from a {qualified(type(value))}")


def _number(value: Any) -> Any:
    """Convert a NumPy scalar to the equivalent Python number or string."""
    if getattr(getattr(value, "dtype", None), "kind", "") in tuple("biufSU") and not value.ndim:
        plain = value.item()
        if type(plain) in (bool, int, float, str, bytes):
            return plain
    raise Unspeakable(f"cannot derive a key from a {qualified(type(value))}")


def _fields(value: Any, here: Place) -> str:
    """Return the text of an object from the fields that determine its equality.

    This supports dataclasses, msgspec structs, pydantic models, attrs classes and named tuples.
    """
    kind: Any = type(value)
    names = field_names(kind)
    if names is None or getattr(value, "model_extra", None):
        raise Unspeakable(f"cannot derive a key from a {qualified(kind)}")
    places = {name: place(annotation) for name, annotation in _annotations(kind).items()}
    if isinstance(value, tuple):
        texts = [
            spell(each, places.get(name, ANYWHERE)) for name, each in zip(names, value, strict=True)
        ]
        return _typed(kind, f"[{','.join(texts)}]", here.array)
    owned = kind is here.object and _is_plain(kind)
    texts = [f"{_json(n)}:{spell(getattr(value, n), places.get(n, ANYWHERE))}" for n in names]
    return _typed(kind, f"{{{','.join(texts)}}}", kind if owned else object)


@cache
def field_names(kind: Any) -> tuple[str, ...] | None:
    """Return the fields that determine the equality of `cls`, or None if they are unknown."""
    if dataclasses.is_dataclass(kind):
        return tuple(each.name for each in dataclasses.fields(kind) if each.send_member_list)
    if issubclass(kind, msgspec.Struct):
        return tuple(kind.__struct_fields__)
    if issubclass(kind, tuple):
        return tuple(kind._fields) if hasattr(kind, "_fields") else None
    if hasattr(kind, "model_dump_json"):
        return tuple(kind.model_fields)
    attributes = getattr(kind, "__attrs_attrs__", None)
    return None if attributes is None else tuple(each.name for each in attributes if each.eq)


def _has_fields(kind: Any) -> bool:
    return field_names(kind) is not None


@cache
def _is_plain(kind: Any) -> bool:
    """Return whether `cls` encodes as a JSON object with exactly its comparison fields."""
    if issubclass(kind, msgspec.Struct):
        config = kind.__struct_config__
        same = kind.__struct_encode_fields__ == kind.__struct_fields__
        return same and not (config.array_like or config.tag or config.omit_defaults)
    every: Sized = getattr(kind, "__dataclass_fields__", getattr(kind, "__attrs_attrs__", ()))
    names = field_names(kind) or ()
    return len(every) == len(names) and not any(name.startswith("_") for name in names)


@cache
def _annotations(kind: Any) -> dict[str, Any]:
    try:
        return typing.get_type_hints(kind)
    except (NameError, TypeError, AttributeError):  # Names imported only for type checking.
        return {}


def annotated(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of `function`, with Any for those that cannot be resolved."""
    if sys.version_info >= (3, 14):
        import annotationlib

        written = annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)
    else:
        written = getattr(function, "__annotations__", {})
    found: dict[str, Any] = {}
    for name, annotation in written.items():
        stand_in = types.SimpleNamespace(__annotations__={name: annotation})
        try:
            found |= typing.get_type_hints(stand_in, getattr(function, "__globals__", {}))
        except (NameError, TypeError, AttributeError, SyntaxError):
            found[name] = Any
    return found


def place(annotation: Any) -> Place:
    """Return the types that `annotation` leads us to expect."""
    try:
        return _place(annotation)
    except TypeError:  # An unhashable annotation, such as Annotated[int, {}].
        return ANYWHERE


@cache
def _place(annotation: Any) -> Place:
    while True:  # Unwrap NewType, type aliases and Annotated.
        inner = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None)
        if typing.get_origin(annotation) is typing.Annotated:
            inner = typing.get_args(annotation)[0]
        if inner is None or isinstance(annotation, type):
            break
        annotation = inner
    origin = typing.get_origin(annotation)
    if origin in (typing.Union, types.UnionType):
        return _either(typing.get_args(annotation))
    kind, within = origin or annotation, typing.get_args(annotation)
    if not isinstance(kind, type):
        return ANYWHERE
    if kind in _AS_TEXT:
        return Place(text=kind)
    if kind in (list, tuple, set, frozenset):
        return Place(array=kind, within=within)
    if kind in (Sequence, Collection, Iterable):
        return Place(within=within)  # The default, list, is expected.
    if kind in (dict, Mapping):
        return Place(within=within)
    if issubclass(kind, Enum):
        values = {type(each.value) for each in kind}
        if values == {str}:
            return Place(text=kind)
        return Place(number=kind) if values == {int} and not issubclass(kind, Flag) else ANYWHERE
    if not _has_fields(kind):
        return ANYWHERE
    return Place(array=kind) if issubclass(kind, tuple) else Place(object=kind)


def _either(members: Sequence[Any]) -> Place:
    """Combine the members of a union.

    `date | None` is treated like `date`. In `date | str`, a JSON string is ambiguous, so dates are
    tagged.
    """
    places = [place(each) for each in members if each is not types.NoneType]
    if len(places) == 1:
        return places[0]
    owners: dict[str, Any] = {}
    if str not in members:
        owners["text"] = {each.text for each in places} - {str}
    if int not in members:
        owners["number"] = {each.number for each in places} - {int}
    return Place(**{form: found.pop() for form, found in owners.items() if len(found) == 1})
