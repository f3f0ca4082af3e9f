"""The fields and the state of records.

A *record* is a dataclass, a msgspec struct, a pydantic model, an attrs class or a named tuple.
"""

import dataclasses
import inspect
import typing
from annotationlib import Format, call_evaluate_function
from functools import cache, cached_property, lru_cache
from typing import Any

import msgspec


@cache
def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the declared fields of a record class, or None for any other class."""
    if issubclass(cls, tuple):
        return getattr(cls, "_fields", None)
    if any(inspect.isbuiltin(vars(base).get("__new__")) for base in cls.__mro__[:-1]):
        return None  # A base class such as dict has state that is not in any attribute.
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    if hasattr(cls, "model_dump_json"):
        return tuple(cls.model_fields)
    attributes = getattr(cls, "__attrs_attrs__", None)
    return None if attributes is None else tuple(field.name for field in attributes)


def attributes_of(value: Any) -> dict[str, Any]:
    """Return all attributes of an object, including those that are private or that `==` ignores.

    The declared fields come first. The value of a `cached_property` is omitted, because it is
    derived from the others and appears when it is first read.
    """
    state: Any = object.__getstate__(value)  # The `__dict__`, or a pair of that and the slots.
    attributes = {**(state[0] or {}), **state[1]} if isinstance(state, tuple) else state or {}
    cls: Any = type(value)
    return {name: attributes[name] for name in _order_names(cls, frozenset(attributes))}


@lru_cache(maxsize=1024)
def _order_names(cls: Any, names: frozenset[str]) -> list[str]:
    declared = [name for name in field_names(cls) or () if name in names]
    ordered = [*declared, *sorted(names.difference(declared))]
    return [name for name in ordered if not isinstance(getattr(cls, name, None), cached_property)]


def resolve_annotations(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or a class. Undefined names become `ForwardRef`."""
    try:
        return typing.get_type_hints(owner, format=Format.FORWARDREF)
    except TypeError, SyntaxError:  # An annotation is not a type, or `owner` can have none.
        return {}


def unwrap_annotation(annotation: Any) -> Any:
    """Return the type that a `NewType`, a type alias or an `Annotated` stands for."""
    if isinstance(annotation, typing.NewType):
        return unwrap_annotation(annotation.__supertype__)
    if isinstance(annotation, typing.TypeAliasType):
        return unwrap_annotation(
            call_evaluate_function(annotation.evaluate_value, Format.FORWARDREF)
        )
    if typing.get_origin(annotation) is typing.Annotated:
        return unwrap_annotation(typing.get_args(annotation)[0])
    return annotation
