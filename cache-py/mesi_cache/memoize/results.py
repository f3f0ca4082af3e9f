"""Serialization of memoized results, such that a cached result is a faithful copy of the original.

If the cache has a serializer, results are stored with it, provided that it restores their types.
Otherwise a result is stored in the first of these forms that preserves its types and values:

1. As plain JSON.
2. As JSON that is decoded with the return annotation, such as `-> City` or `-> tuple[int, int]`.
3. As JSON with type tags, which supports common types such as dates, decimals and enums.

With `type=`, only the second form is used, with that type. Every result is decoded and compared
with the original before it is stored. If no form preserves it, the call raises TypeError.
"""

import inspect
import logging
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from mesi_cache.core.stored_form import MAX_DIGITS
from mesi_cache.memoize.arguments import resolve_annotations
from mesi_cache.memoize.equivalence import are_equivalent, have_same_types
from mesi_cache.memoize.type_tags import add_tags, remove_tags
from mesi_cache.memoize.unset_fields import list_unset_fields, restore_unset_fields
from mesi_cache.serializers import PickleSerializer, Serializer, serialize

log = logging.getLogger(__name__)


_HUGE_INTEGER = re.compile(rb"[:,\[]-?\d{%d}" % (MAX_DIGITS + 1))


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


class StoredResult[A](msgspec.Struct, omit_defaults=True):
    """A result in one of its forms. These field names are stored and must not change.

    `value` is plain JSON, `annotated` is decoded with the return annotation, `tagged` has type
    tags, and `serialized` is the output of a serializer. `generation` is added when the result is
    stored (see `computations.py`). `unset_fields` accompanies `annotated` (see `unset_fields.py`).
    """

    generation: str = ""
    value: Any = UNSET
    annotated: A | UnsetType = UNSET
    tagged: Any = UNSET
    serialized: bytes | UnsetType = UNSET
    unset_fields: list[list[str]] = []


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
                if stored.unset_fields:
                    restore_unset_fields(stored.annotated, stored.unset_fields)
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
            return self._serialize(self._serializer, result)
        text = None
        for stored in self._candidate_forms(result):
            with suppress(TypeError, ValueError, OverflowError):  # Try the next form.
                candidate = _encode(stored)
                copy = self.decode(candidate)
                if copy is not UNSET and are_equivalent(copy, result):
                    text = candidate
                    if not _HUGE_INTEGER.search(text):  # The HTTP API needs those tagged.
                        break
        if text is not None:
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

    def _serialize(self, serializer: Serializer, result: Any) -> bytes:
        """Return the stored form of `result`, or raise TypeError if `serializer` changes it."""
        data = serialize(serializer, result)
        failure = f"memoize: the serializer cannot restore the result of {self._name}"
        try:
            copy = serializer.loads(data)
        except Exception as e:  # Each serializer has its own exceptions.
            raise TypeError(f"{failure}: {e!r}") from e
        # A class defines its own pickled form. Django's lazy strings, for example, may evaluate.
        if not isinstance(serializer, PickleSerializer) and not have_same_types(copy, result):
            raise TypeError(
                f"{failure} with its original types: return only types that the serializer "
                "preserves, or use PickleSerializer(secret)"
            )
        return _encode(StoredResult(serialized=data))

    def _candidate_forms(self, result: Any) -> Iterator[StoredResult[Any]]:
        if self._has_explicit_type:
            yield StoredResult(annotated=result, unset_fields=list_unset_fields(result))
            return
        yield StoredResult(value=result)
        yield StoredResult(annotated=result, unset_fields=list_unset_fields(result))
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
        except TypeError, NameError:  # msgspec does not support the annotated type.
            return msgspec.json.Decoder(StoredResult[Any])
