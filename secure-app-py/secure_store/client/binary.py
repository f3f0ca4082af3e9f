"""Binary values. Every value is JSON, so bytes are stored as the object `{"$base64": "..."}`."""

import msgspec


class _Binary(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    data: bytes = msgspec.field(name="$base64")


def encode_binary(data: bytes) -> msgspec.Raw:
    """Return the JSON text that represents `data`."""
    return msgspec.Raw(msgspec.json.encode(_Binary(data)))


def decode_binary(value: msgspec.Raw) -> bytes | None:
    """Return the bytes that a JSON text represents, or None if it is not a binary value."""
    try:
        return msgspec.json.decode(value, type=_Binary).data
    except msgspec.ValidationError:
        return None
