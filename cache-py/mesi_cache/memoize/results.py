"""Serialization of memoized results, such that a cached result equals the original.

A result is stored in the first of these forms that preserves it:

1. As plain JSON.
2. As JSON that is decoded with the return annotation, such as `-> City` or `-> tuple[int, int]`.
3. As JSON with type tags, which supports common types such as dates, decimals and UUIDs.

If no form preserves the result, every caller receives the plain JSON form. An instance of an
unannotated class is thus returned as a dict. With `type=`, results are always decoded as that type.
"""

from __future__ import annotations

import datetime
import decimal
import inspect
import math
import uuid
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from mesi_cache.memoize.arguments import (
    UnsupportedArgumentError,
    canonical_text,
    resolve_annotations,
)

T = TypeVar("T")
V = TypeVar("V")
A = TypeVar("A")


def _encode_hook(value: Any) -> Any:
    """Encode a pydantic model, which msgspec does not support natively."""
    if hasattr(type(value), "model_dump_json"):
        return msgspec.Raw(value.model_dump_json(by_alias=True).encode())
    raise TypeError(f"cannot encode a {type(value).__name__} as JSON")


def _decode_hook(cls: Any, content: Any) -> Any:
    if hasattr(cls, "model_validate"):
        return cls.model_validate(content)
    raise TypeError(f"cannot decode JSON as a {cls.__name__}")


_encode = msgspec.json.Encoder(enc_hook=_encode_hook).encode
_decode_plain = msgspec.json.Decoder().decode

_STRING_TYPES: Final = (
    bytes,
    datetime.date,
    datetime.datetime,
    datetime.time,
    datetime.timedelta,
    uuid.UUID,
    decimal.Decimal,
)
_CONTAINERS: Final = (tuple, set, frozenset)
_TYPES_BY_TAG: Final[dict[str, Any]] = {
    item.__name__: item for item in (*_STRING_TYPES, *_CONTAINERS)
}


class StoredResult(msgspec.Struct, Generic[V, A], omit_defaults=True):
    """The value under a call's key: a result in one of three forms, or a claim.

    `value` is plain JSON, `annotated` is decoded with the return annotation, and `written_out` has
    type tags. `pending` is the token of the claim, or "" if the claim has been released. These
    field names are stored and must not change.
    """

    value: V | UnsetType = UNSET
    annotated: A | UnsetType = UNSET
    written_out: Any = UNSET
    pending: str | UnsetType = UNSET

    def result(self) -> Any:
        """Return the decoded result, or UNSET if there is none."""
        if self.value is not UNSET:
            return self.value
        return self.annotated if self.written_out is UNSET else _remove_tags(self.written_out)


