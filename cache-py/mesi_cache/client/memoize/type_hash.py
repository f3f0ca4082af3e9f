"""The hash of a declared result type, which is stored with each result.

A decoder fills a missing field with its default, and so does unpickling. After a deploy that adds
or renames a field, an older result would therefore turn into a value that the function has never
returned. A result with another hash is a miss instead.
"""

import typing
from enum import Enum
from hashlib import blake2b
from typing import Any

from mesi_cache.client.memoize.fields import field_names, resolve_annotations, unwrap_annotation


def hash_type(annotation: Any) -> str:
    """Return a hash of a type and of its nested fields, which is the same in every process."""
    return blake2b(repr(_describe(annotation, [])).encode(), digest_size=8).hexdigest()


def _describe(annotation: Any, seen: list[Any]) -> Any:
    """Return a description that consists of lists and strings. `seen` ends recursive types."""
    if isinstance(annotation, type | typing.TypeAliasType):
        if annotation in seen:
            return seen.index(annotation)
        seen.append(annotation)
    annotation = unwrap_annotation(annotation)
    if origin := typing.get_origin(annotation):
        return [_describe(part, seen) for part in (origin, *typing.get_args(annotation))]
    if not isinstance(annotation, type):  # For example a literal value or an undefined name.
        return getattr(annotation, "__forward_arg__", None) or repr(annotation)
    if issubclass(annotation, Enum):
        # The text of another kind of value may contain an address, which differs between processes.
        values = [member.value for member in annotation if isinstance(member.value, str | int)]
        return [annotation.__qualname__, *annotation.__members__, *values]
    return _describe_class(annotation, seen)


def _describe_class(cls: Any, seen: list[Any]) -> Any:
    """Describe a class without its module, whose name changes when a script is imported."""
    if hasattr(cls, "model_dump_json"):  # pydantic has substituted a generic model's parameters.
        hints = {
            f"{name} {field.alias}": field.annotation for name, field in cls.model_fields.items()
        }
    else:
        hints = resolve_annotations(cls)
    return [
        cls.__qualname__,
        field_names(cls),
        getattr(cls, "__struct_encode_fields__", None),
        [(name, _describe(hint, seen)) for name, hint in hints.items()],
    ]
