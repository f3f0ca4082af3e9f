"""Decoding of JSON request bodies in any Unicode encoding, with specific error messages."""

from __future__ import annotations

import codecs
import re
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from ..formats import encoding
from .errors import ApiError

T = TypeVar("T")

_AT_BYTE = re.compile(r"\(byte (\d+)\)")
_PATH = re.compile(r"^(?P<what>.*?)(?: - at `(?:key in )?\$\.?(?P<path>[^`]*)`)?$", re.DOTALL)
_NAMED = re.compile(r"Object (?:missing required|contains unknown) field `(?P<field>[^`]*)`")
_STEP = re.compile(r"\[[^\]]*\]|[^.\[\]]+")
_FORM = re.compile(rb"[\w.-]+=[^{\"]*", re.ASCII)
# Typical damage that shells and word processors do to JSON, each with a hint for the user.
_HINTS = (
    (
        re.compile(rb"\s*[{\[]\s*[\\A-Za-z_']"),
        "keys need double quotes (some shells remove them)",
    ),
    (re.compile(rb".*\d,\d+\s*[}\]]", re.DOTALL), "numbers use a decimal point, not a comma"),
    (re.compile('[^"]*[“”„«]'.encode()), "use straight quotes, not typographic ones"),
)
_EXCERPT = 12
# Error diagnosis decodes and searches at most this many bytes. Diagnosing 1 MiB would block the
# event loop for as long as an election timeout.
_EXAMINED_BYTES = 16 << 10
MAX_DEPTH = 64
_ONE_KIND = bytes.maketrans(b"{}", b"[]")
_NO_STRUCTURE = bytes(set(range(256)) - set(b'"[]{}'))
_HALF = re.compile(rb"(?<!\\)(?:\\\\)*(\\u[dD][89abAB]..)(?!\\u[dD][c-fC-F])", re.DOTALL)


def decode(body: bytes, decoder: msgspec.json.Decoder[T]) -> T:
    """Decode a request body with a typed decoder.

    Raises:
        ApiError: Status 400. The error gives the position and cause of invalid JSON, or names the
            field that is missing, unknown or of the wrong type.
    """
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as e:
        # The typed decoder stops at the first invalid field, even if the rest is not valid JSON. A
        # syntax error takes precedence.
        _check_json(body)
        raise bad_field(e, decoder.type) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as e:
        plain = _as_utf8(body)
        if plain is not body:
            return decode(plain, decoder)
        if len(body) <= _EXAMINED_BYTES:
            _check_json(body)  # This may find an earlier error in a part that the decoder skipped.
        raise ApiError(400, "Invalid JSON", **_why(body, reason(e, body))) from None
    except RecursionError:
        raise ApiError(400, "JSON nested too deeply") from None


def is_too_deep(valid: bytes, siblings: int = 0) -> bool:
    """Return whether valid JSON is nested more than `MAX_DEPTH` levels deep.

    `siblings` is the number of objects that are known to be next to another object, not inside it.
    With this number, most batches pass the quick check and need no full scan.
    """
    # replace() uses memchr, which is ten times as fast as count(), and it stops at the limit.
    most = MAX_DEPTH + siblings
    if len(valid) - len(valid.replace(b"{", b"", most + 1).replace(b"[", b"", most + 1)) <= most:
        return False
    brackets = outside_strings(valid, _NO_STRUCTURE).translate(_ONE_KIND)
    for _ in range(MAX_DEPTH):
        brackets = brackets.replace(b"[]", b"")  # Remove the innermost level.
        if not brackets:
            return False
    return True


def outside_strings(valid: bytes, without: bytes = b"") -> bytes:
    """Remove all string literals, and the bytes in `delete`, from valid JSON.

    A regular expression would block the event loop for more than 100 ms per MiB.
    """
    if b"\\" in valid:
        valid = valid.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Once escaped quotes are gone, every second piece between quotes is the content of a string.
    return b"".join(valid.translate(None, without).replace(b'""', b"").split(b'"')[::2])


def in_charset(body: bytes, charset: str | None) -> bytes:
    """Convert a body from the charset in its `Content-Type` to UTF-8, or raise `ApiError` (400)."""
    if charset is None or charset.lower() in ("utf-8", "utf8", "us-ascii"):
        return body
    try:
        if codecs.lookup(charset).name.startswith("utf-16"):
            return encoding.to_utf8(body)  # Works with and without a byte order mark.
        return body.decode(charset).encode()
    except (LookupError, ValueError):
        raise ApiError(
            400, "Invalid JSON", detail=f"The body is not valid {charset[:40]}"
        ) from None


