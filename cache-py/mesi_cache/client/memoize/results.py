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
from functools import cached_property
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from mesi_cache.client.memoize.equivalence import Difference, find_difference
from mesi_cache.client.memoize.fields import resolve_annotations
from mesi_cache.client.memoize.type_hash import hash_type
from mesi_cache.client.memoize.type_tags import add_tags, remove_tags
from mesi_cache.client.memoize.unset_fields import list_unset_fields, restore_unset_fields
from mesi_cache.client.serializers import PickleSerializer, Serializer, restore, serialize
from mesi_cache.vendor.nodekit.formats.json_codec import (
    MAX_DIGITS,
    has_long_digit_run,
    is_exact_copy,
)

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
    `type_hash` identifies the declared result type (see `type_hash.py`).
    """

    generation: str = ""
    type_hash: str = ""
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
        if self._has_explicit_type:  # These take the place of the cached properties.
            self._declared_type = result_type
            self._decoder = _create_decoder(result_type)  # It rejects an unsupported type.

    # The return annotation is resolved at the first call, because it may refer to names that are
    # defined later.
    @cached_property
    def _declared_type(self) -> Any:
        return resolve_annotations(inspect.unwrap(self._function)).get("return", Any)

    @cached_property
    def _type_hash(self) -> str:
        return hash_type(self._declared_type)

    @cached_property
    def _decoder(self) -> msgspec.json.Decoder[StoredResult[Any]]:
        try:
            return _create_decoder(self._declared_type)
        except TypeError, NameError:  # msgspec does not support the annotated type.
            return _create_decoder(Any)

    def decode(self, text: bytes, generation: str | None = None) -> Any:
        """Return the result that `text` stores, or UNSET if it holds no usable result.

        A result is unusable if it belongs to another generation than `generation`, or if it was
        stored by a version of the program with another result type or secret.
        """
        decoder, type_hash = self._decoder, self._type_hash
        try:
            stored = decoder.decode(text)
            if stored.type_hash != type_hash:
                return UNSET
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
        differences = [Difference("", type(result))]
        for stored in self._candidate_forms(result):
            with suppress(TypeError, ValueError, OverflowError):  # Try the next form.
                candidate = self._encode(stored)
                copy = self.decode(candidate)
                # Comparing plain JSON in one call is much faster than visiting its items.
                is_plain_copy = stored.value is not UNSET and is_exact_copy(copy, result)
                if not is_plain_copy and (difference := find_difference(copy, result)):
                    differences.append(difference)
                elif copy is not UNSET:
                    text = candidate
                    # The HTTP API needs huge integers tagged.
                    if not (has_long_digit_run(text) and _HUGE_INTEGER.search(text)):
                        break
        if text is not None:
            return text
        # The form that preserved the most shows what is missing.
        path, cls = max(differences, key=lambda difference: len(difference.path))
        omit_type = "omit type= and " if self._has_explicit_type else ""
        raise TypeError(
            f"memoize: {self._name}: result{path}, a {cls.__qualname__}, would change if it were "
            "stored as JSON: declare its exact type in the return annotation, a field's annotation "
            f"or type=, or {omit_type}create the cache with serializer=PickleSerializer(secret)"
        )

    def _encode(self, stored: StoredResult[Any]) -> bytes:
        stored.type_hash = self._type_hash
        return _encode(stored)

    def _serialize(self, serializer: Serializer, result: Any) -> bytes:
        """Return the stored form of `result`, or raise TypeError if `serializer` changes it."""
        name = f"memoize: {self._name}: result"
        data = serialize(serializer, result, name)
        if isinstance(serializer, PickleSerializer):  # Otherwise, every call would be a miss.
            restore(serializer, data, name)
        return self._encode(StoredResult(serialized=data))

    def _candidate_forms(self, result: Any) -> Iterator[StoredResult[Any]]:
        if self._has_explicit_type:
            yield StoredResult(annotated=result, unset_fields=list_unset_fields(result))
            return
        yield StoredResult(value=result)
        yield StoredResult(annotated=result, unset_fields=list_unset_fields(result))
        with suppress(TypeError):  # The result contains a type that has no tag.
            yield StoredResult(tagged=add_tags(result))


def _create_decoder(result_type: Any) -> msgspec.json.Decoder[StoredResult[Any]]:
    return msgspec.json.Decoder(StoredResult[result_type], dec_hook=_decode_hook)
