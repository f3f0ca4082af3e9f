"""Parsing of request fields that several of Vault's endpoints have."""

import base64
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from secure_store.api.pipeline.request import RequestContext
from secure_store.api.schemas import MAX_ROLES
from secure_store.vault.dialect import NameList, read_body
from secure_store.vendor.nodekit.formats.json_codec import stringify_values
from secure_store.vendor.nodekit.http.errors import ApiError

type Description = Annotated[str, msgspec.Meta(max_length=1024)]

MAX_SETTINGS_BYTES = 256 * 1024
# Vault's limits for a secret's custom_metadata.
MAX_METADATA_ENTRIES, MAX_METADATA_NAME_BYTES, MAX_METADATA_VALUE_BYTES = 64, 128, 512
# The metadata of every token stays in memory, so it has a lower limit.
MAX_TOKEN_METADATA_BYTES = 2048


def read_settings[S: msgspec.Struct](request: RequestContext, struct: type[S]) -> S:
    """Decode settings that restrict access. A null counts as an omitted field.

    Raises:
        ApiError: 400 if a field is invalid, or is unknown and has a value. Ignoring a misspelled or
            unsupported restriction would let more clients in than the administrator intends.
    """
    if len(request.body) > MAX_SETTINGS_BYTES:
        raise ApiError(400, f"the settings must not exceed {MAX_SETTINGS_BYTES} bytes")
    fields = {k: v for k, v in read_body(request, dict[str, Any]).items() if v is not None}
    for name, value in fields.items():
        if name not in struct.__struct_fields__ and not is_default(value):
            raise ApiError(400, f"{name[:64]} is not supported: check its spelling, or remove it")
    try:
        return msgspec.convert(fields, struct, strict=False)
    except msgspec.ValidationError as e:
        raise ApiError(400, "Invalid field", detail=str(e)) from None


def is_default(value: object) -> bool:
    """Return whether a value is one that Vault's clients send for a setting that is not in use."""
    return not value or value in ("0", "0s", "false")


def split_names(names: NameList) -> list[str]:
    """Return the items of a list, which may also be given as comma-separated text."""
    items = names.split(",") if isinstance(names, str) else names or ()
    return [item.strip() for item in items if item.strip()]


def parse_policies(request: RequestContext, policies: NameList) -> tuple[str, ...]:
    """Convert Vault policy names to roles.

    Vault's `default` policy lets a token manage itself, which needs no role here. It is dropped,
    unless a role of that name exists.
    """
    roles = {name.lower() for name in split_names(policies)}
    if "default" not in request.node.view.policies.roles:
        roles.discard("default")
    if len(roles) > MAX_ROLES:
        raise ApiError(400, f"a token can have at most {MAX_ROLES} policies")
    return tuple(sorted(roles))


def parse_key_values(text: str, field: str) -> dict[str, Any]:
    """Parse a JSON object or comma-separated `key=value` pairs. Either may be in base64.

    Like Vault, this converts the pairs to lowercase.

    Raises:
        ApiError: 400 if the text has none of these forms.
    """
    text = text.strip()
    with suppress(ValueError):  # The text is not base64.
        text = base64.b64decode(text, validate=True).decode().strip()
    with suppress(msgspec.DecodeError, RecursionError):
        return msgspec.json.decode(text, type=dict[str, Any] | None) or {}
    pairs = [[part.strip() for part in item.split("=")] for item in split_names(text.lower())]
    if text.startswith("{") or not all(len(pair) == 2 and all(pair) for pair in pairs):
        raise ApiError(400, f"failed to parse {field}: expected a JSON object or key=value pairs")
    return {pair[0]: pair[1] for pair in sorted(pairs)}


def parse_metadata(entries: dict[str, Any], field: str) -> dict[str, str]:
    """Return the metadata of a token or secret ID with string values, or raise ApiError 400."""
    if len(msgspec.json.encode(entries)) > MAX_TOKEN_METADATA_BYTES:
        raise ApiError(400, f"{field} must not exceed {MAX_TOKEN_METADATA_BYTES} bytes")
    return stringify_values(entries)


def parse_custom_metadata(entries: dict[str, Any]) -> dict[str, str]:
    """Return a secret's `custom_metadata` with string values, or raise ApiError 400."""
    notes = stringify_values(entries)
    is_valid = len(notes) <= MAX_METADATA_ENTRIES and all(
        0 < len(name.encode()) <= MAX_METADATA_NAME_BYTES
        and 0 < len(note.encode()) <= MAX_METADATA_VALUE_BYTES
        and name.isprintable()
        and note.isprintable()
        for name, note in notes.items()
    )
    if not is_valid:
        raise ApiError(
            400,
            f"custom_metadata validation failed: at most {MAX_METADATA_ENTRIES} entries are "
            f"allowed, with printable names of 1 to {MAX_METADATA_NAME_BYTES} bytes and printable "
            f"values of 1 to {MAX_METADATA_VALUE_BYTES} bytes",
        )
    return notes
