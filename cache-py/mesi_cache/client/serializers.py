"""Conversion between Python values and the JSON text that the cache stores."""

import hmac
import pickle
from collections.abc import Iterable
from typing import Any, Protocol

import msgspec

from mesi_cache.core.records import MAX_INTEGER, compact
from mesi_cache.core.stored_form import (
    MARKER_START,
    UNREADABLE,
    UNREADABLE_REASON,
    unwrap_bytes,
    wrap_bytes,
)
from mesi_cache.errors import InvalidArgument, UnreadableValue, invalid_argument
from mesi_cache.vendor.nodekit.formats import json_codec

MAX_VERIFIED_BYTES = 32 << 20
_VERIFIED_ENTRY_BYTES = 300  # The approximate overhead of remembering one value.
_SIGNATURE_BYTES = 32
_SIGNING_CONTEXT = b"mesi_cache.PickleSerializer"  # Part of every stored signature.
# Loading data with these modules can run arbitrary code.
_UNSAFE_MODULES = frozenset({"pickle", "_pickle", "cloudpickle", "dill", "jsonpickle", "marshal"})
# Slower than `json_codec.decode`, but accepts huge numbers.
_decode_any_size = msgspec.json.Decoder(float_hook=float).decode


class Serializer(Protocol):
    """An object that converts values to bytes and back, such as the `msgpack` module."""

    def dumps(self, value: Any, /) -> bytes | str:
        """Return the serialized form of `value`."""

    def loads(self, data: bytes, /) -> Any:
        """Return the value that `data` represents."""


class PickleSerializer:
    """A serializer for any picklable value, which signs each value with HMAC-SHA256.

    Unpickling can run arbitrary code, so a value is unpickled only if its signature is valid. A
    client that can write to the cache but lacks the secret therefore cannot run code in its
    readers. That client can still delete a value, or replace it with plain JSON or with another
    signed value. Values are not encrypted.

    Reading a binary value without a valid signature raises `UnreadableValue`. To rotate the secret,
    pass the old one in `fallback_secrets`. The cache rejects the plain `pickle` module as a
    serializer.

    Example:
        cache = CacheClient(urls, serializer=PickleSerializer(os.environ["SECRET_KEY"]))

    Args:
        secret: A long random secret, which all readers and writers share. Nodes do not need it.
        fallback_secrets: Earlier secrets, which are still accepted for reading.

    Raises:
        InvalidArgument: A secret is empty, or is neither a string nor bytes.
    """

    def __init__(
        self, secret: str | bytes, *, fallback_secrets: Iterable[str | bytes] = ()
    ) -> None:
        if isinstance(fallback_secrets, str | bytes):  # Each character would become a secret.
            raise invalid_argument("fallback_secrets: expected a list of secrets")
        self._keys = [_derive_key(each) for each in (secret, *fallback_secrets)]

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash(tuple(self._keys))

    def dumps(self, value: Any, /) -> bytes:
        """Pickle and sign a value.

        Args:
            value: Any picklable value.

        Returns:
            The signature, followed by the pickle.
        """
        payload = pickle.dumps(value, protocol=5)  # Fixed, so that other Pythons can read it.
        return hmac.digest(self._keys[0], payload, "sha256") + payload

    def loads(self, data: bytes, /) -> Any:
        """Verify and unpickle a value.

        Args:
            data: The result of `dumps`.

        Returns:
            The value.

        Raises:
            ValueError: The signature does not match any secret.
        """
        return pickle.loads(self._verify(data))  # noqa: S301 - the signature is verified

    def _verify(self, data: bytes) -> bytes:
        """Return the pickle in `data`, or raise ValueError if its signature is invalid."""
        signature, payload = data[:_SIGNATURE_BYTES], data[_SIGNATURE_BYTES:]
        for key in self._keys:
            if hmac.compare_digest(signature, hmac.digest(key, payload, "sha256")):
                return payload
        raise ValueError("the signature is invalid: the value was not written with this secret")


def _derive_key(secret: str | bytes) -> bytes:
    """Derive a key, so that signatures made with `secret` for other purposes are not valid here."""
    if not isinstance(secret, str | bytes):
        raise invalid_argument(f"secret: expected a string or bytes, got {type(secret).__name__}")
    if not secret:
        raise invalid_argument("secret: must not be empty")
    secret_bytes = secret.encode() if isinstance(secret, str) else secret
    return hmac.digest(secret_bytes, _SIGNING_CONTEXT, "sha256")


def serialize(serializer: Serializer, value: Any, name: str) -> bytes:
    """Return the bytes that `serializer` produces for `value`, which errors call `name`.

    Raises:
        TypeError: The serializer does not restore the value's types.
    """
    data = serializer.dumps(value)
    data = data.encode() if isinstance(data, str) else data
    # A class defines its own pickled form. Django's lazy strings, for example, may evaluate.
    if isinstance(serializer, PickleSerializer):
        return data
    if not _have_same_types(restore(serializer, data, name), value):
        raise TypeError(
            f"{name}: the serializer cannot restore its types: use only types that the serializer "
            "preserves, or use PickleSerializer(secret)"
        )
    return data


