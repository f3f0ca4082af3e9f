"""The validation and encoding of the arguments of a request."""

from collections.abc import (
    Iterable,
    Mapping,
)
from typing import Any

import msgspec

from secure_store.client.errors import invalid_argument
from secure_store.vendor.nodekit.formats.json_codec import argument_to_json

type Rows = list[dict[str, Any]]  # Inside SecureClient, the name `list` refers to a method.


def to_rows(items: Iterable[Mapping[str, Any]], name: str) -> Rows:
    """Copy a list of dictionaries, or raise an `InvalidArgument` that names it."""
    try:
        return [dict(item) for item in items]
    except TypeError, ValueError:
        raise invalid_argument(f"{name} must be a list of dictionaries") from None


def encode_fields(**fields: Any) -> dict[str, Any]:
    """Encode the arguments that are not None, or raise an error that names the invalid one."""
    return {
        name: msgspec.Raw(argument_to_json(value, name))
        for name, value in fields.items()
        if value is not None
    }
