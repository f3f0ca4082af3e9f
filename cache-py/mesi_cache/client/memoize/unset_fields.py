"""Preservation of the fields that a pydantic model has taken from its defaults.

A model is stored with all of its fields, so its decoded copy regards all of them as explicitly set.
That would change the output of `model_dump(exclude_unset=True)`.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import msgspec

from mesi_cache.client.memoize.arguments import SCALARS
from mesi_cache.client.memoize.fields import field_names


def list_unset_fields(result: Any) -> list[list[str]]:
    """Return the unset fields of each model in `result`, or an empty list if there are none."""
    with suppress(TypeError, ValueError, OverflowError):
        msgspec.json.encode(result)  # This fails if there is a model, and is faster than a search.
        return []
    unset_fields = [
        sorted(type(model).model_fields.keys() - model.model_fields_set)
        for model in _find_models(result)
    ]
    return unset_fields if any(unset_fields) else []


def restore_unset_fields(copy: Any, unset_fields: list[list[str]]) -> None:
    """Apply the result of `list_unset_fields` to a decoded copy."""
    for model, names in zip(_find_models(copy), unset_fields, strict=True):
        model.model_fields_set.difference_update(names)


def _find_models(value: Any) -> Iterator[Any]:
    """Yield the models in `value`. Sets are skipped, because their order is not reproducible."""
    cls: Any = type(value)
    if cls in SCALARS:
        return
    children: Iterable[Any]
    if isinstance(value, dict):
        children = value.values()
    elif isinstance(value, list | tuple):
        children = value
    else:
        if hasattr(cls, "model_fields_set"):
            yield value
        children = (getattr(value, name, None) for name in field_names(cls) or ())
    for child in children:
        yield from _find_models(child)