def restore(serializer: Serializer, data: bytes, name: str) -> Any:
    """Load a value that has just been serialized, or raise `TypeError`."""
    try:
        return serializer.loads(data)
    except Exception as e:  # Each serializer has its own exceptions.
        raise TypeError(f"{name}: the serializer cannot restore it: {e!r}") from e


def _have_same_types(copy: Any, original: Any) -> bool:
    """Return whether `copy` has the types of `original`, including those of a container's items."""
    if type(copy) is not type(original):
        return False
    if isinstance(original, dict):  # A serializer may sort the keys.
        return len(copy) == len(original) and all(
            key in copy and _have_same_types(copy[key], item)
            for key, item in original.items()
            if isinstance(key, str | int | bytes | None)
        )
    if isinstance(original, list | tuple):
        return len(copy) == len(original) and all(
            map(_have_same_types, copy, original, strict=True)
        )
    return True


class ValueCodec:
    """The encoding of one client's values: JSON and bytes, or the output of a serializer.

    Integers are always stored as JSON numbers, so that `incr` works on them.
    """

    def __init__(self, serializer: Serializer | None) -> None:
        name = str(getattr(serializer, "__name__", serializer))
        if name in _UNSAFE_MODULES:
            raise invalid_argument(
                "serializer: unsigned pickles would let every writer run code in this process: "
                "use mesi_cache.PickleSerializer(secret)"
            )
        has_methods = hasattr(serializer, "dumps") and hasattr(serializer, "loads")
        if serializer is not None and not has_methods:
            raise invalid_argument(
                f"serializer: expected an object with dumps and loads, got {serializer!r}"
            )
        self.serializer = serializer

    def encode(self, value: Any) -> bytes:
        """Return the JSON text that stores `value`, or raise TypeError or ValueError."""
        if self.serializer is not None:
            if type(value) is int and abs(value) <= MAX_INTEGER:
                return b"%d" % value
            return wrap_bytes(serialize(self.serializer, value, "value"))
        if isinstance(value, bytes | bytearray | memoryview):
            if type(value) is not bytes:
                raise TypeError("value: it would be read back as bytes: convert it with bytes()")
            return wrap_bytes(value)
        try:  # A `Raw` value is JSON text already.
            text = (
                compact(value) if type(value) is msgspec.Raw else json_codec.to_json(value, "value")
            )
        except InvalidArgument:
            raise
        except TypeError as e:
            raise TypeError(f"{e}, or pass serializer= to store other types") from None
        if text.startswith(MARKER_START):
            raise invalid_argument("value: an object's first key must not start with '$mesi_'")
        return text

    def decode(self, key: str, text: bytes) -> Any:
        """Return the value that `text` stores, or raise `UnreadableValue`."""
        data = unwrap_bytes(text) if text.startswith(MARKER_START) else None
        if data is None:
            if text == UNREADABLE:
                raise UnreadableValue(key, UNREADABLE_REASON)
            try:
                return json_codec.decode(text)
            except msgspec.ValidationError:  # A number is outside the range of float.
                return _decode_any_size(text)
        if self.serializer is None:
            return data
        try:
            return self.serializer.loads(data)
        except Exception as e:  # Each serializer has its own exceptions.
            raise UnreadableValue(key, str(e) or type(e).__name__) from e


class LocalValueCodec(ValueCodec):
    """The codec of an embedded node or a near cache, which verifies each signed pickle only once.

    Every hit on a copy yields the same `bytes` object. Decoding its base64 and checking its
    signature would otherwise take most of the time of a hit.
    """

    def __init__(self, serializer: Serializer | None) -> None:
        super().__init__(serializer)
        self._verified: dict[str, tuple[bytes, bytes]] = {}  # Key -> stored text and its pickle.
        self._verified_bytes = 0

    def decode(self, key: str, text: bytes) -> Any:
        """Return the value that `text` stores, or raise `UnreadableValue`."""
        serializer = self.serializer
        if type(serializer) is not PickleSerializer:  # A subclass may override `loads`.
            return super().decode(key, text)
        verified = self._verified.get(key)
        try:
            if verified is not None and verified[0] is text:
                return pickle.loads(verified[1])  # noqa: S301 - the signature is verified
            if (data := unwrap_bytes(text)) is not None:
                payload = serializer._verify(data)
                self._remember(key, text, payload)
                return pickle.loads(payload)  # noqa: S301 - the signature is verified
        except Exception as e:  # Unpickling can raise any exception.
            raise UnreadableValue(key, str(e) or type(e).__name__) from e
        return super().decode(key, text)

    def _remember(self, key: str, text: bytes, payload: bytes) -> None:
        size = len(key) + len(text) + len(payload) + _VERIFIED_ENTRY_BYTES
        if self._verified_bytes + size > MAX_VERIFIED_BYTES:
            self._verified, self._verified_bytes = {}, 0
        self._verified[key] = text, payload
        self._verified_bytes += size
