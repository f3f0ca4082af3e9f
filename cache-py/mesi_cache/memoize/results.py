"""Serialization of memoized results, such that a cached result is a faithful copy of the original.

If the cache has a serializer, results are stored with it. Otherwise a result is stored in the first
of these forms that preserves its types and values:

1. As plain JSON.
2. As JSON that is decoded with the return annotation, such as `-> City` or `-> tuple[int, int]`.
3. As JSON with type tags, which supports common types such as dates, decimals and enums.

With `type=`, only the second form is used, with that type. Every result is decoded and compared
with the original before it is stored. If no form preserves it, the call raises TypeError.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Generic, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from mesi_cache.memoize.arguments import resolve_annotations
from mesi_cache.memoize.equivalence import are_equivalent
from mesi_cache.memoize.type_tags import add_tags, remove_tags
from mesi_cache.serializers import Serializer, serialize

log = logging.getLogger(__name__)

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


class StoredResult(msgspec.Struct, Generic[A], omit_defaults=True):
    """A result in one of its forms. These field names are stored and must not change.

    `value` is plain JSON, `annotated` is decoded with the return annotation, `tagged` has type
    tags, and `serialized` is the output of a serializer. `generation` is added when the result is
    stored (see `computations.py`).
    """

    generation: str = ""
    value: Any = UNSET
    annotated: A | UnsetType = UNSET
    tagged: Any = UNSET
    serialized: bytes | UnsetType = UNSET


class ResultCodec:
    """The codec for one function's results. `result_type` is its `type=` argument, or Any."""

    def __init__(
        self, function: Callable[..., Any], result_type: Any, serializer: Serializer | None
    ) -> None:
        self._function = function
        self._name = getattr(function, "__qualname__", repr(function))
        self._has_explicit_type = result_type is not Any
        self._serializer = None if self._has_explicit_type else serializer
        # The return annotation is resolved at the first call, because it may refer to names defined
        # later.
        self._decoder = (
            msgspec.json.Decoder(StoredResult[result_type], dec_hook=_decode_hook)
            if self._has_explicit_type
            else None
        )

    def decode(self, text: bytes, generation: str | None = None) -> Any:
        """Return the result that `text` stores, or UNSET if it holds no usable result.

        A result is unusable if it belongs to another generation than `generation`, or if it was
        stored by a version of the program with another result type or secret.
        """
        decoder = self._decoder
        if decoder is None:
            decoder = self._decoder = self._create_decoder()
        try:
            stored = decoder.decode(text)
            if generation is not None and stored.generation != generation:
                return UNSET
            if self._has_explicit_type or stored.annotated is not UNSET:
                return stored.annotated
            if stored.value is not UNSET:
                return stored.value
            if stored.tagged is not UNSET:
                return remove_tags(stored.tagged)
            if self._serializer is not None and not isinstance(stored.serialized, UnsetType):
                return self._serializer.loads(stored.serialized)
        except Exception as e:  # noqa: BLE001 - serializers and validators raise any exception
            log.debug("cannot decode a result of %s: %r", self._name, e)
        return UNSET

    def encode(self, result: Any) -> bytes:
        """Return the stored form of `result`.

        Raises:
            TypeError: No form preserves the result.
        """
        if self._serializer is not None:
            return _encode(StoredResult(serialized=serialize(self._serializer, result)))
        for stored in self._candidate_forms(result):
            with suppress(TypeError, ValueError, OverflowError):  # Try the next form.
                text = _encode(stored)
                copy = self.decode(text)
                if copy is not UNSET and are_equivalent(copy, result):
                    return text
        remedy = (
            "pass its exact type as type=, or omit type= and"
            if self._has_explicit_type
            else "annotate the function with its exact type, or"
        )
        raise TypeError(
            f"memoize: the result of {self._name}, a {type(result).__qualname__}, would change if "
            f"it were stored as JSON: {remedy} create the cache with "
            "serializer=PickleSerializer(secret)"
        )

    def _candidate_forms(self, result: Any) -> Iterator[StoredResult[Any]]:
        if self._has_explicit_type:
            yield StoredResult(annotated=result)
            return
        yield StoredResult(value=result)
        yield StoredResult(annotated=result)
        try:
            tagged = add_tags(result)
        except TypeError:
            return
        yield StoredResult(tagged=tagged)

    def _create_decoder(self) -> msgspec.json.Decoder[StoredResult[Any]]:
        return_type = resolve_annotations(inspect.unwrap(self._function)).get("return", Any)
        try:
            return msgspec.json.Decoder(
                StoredResult[return_type],  # type: ignore[valid-type]  # known at run time
                dec_hook=_decode_hook,
            )
        except (TypeError, NameError):  # msgspec does not support the annotated type.
            return msgspec.json.Decoder(StoredResult[Any])