def bad_field(e: msgspec.ValidationError, kind: Any = None) -> ApiError:
    """Convert a msgspec validation error to an `ApiError` that names the field (`locks[0].name`).

    If `expected_type` is given and the field is an enumeration, the error lists the valid values.
    """
    match = _PATH.match(str(e))
    what, path = (match["what"], match["path"] or "") if match else (str(e), "")
    if named := _NAMED.match(what):
        field = f"{path}.{named['field']}" if path else named["field"]
        sentence = "Missing field" if "missing" in what else "Unknown field"
        return ApiError(400, sentence, field=field)
    if not path:
        return ApiError(400, "Invalid JSON", detail=what)
    if kind is not None and what.startswith("Invalid enum value"):
        what += f" (one of {', '.join(_choices(kind, path))})"
    return ApiError(400, "Invalid field", field=path, detail=what)


def _choices(kind: Any, path: str) -> list[str]:
    """Return the valid values of the enumeration at `path`."""
    found = _plain(inspect.type_info(kind))
    for part in _STEP.findall(path):
        inner = [each for outer in found for each in _inside(outer, part)]
        found = [plain for each in inner for plain in _plain(each)]
    values: list[object] = []
    for each in found:
        if isinstance(each, inspect.LiteralType):
            values += each.values
        elif isinstance(each, inspect.EnumType):
            values += [member.value for member in each.cls]
    return [str(value) for value in values]


def _plain(found: inspect.Type) -> list[inspect.Type]:
    """Flatten unions and remove metadata wrappers."""
    if isinstance(found, inspect.UnionType):
        return [plain for each in found.types for plain in _plain(each)]
    return _plain(found.type) if isinstance(found, inspect.Metadata) else [found]


def _inside(outer: inspect.Type, part: str) -> list[inspect.Type]:
    if isinstance(outer, inspect.StructType):
        return [field.type for field in outer.fields if field.encode_name == part]
    if isinstance(outer, inspect.DictType):
        return [outer.value_type]
    item = getattr(outer, "item_type", None)
    return [] if item is None else [item]


def _as_utf8(body: bytes) -> bytes:
    try:
        return encoding.to_utf8(body)
    except encoding.TextError as e:
        raise ApiError(400, "Invalid JSON", detail=f"The body is {e}") from None


def _check_json(body: bytes) -> None:
    """Raise `ApiError` with the position and likely cause if `body` is not valid JSON."""
    try:
        msgspec.json.decode(body, type=Any if len(body) <= _EXAMINED_BYTES else msgspec.Raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as e:
        raise ApiError(400, "Invalid JSON", **_why(body, reason(e, body))) from None
    except RecursionError:
        raise ApiError(400, "JSON nested too deeply") from None


def reason(e: Exception, body: bytes) -> str:
    """Return msgspec's message for a decoding error.

    msgspec reports input as truncated if it ends after an unpaired surrogate, so this corrects that
    case.
    """
    said = str(e).removeprefix("JSON is malformed: ")
    if "truncated" in said and (half := _HALF.search(body, len(body) - _EXAMINED_BYTES)):
        return f"half of a surrogate pair (byte {half.start(1)})"
    return said


def _why(body: bytes, said: str) -> dict[str, Any]:
    if not body.strip():
        return {"detail": "The body is empty"}
    if _FORM.fullmatch(body, 0, _EXAMINED_BYTES):
        return {"detail": "The body is a form, not JSON"}
    try:
        encoding.decode(body)
    except encoding.TextError as e:
        return {"detail": f"The body is {e}"}
    detail = said.replace("Input data", "the body")
    found = _AT_BYTE.search(said)
    at = int(found[1]) if found else 0
    seen = body[:_EXAMINED_BYTES] + body[max(_EXAMINED_BYTES, at - _EXCERPT) : at + 4 * _EXCERPT]
    detail += "".join(f"; {hint}" for shape, hint in _HINTS if shape.match(seen))
    if found is None:
        return {"detail": detail}
    near = body[max(0, at - _EXCERPT) : at + _EXCERPT].decode("utf-8", "ignore")
    return {"detail": detail, "near": near}