class ResultCodec(Generic[T]):
    """The codec for one function's results. `result_type` is its `type=` argument, or Any."""

    def __init__(self, function: Callable[..., Any], result_type: Any) -> None:
        self._function = function
        self._name = getattr(function, "__qualname__", repr(function))
        self._has_explicit_type = result_type is not Any
        # The return annotation is resolved at the first call, because it may refer to names defined
        # later.
        self._decoder = (
            msgspec.json.Decoder(StoredResult[result_type, None], dec_hook=_decode_hook)
            if self._has_explicit_type
            else None
        )

    def decode(self, text: bytes) -> StoredResult[Any, Any]:
        """Decode a stored value. Raise MsgspecError if it does not match the current type."""
        decoder = self._decoder
        if decoder is None:
            decoder = self._decoder = self._create_decoder()
        return decoder.decode(text)

    def encode(self, result: T) -> tuple[bytes, T]:
        """Return the encoded result, and the decoded copy that every caller receives.

        Raises:
            TypeError: The result cannot be represented as JSON.
        """
        if result is UNSET:
            raise TypeError("memoize: a result must not be msgspec.UNSET")
        if self._has_explicit_type:
            encoded = self._encode_as_json(result)
            return encoded, self.decode(encoded).result()
        try:
            encoded = _encode(StoredResult(value=result))
            decoded = _decode_plain(encoded)["value"]
            if decoded == result:
                return encoded, decoded
        except TypeError:  # Try the other forms.
            pass
        stored = self._encode_annotated(result) or self._encode_tagged(result)
        if stored is None:
            encoded = self._encode_as_json(result)
            stored = encoded, _decode_plain(encoded)["value"]
        return stored

    def _encode_as_json(self, result: T) -> bytes:
        try:
            encoded = _encode(StoredResult(value=result))
        except TypeError as e:
            raise TypeError(f"memoize: the result of {self._name}: {e}") from None
        if b"null" in encoded and not _is_finite(result):
            raise TypeError(
                f"memoize: the result of {self._name}: JSON cannot represent infinity or NaN"
            )
        return encoded

    def _encode_annotated(self, result: T) -> tuple[bytes, T] | None:
        """Return the encoded and decoded result, or None if the return annotation alters it."""
        try:
            encoded = _encode(StoredResult(annotated=result))
            decoded = self.decode(encoded).result()
        except (TypeError, msgspec.MsgspecError):
            return None
        return (encoded, decoded) if _round_trips(decoded, result) else None

    def _encode_tagged(self, result: T) -> tuple[bytes, T] | None:
        """Return the encoded and decoded result, or None if one of its types has no tag."""
        try:
            encoded = _encode(StoredResult(written_out=_add_tags(result)))
        except TypeError:
            return None
        return encoded, self.decode(encoded).result()

    def _create_decoder(self) -> msgspec.json.Decoder[StoredResult[Any, Any]]:
        return_type = resolve_annotations(inspect.unwrap(self._function)).get("return", Any)
        try:
            return msgspec.json.Decoder(
                StoredResult[Any, return_type],  # type: ignore[valid-type]  # known at run time
                dec_hook=_decode_hook,
            )
        except TypeError:  # msgspec does not support the annotated type.
            return msgspec.json.Decoder(StoredResult[Any, Any])


def _round_trips(decoded: Any, result: Any) -> bool:
    """Return whether `decoded` matches `result`, even if the class compares by identity."""
    if decoded == result:
        return type(decoded) is type(result)
    try:
        return canonical_text(decoded) == canonical_text(result)
    except UnsupportedArgumentError:
        return False


def _is_finite(value: Any) -> bool:
    """Return whether `value` contains no infinity or NaN, which JSON would turn into null."""
    match msgspec.to_builtins(value, str_keys=True, enc_hook=lambda model: model.model_dump()):
        case float() as number:
            return math.isfinite(number)
        case dict() as items:
            return all(map(_is_finite, items.values()))
        case list() | tuple() as items:
            return all(map(_is_finite, items))
        case _:
            return True


def _add_tags(value: Any) -> Any:
    """Wrap each non-JSON value in an object whose only key is the name of its type.

    Raises:
        TypeError: The value contains an unsupported type.
    """
    cls = type(value)
    if cls in (str, int, bool, type(None)) or (cls is float and math.isfinite(value)):
        return value
    if cls is float:
        return {"float": str(value)}
    if cls in _STRING_TYPES:
        return {cls.__name__: msgspec.to_builtins(value)}
    if cls in _CONTAINERS:
        return {cls.__name__: [_add_tags(item) for item in value]}
    if cls is list:
        return [_add_tags(item) for item in value]
    if cls is dict:
        return {"dict": [[_add_tags(key), _add_tags(item)] for key, item in value.items()]}
    raise TypeError(f"{cls.__name__} has no type tag")


def _remove_tags(tagged: Any) -> Any:
    """Reverse `_add_tags`."""
    if isinstance(tagged, list):
        return [_remove_tags(item) for item in tagged]
    if not isinstance(tagged, dict):
        return tagged
    ((name, content),) = tagged.items()
    if name == "float":
        return float(content)
    if name == "dict":
        return {_remove_tags(key): _remove_tags(item) for key, item in content}
    cls = _TYPES_BY_TAG[name]
    if cls in _CONTAINERS:
        return cls(map(_remove_tags, content))
    return msgspec.convert(content, cls)
