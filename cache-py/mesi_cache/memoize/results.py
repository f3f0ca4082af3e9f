"""Serialization of memoized results, such that a cached result equals the original.

A result is stored in the first of these forms that preserves it:

1. As plain JSON.
2. As JSON that is decoded with the return annotation, such as `-> City` or `-> tuple[int, int]`.
3. As JSON with type tags, which supports common types such as dates, decimals and UUIDs.

If none of them does, every caller receives the plain JSON form. An instance of an unannotated class
is thus returned as a dict. With `type=`, results are always decoded as that type.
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

from mesi_cache.memoize.arguments import Unspeakable, annotated, spell

T = TypeVar("T")
V = TypeVar("V")
A = TypeVar("A")


def _dump(value: Any) -> Any:
    """Encode a pydantic model, which msgspec does not support natively."""
    if hasattr(type(value), "model_dump_json"):
        return msgspec.Raw(value.model_dump_json(by_alias=True).encode())
    raise TypeError(f"cannot encode a {type(value).__name__} as JSON")


def _make(kind: Any, content: Any) -> Any:
    if hasattr(kind, "model_validate"):
        return kind.model_validate(content)
    raise TypeError(f"cannot decode JSON as a {kind.__name__}")


_encode = msgspec.json.Encoder(enc_hook=_dump).encode
_decode_plain = msgspec.json.Decoder().decode

_TEXTS: Final = (
    bytes,
    datetime.date,
    datetime.datetime,
    datetime.time,
    datetime.timedelta,
    uuid.UUID,
    decimal.Decimal,
)
_CONTAINERS: Final = (tuple, set, frozenset)
_WRITTEN_OUT: Final[dict[str, Any]] = {each.__name__: each for each in (*_TEXTS, *_CONTAINERS)}


class Kept(msgspec.Struct, Generic[V, A], omit_defaults=True):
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
        return self.annotated if self.written_out is UNSET else _read(self.written_out)


class Results(Generic[T]):
    """The codec for one function's results. `result_type` is its `type=` argument, or Any."""

    def __init__(self, function: Callable[..., Any], kind: Any) -> None:
        self._function = function
        self._name = getattr(function, "__qualname__", repr(function))
        self._given = kind is not Any
        # The return annotation is resolved at the first call, because it may refer to names defined
        # later.
        self._decoder = (
            msgspec.json.Decoder(Kept[kind, None], dec_hook=_make) if self._given else None
        )

    def decode(self, text: bytes) -> Kept[Any, Any]:
        """Decode a stored value. Raise MsgspecError if it does not match the current type."""
        decoder = self._decoder
        if decoder is None:
            decoder = self._decoder = self._annotated()
        return decoder.decode(text)

    def encode(self, result: T) -> tuple[bytes, T]:
        """Return the encoded result, and the decoded copy that every caller receives.

        Raises:
            TypeError: The result cannot be represented as JSON.
        """
        if result is UNSET:
            raise TypeError("memoize: a result must not be msgspec.UNSET")
        if self._given:
            encoded = self._as_json(result)
            return encoded, self.decode(encoded).result()
        try:
            encoded = _encode(Kept(value=result))
            back = _decode_plain(encoded)["value"]
            if back == result:
                return encoded, back
        except TypeError:  # Try the other forms.
            pass
        kept = self._as_annotated(result) or self._as_written_out(result)
        if kept is None:
            encoded = self._as_json(result)
            kept = encoded, _decode_plain(encoded)["value"]
        return kept

    def _as_json(self, result: T) -> bytes:
        try:
            encoded = _encode(Kept(value=result))
        except TypeError as e:
            raise TypeError(f"memoize: the result of {self._name}: {e}") from None
        if b"null" in encoded and not _is_finite(result):
            raise TypeError(
                f"memoize: the result of {self._name}: JSON cannot represent infinity or NaN"
            )
        return encoded

    def _as_annotated(self, result: T) -> tuple[bytes, T] | None:
        try:
            encoded = _encode(Kept(annotated=result))
            back = self.decode(encoded).result()
        except (TypeError, msgspec.MsgspecError):
            return None
        return (encoded, back) if _same(back, result) else None

    def _as_written_out(self, result: T) -> tuple[bytes, T] | None:
        try:
            encoded = _encode(Kept(written_out=_write(result)))
        except TypeError:
            return None
        return encoded, self.decode(encoded).result()

    def _annotated(self) -> msgspec.json.Decoder[Kept[Any, Any]]:
        returned = annotated(inspect.unwrap(self._function)).get("return", Any)
        try:
            return msgspec.json.Decoder(
                Kept[Any, returned],  # type: ignore[valid-type]  # known at run time
                dec_hook=_make,
            )
        except TypeError:  # msgspec does not support the annotated type.
            return msgspec.json.Decoder(Kept[Any, Any])


def _same(back: Any, result: Any) -> bool:
    """Return whether `decoded` matches `result`, even if the class compares by identity."""
    if back == result:
        return type(back) is type(result)
    try:
        return spell(back) == spell(result)
    except Unspeakable:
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


def _write(value: Any) -> Any:
    """Wrap each non-JSON value in an object whose only key is the name of its type.

    Raises:
        TypeError: The value contains an unsupported type.
    """
    kind = type(value)
    if kind in (str, int, bool, type(None)) or (kind is float and math.isfinite(value)):
        return value
    if kind is float:
        return {"float": str(value)}
    if kind in _TEXTS:
        return {kind.__name__: msgspec.to_builtins(value)}
    if kind in _CONTAINERS:
        return {kind.__name__: [_write(each) for each in value]}
    if kind is list:
        return [_write(each) for each in value]
    if kind is dict:
        return {"dict": [[_write(key), _write(each)] for key, each in value.items()]}
    raise TypeError(f"{kind.__name__} has no type tag")


def _read(written: Any) -> Any:
    """Reverse `_add_tags`."""
    if isinstance(written, list):
        return [_read(each) for each in written]
    if not isinstance(written, dict):
        return written
    ((name, content),) = written.items()
    if name == "float":
        return float(content)
    if name == "dict":
        return {_read(key): _read(each) for key, each in content}
    kind = _WRITTEN_OUT[name]
    if kind in _CONTAINERS:
        return kind(map(_read, content))
    return msgspec.convert(content, kind)
