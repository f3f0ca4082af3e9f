"""The conversion of message bodies to and from JSON.

A *record* is a dataclass or a `msgspec.Struct`. It is sent as plain JSON without the name of its
class, so a consumer needs the class only if it wants a record again.
"""

from collections.abc import Callable
from dataclasses import is_dataclass
from decimal import InvalidOperation
from typing import Any

import msgspec
from msgspec import Raw

from message_queue.client.errors import invalid_argument
from message_queue.client.requests import encode_value
from message_queue.vendor.nodekit.formats.json_codec import decode_exactly

type BodyDecoder[T] = Callable[[Raw], T]

UNTYPED: Any = Any
"""The default `type` of `consume`. With this annotation, type checkers infer `Message[Any]`."""
_PLAIN_TYPES = (dict, str, list)
"""The usual types of a body, for which the slower check for a record is skipped."""


def encode_body(body: Any) -> Any:
    """Prepare a body for a request. Raise `TypeError` or `ValueError` if JSON would change it."""
    if type(body) in _PLAIN_TYPES or not _is_record(body):
        try:
            return encode_value(body, "body")
        except TypeError:
            pass  # Only a body that is not plain JSON pays for the search for records.
    return encode_value(_encode_records(body, "body"), "body")


def _is_record(value: object) -> bool:
    return isinstance(value, msgspec.Struct) or is_dataclass(type(value))


def _encode_records(value: Any, path: str) -> Any:
    """Return a copy of a value in which each record is replaced by its JSON."""
    if type(value) is list:
        return [_encode_records(item, f"{path}[{index}]") for index, item in enumerate(value)]
    if type(value) is dict:
        return {key: _encode_records(item, f"{path}.{key}") for key, item in value.items()}
    if not _is_record(value):
        return value
    cls = type(value)
    try:
        text = msgspec.json.encode(value)
        copy = msgspec.json.decode(text, type=cls)
    except (TypeError, ValueError, NameError) as error:
        raise TypeError(
            f"{path}: a consumer could not decode this {cls.__name__}: {error}"
        ) from None
    # If two copies differ too, the class compares by identity, and `==` proves nothing.
    if copy != value and copy == msgspec.json.decode(text, type=cls):
        raise TypeError(
            f"{path}: JSON would change this {cls.__name__}: annotate each field with the exact "
            "type of its value, and use only finite floats"
        )
    return Raw(text)


def decode_untyped(text: Raw) -> Any:
    """Decode JSON. If a number is too large for a float, use `Decimal` for all fractions."""
    try:
        return msgspec.json.decode(text)
    except msgspec.ValidationError:
        try:
            return decode_exactly(text)
        except msgspec.ValidationError, InvalidOperation:
            raise ValueError("it has a number that is too large to decode: use `text`") from None


def create_decoder(body_type: Any) -> BodyDecoder[Any]:
    """Return the decoder for `consume(type=)`, or raise `InvalidArgument` if there is none."""
    if body_type in (UNTYPED, None):
        return decode_untyped
    try:
        # A decoder accepts any class, and would then fail every message. A schema rejects it now.
        msgspec.json.schema(body_type)
    except (TypeError, NameError) as error:
        raise invalid_argument(
            f"type must be a dataclass, a msgspec.Struct or another type that msgspec can decode, "
            f"got {body_type!r}"
        ) from error
    return msgspec.json.Decoder(body_type).decode
