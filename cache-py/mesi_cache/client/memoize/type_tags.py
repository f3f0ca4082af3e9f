"""A JSON form of common Python types that needs no annotation to be decoded.

Each value that JSON lacks is wrapped in an object whose only key names its type, such as
`{"date": "2026-12-18"}`. Decoding never imports a module or calls a constructor of the program, so
data in the cache cannot make a reader run code.
"""

import datetime
import decimal
import math
import uuid
from collections import Counter, OrderedDict, defaultdict
from enum import Enum
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec

from mesi_cache.client.memoize.names import find_class
from mesi_cache.vendor.nodekit.formats.json_codec import MAX_DIGITS

_INTEGER_LIMIT: Final = 10**MAX_DIGITS  # The HTTP API rejects longer integers.

# Types that are encoded as JSON strings.
STRING_TYPES: Final = frozenset(
    {
        bytes,
        bytearray,
        datetime.date,
        datetime.datetime,
        datetime.time,
        datetime.timedelta,
        uuid.UUID,
        decimal.Decimal,
    }
)
_COLLECTIONS: Final = (tuple, set, frozenset)
_MAPPINGS: Final = (dict, OrderedDict, Counter)
_DEFAULT_FACTORIES: Final[dict[str, Any]] = {
    factory.__name__: factory for factory in (int, float, str, list, set, dict)
}
_TYPES_BY_TAG: Final[dict[str, Any]] = {
    cls.__name__: cls for cls in (*STRING_TYPES, *_COLLECTIONS, *_MAPPINGS)
}


def add_tags(value: Any) -> Any:
    """Return the tagged form of `value`.

    Raises:
        TypeError: The value contains an unsupported type.
    """
    cls = type(value)
    if cls in (str, bool, type(None)) or (cls is float and math.isfinite(value)):
        return value
    if cls is int:
        return value if abs(value) < _INTEGER_LIMIT else {"int": hex(value)}
    if cls is list:
        return [add_tags(item) for item in value]
    tag, content = _to_tag_and_content(value)
    return {tag: content}


def _to_tag_and_content(value: Any) -> tuple[str, Any]:
    cls = type(value)
    if cls is float:
        return "float", str(value)
    if cls is datetime.datetime and isinstance(value.tzinfo, ZoneInfo):
        return "zoned", [value.replace(tzinfo=None).isoformat(), value.tzinfo.key, value.fold]
    if cls in STRING_TYPES:
        return cls.__name__, msgspec.to_builtins(value)
    if cls in _COLLECTIONS:
        return cls.__name__, add_tags(list(value))
    if cls in _MAPPINGS:
        return cls.__name__, [[add_tags(key), add_tags(item)] for key, item in value.items()]
    if cls is defaultdict and value.default_factory in _DEFAULT_FACTORIES.values():
        return "defaultdict", [value.default_factory.__name__, add_tags(dict(value))]
    if find_class(cls.__module__, cls.__qualname__) is cls:
        if isinstance(value, Enum):
            return "enum", [cls.__module__, cls.__qualname__, add_tags(value.value)]
        if isinstance(value, tuple) and (fields := getattr(cls, "_fields", None)) is not None:
            items = add_tags(list(value))
            return "namedtuple", [cls.__module__, cls.__qualname__, list(fields), items]
    raise TypeError(f"JSON cannot represent a {cls.__qualname__}")


def remove_tags(tagged: Any) -> Any:
    """Reverse `add_tags`. Invalid input or a class that has changed can raise any exception."""
    if isinstance(tagged, list):
        return [remove_tags(item) for item in tagged]
    if not isinstance(tagged, dict):
        return tagged
    ((tag, content),) = tagged.items()
    cls = _TYPES_BY_TAG.get(tag)
    if cls in STRING_TYPES:
        return msgspec.convert(content, cls)
    if cls in _COLLECTIONS:
        return cls(remove_tags(content))
    if cls in _MAPPINGS:
        return cls(dict(remove_tags(content)))
    return _from_special_tag(tag, content)


def _from_special_tag(tag: str, content: Any) -> Any:
    match tag, content:
        case "float", text:
            return float(text)
        case "int", text:
            return int(text, 16)
        case "zoned", [text, zone, fold]:
            return datetime.datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(zone), fold=fold)
        case "defaultdict", [factory, items]:
            return defaultdict(_DEFAULT_FACTORIES[factory], remove_tags(items))
        case "enum", [str(module), str(name), value]:
            cls = find_class(module, name)
            if issubclass(cls, Enum):
                return cls(remove_tags(value))
        case "namedtuple", [str(module), str(name), fields, items]:
            cls = find_class(module, name)
            if issubclass(cls, tuple) and getattr(cls, "_fields", None) == tuple(fields):
                return tuple.__new__(cls, remove_tags(items))
        case _:
            pass
    raise ValueError(f"unknown type tag or class: {tag}")
