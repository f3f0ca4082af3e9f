"""Handlers for the endpoints of Vault's KV version 2 engine.

The mount and the secret's path together form the key (see mounts.py). A Vault secret is a JSON
object, but the store accepts any JSON value. A value that is not an object is therefore returned as
`{"value": ...}`.

Vault's `cas` refers to the newest version, even if that version is deleted. The native API's
`expected_version` refers to the version that a read would return.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from secure_store.api import access
from secure_store.api.operations import not_found, submit_write
from secure_store.api.request import RequestContext, Response
from secure_store.api.schemas import (
    compact,
    read_json,
    read_large_json,
    read_query,
    validate_key,
    validate_prefix,
)
from secure_store.core.changes import KeySettings
from secure_store.core.kv import DEFAULT_MAX_VERSIONS, DEFAULT_SETTINGS, KeyState, Version
from secure_store.core.plan import (
    DeleteOp,
    DestroyOp,
    Op,
    OperationFailedError,
    SetOp,
    SettingsOp,
    UndeleteOp,
)
from secure_store.core.policy import Verb
from secure_store.vault.dialect import (
    NO_CONTENT,
    answer,
    duration,
    read_duration,
    timestamp,
)
from secure_store.vault.mounts import key_prefix
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.system.offload import run_offloaded

MISMATCH = "check-and-set parameter did not match the current version"
NO_CAS = "check-and-set parameter required for this call"
PAGE, MAX_PAGES = 1000, 100
PATCH_TRIES = 16
LAST = "/\U0010ffff"  # Sorts after every key in a folder, because no key contains this character.
# Vault's limits for custom_metadata.
MAX_NOTES, MAX_NOTE_NAME, MAX_NOTE = 64, 128, 512
_encode = msgspec.json.Encoder().encode
Numbers = tuple[int | str, ...]


class _Options(msgspec.Struct, frozen=True):
    cas: int | str | None = None


class _Write(msgspec.Struct, frozen=True):
    data: msgspec.Raw = msgspec.Raw(b"null")
    options: _Options | None = None


class _Versions(msgspec.Struct, frozen=True):
    versions: Numbers | int | str = ()  # `vault write ... versions=1,2` sends a string.


class _Metadata(msgspec.Struct, frozen=True):
    max_versions: int | None = None
    cas_required: bool | None = None
    delete_version_after: str | int | None = None
    custom_metadata: dict[str, Any] | None = None


class _Query(msgspec.Struct, frozen=True):
    version: int = 0
    depth: int = 0
    list: str = ""


_versions = msgspec.json.Decoder(_Versions)
# `vault write` sends every value as a string.
_metadata = msgspec.json.Decoder(_Metadata, strict=False)
_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def _begin(asked: RequestContext, verb: Verb) -> str:
    """Return the key that the request names, after checking that the caller may apply `verb`.

    Raises:
        ApiError: The key is invalid (400), access is denied (403) or the mount is reserved (404).
    """
    plain_only(asked)
    mount, path = asked.path_params["mount"], asked.path_params["path"]
    if path:
        key = key_prefix(mount) + path
    else:
        # A mount with several segments may itself be the path of a secret (see mounts.py).
        key = key_prefix(mount).removesuffix("/") if "/" in mount else ""
    key = asked.key = validate_key(key, "path")
    access.require(asked, verb, key)
    return key


def plain_only(asked: RequestContext) -> None:
    """Raise ApiError 400 if the request uses a Vault feature that would be unsafe to ignore."""
    for name, what in (
        ("X-Vault-Wrap-TTL", "response wrapping"),
        ("X-Vault-Namespace", "namespaces"),
    ):
        if asked.headers.get(name, "").strip("/ ") not in ("", "root", "0"):
            raise ApiError(400, f"this store has no {what}: remove the {name} header")


async def _state(asked: RequestContext, key: str) -> KeyState:
    """Return a key's versions and settings. Raise ApiError 404 if the key does not exist."""
    access.check_read_from(asked)
    await asked.service.wait_until_decided(key)
    state = asked.service.key_state(key)
    if state is None:
        raise not_found()
    return state


# --- Reading


async def read(asked: RequestContext) -> Response:
    """Return one version of a secret, by default the newest."""
    return await _read(asked, b'{"data":%s,"metadata":%s}')


async def subkeys(asked: RequestContext) -> Response:
    """Return the field names of a secret, without their values."""
    return await _read(asked, b'{"subkeys":%s,"metadata":%s}', names_only=True)


def _subkeys(text: bytes, depth: int) -> bytes:
    return _encode(_names(msgspec.json.decode(text), depth))


async def _read(asked: RequestContext, form: bytes, *, names_only: bool = False) -> Response:
    key = _begin(asked, "read")
    query = read_query(asked, _Query)
    state = await _state(asked, key)
    asked.service.metrics.gets += 1
    version = state.find(query.version) if query.version else state.newest
    if version is None or not version.number:
        raise not_found()
    metadata = _encode({**_version(version), "custom_metadata": _notes(state)})
    found = asked.service.read(key, query.version or None)
    if found is None:  # For a deleted version, Vault returns the metadata with status 404.
        return answer(asked, form % (b"null", metadata), 404, asked.read_headers())
    text = _secret(found[1])
    if names_only:
        text = await run_offloaded(_subkeys, text, query.depth)
    return answer(asked, form % (text, metadata), headers=asked.read_headers())


def _secret(text: bytes) -> bytes:
    """Return a stored value as a JSON object, wrapping it if it has another type."""
    return text if text.startswith(b"{") else b'{"value":%s}' % text


def _version(version: Version) -> dict[str, object]:
    return {
        "version": version.number,
        "created_time": timestamp(version.created_ms),
        "deletion_time": timestamp(version.deleted_ms or version.expires_ms),
        "destroyed": version.destroyed,
    }


def _notes(state: KeyState) -> dict[str, str] | None:
    return (state.settings or DEFAULT_SETTINGS).notes or None


def _names(value: dict[str, Any], depth: int) -> dict[str, Any]:
    """Replace an object's values with None, down to `depth` levels. 0 means no limit."""
    return {
        name: _names(inner, depth - 1) if isinstance(inner, dict) and inner and depth != 1 else None
        for name, inner in value.items()
    }


async def read_metadata(asked: RequestContext) -> Response:
    """Return a secret's versions and settings, or list a folder if the request is a LIST."""
    is_mount_root = not asked.path_params["path"] and "/" not in asked.path_params["mount"]
    if is_mount_root or read_query(asked, _Query).list.lower() in ("true", "t", "1"):
        asked.action = "vault/list"
        return await list_secrets(asked)
    state = await _state(asked, _begin(asked, "read"))
    settings = state.settings or DEFAULT_SETTINGS
    versions = [v for v in state.versions if v.number]
    shown = {str(v.number): _version(v) for v in versions}
    for each in shown.values():
        del each["version"]
    data = {
        "versions": shown,
        "current_version": state.newest.number,
        "oldest_version": versions[0].number if versions else 0,
        "created_time": timestamp(state.versions[0].created_ms),
        "updated_time": timestamp(max(v.deleted_ms or v.created_ms for v in state.versions)),
        "max_versions": settings.max_versions,
        "cas_required": settings.must_expect,
        "delete_version_after": duration(settings.ttl_ms),
        "custom_metadata": _notes(state),
    }
    return answer(asked, _encode(data), headers=asked.read_headers())


async def list_secrets(asked: RequestContext) -> Response:
    """List the secrets and subfolders of a folder, as far as the caller has `list` permission."""
    plain_only(asked)
    path = asked.path_params.get("path", "").strip("/")
    prefix = key_prefix(asked.path_params["mount"]) + (f"{path}/" if path else "")
    asked.key = validate_prefix(prefix, "path")
    service, names, after = asked.service, dict[str, None](), ""
    access.check_read_from(asked)
    await service.wait_until_decided(prefix, prefix=True)
    for _ in range(MAX_PAGES):
        page = service.list_keys(asked.principal, prefix, after, PAGE, deleted=True)
        for key in page.keys:
            name, slash, _ = key[len(prefix) :].partition("/")
            names[name + slash] = None
        if page.next is None:
            break
        after = service.cursor_key(page.next) or page.next
        name, slash, _ = after[len(prefix) :].partition("/")
        # Skip the remaining keys of a subfolder that is already listed.
        if slash and name + slash in names:
            after = f"{prefix}{name}{LAST}"
        await asyncio.sleep(0)
    else:
        raise ApiError(400, "too many names for one response: use GET /list, which is paginated")
    if not names:
        raise not_found()
    return answer(asked, _encode({"keys": sorted(names)}), headers=asked.read_headers())


# --- Writing


async def write(asked: RequestContext) -> Response:
    """Store a new version of a secret."""
    key, data, cas = await _asked_write(asked)
    return await _set(asked, key, await run_offloaded(compact, data, "data"), cas)


async def _asked_write(asked: RequestContext) -> tuple[str, bytes, int | None]:
    """Return the key, the data and the `cas` option of a write. Raise ApiError 400 or 403."""
    body = await read_large_json(asked, _Write)
    key = _begin(asked, "write")
    if bytes(body.data) == b"null":
        raise ApiError(400, "no data provided")
    if not bytes(body.data).startswith(b"{"):
        raise ApiError(400, "data must be an object")
    cas = body.options.cas if body.options is not None else None
    return key, bytes(body.data), None if cas is None else _number(cas)


def _number(given: int | str) -> int:
    try:
        return int(given)
    except ValueError:
        raise ApiError(400, f"not a version number: {given!r}") from None


async def _set(asked: RequestContext, key: str, text: bytes, cas: int | None) -> Response:
    try:
        written, headers = await submit_write(asked, (SetOp(key, text, newest=cas),), key=key)
    except OperationFailedError:
        raise ApiError(400, NO_CAS if cas is None else MISMATCH) from None
    state = asked.service.key_state(key)
    version = state.find(written.version) if state is not None else None
    # This is a retry, and the version that it wrote has since been discarded.
    if state is None or version is None:
        return answer(asked, _encode({"version": written.version}), headers=headers)
    data = {**_version(version), "custom_metadata": _notes(state)}
    return answer(asked, _encode(data), headers=headers)


async def patch(asked: RequestContext) -> Response:
    """Apply a JSON merge patch (RFC 7396) to the newest version of a secret."""
    key, data, cas = await _asked_write(asked)
    access.require_primary(asked.service)
    for _ in range(PATCH_TRIES):
        state = await _state(asked, key)
        found = asked.service.read(key, None)
        if found is None:
            raise not_found()
        if cas is None and (state.settings or DEFAULT_SETTINGS).must_expect:
            raise ApiError(400, NO_CAS)
        if cas not in (None, found[0]):
            raise ApiError(400, MISMATCH)
        merged = await run_offloaded(_patched, b"[%s,%s]" % (_secret(found[1]), data))
        try:
            return await _set(asked, key, merged, found[0])
        except ApiError as e:
            if e.error != MISMATCH or cas is not None:
                raise
    raise ApiError(503, "the secret changes too often to be patched", definite=True)


def _patched(both: bytes) -> bytes:
    """Return the result of merging the JSON array `[secret, patch]`.

    The two are passed as one text because `run_offloaded` decides by the size of its first
    argument, and either of them may be large.
    """
    secret, patch = msgspec.json.decode(both, type=list[msgspec.Raw])
    return compact(_merged(bytes(secret), bytes(patch)), "data")


def _merged(into: bytes, patch: bytes) -> bytes:
    """Merge two JSON objects according to RFC 7396, preserving the exact text of numbers."""
    found = _fields(into)
    for name, new in _fields(patch).items():
        raw = bytes(new)
        if raw == b"null":
            found.pop(name, None)
        elif raw.startswith(b"{"):
            old = bytes(found.get(name, b""))
            found[name] = msgspec.Raw(_merged(old if old.startswith(b"{") else b"{}", raw))
        else:
            found[name] = new
    return _encode(found)


async def delete(asked: RequestContext) -> Response:
    """Mark the current version of a secret as deleted."""
    key = _begin(asked, "delete")
    return await _done(asked, key, (DeleteOp(key),))


async def _done(asked: RequestContext, key: str, ops: tuple[Op, ...]) -> Response:
    """Commit `ops` and return 204. As in Vault, operations on missing versions are ignored."""
    _, headers = await submit_write(asked, ops, key=key, ignore_missing=True)
    return Response(NO_CONTENT.body, NO_CONTENT.status, headers)


async def delete_versions(asked: RequestContext) -> Response:
    """Mark the listed versions as deleted."""
    key, versions = await _asked_versions(asked)
    return await _done(asked, key, tuple(DeleteOp(key, version=v.number) for v in versions))


async def undelete_versions(asked: RequestContext) -> Response:
    """Restore the listed versions, if they are deleted but neither destroyed nor expired."""
    key, versions = await _asked_versions(asked)
    now_ms = time.time_ns() // 1_000_000
    for version in versions:
        if 0 < version.expires_ms <= now_ms:
            raise ApiError(
                400,
                f"version {version.number} has expired and cannot be undeleted: this store "
                "destroys expired values",
            )
    return await _done(asked, key, tuple(UndeleteOp(key, v.number) for v in versions))


async def destroy_versions(asked: RequestContext) -> Response:
    """Permanently remove the values of the listed versions."""
    key, versions = await _asked_versions(asked)
    return await _done(asked, key, tuple(DestroyOp(key, v.number) for v in versions))


async def _asked_versions(asked: RequestContext) -> tuple[str, list[Version]]:
    """Return the key, and the versions listed in the body that exist."""
    named = read_json(asked, _versions).versions
    numbers = set(map(_number, named if isinstance(named, tuple) else str(named).split(",")))
    if not numbers:
        raise ApiError(400, "No version number provided")
    key = _begin(asked, "delete")
    access.require_primary(asked.service)
    await asked.service.wait_until_decided(key)
    state = asked.service.key_state(key)
    versions = () if state is None else state.versions
    return key, [v for v in versions if v.number in numbers and v.number]


async def delete_metadata(asked: RequestContext) -> Response:
    """Permanently remove a key with all its versions and settings."""
    key = _begin(asked, "delete")
    return await _done(asked, key, (DestroyOp(key, None),))


# --- Settings


async def write_metadata(asked: RequestContext) -> Response:
    """Update a key's settings. `custom_metadata`, if given, replaces the existing entries."""
    key = _begin(asked, "write")
    asks = read_json(asked, _metadata)
    fields: dict[str, object] = dict(_held(asks))
    if asks.custom_metadata is not None:
        fields["notes"] = _checked_notes(asks.custom_metadata)
    if not fields:
        return NO_CONTENT
    return await _settle(asked, key, lambda old: msgspec.structs.replace(old, **fields))


async def patch_metadata(asked: RequestContext) -> Response:
    """Update a key's settings. `custom_metadata` is merged with the existing entries."""
    key = _begin(asked, "write")
    asks = read_json(asked, _metadata)
    fields: dict[str, object] = dict(_held(asks))
    given = asks.custom_metadata or {}
    new = _checked_notes({name: note for name, note in given.items() if note is not None})

    def change(old: KeySettings) -> KeySettings:
        notes = {name: note for name, note in old.notes.items() if name not in given}
        return msgspec.structs.replace(old, **fields, notes={**notes, **new})

    access.require_primary(asked.service)
    await _state(asked, key)
    return await _settle(asked, key, change)


async def _settle(
    asked: RequestContext, key: str, change: Callable[[KeySettings], KeySettings]
) -> Response:
    """Change a key's settings. A change that endangers its values needs the `delete` permission."""
    may_delete = asked.service.allows(asked.principal, "delete", key)

    # The comparison runs when the write is planned, so a concurrent change cannot invalidate it.
    def checked_change(old: KeySettings) -> KeySettings:
        new = change(old)
        if not may_delete and _endangers_values(old, new):
            access.require(asked, "delete", key)
        return new

    return await _done(asked, key, (SettingsOp(key, checked_change),))


def _endangers_values(old: KeySettings, new: KeySettings) -> bool:
    """Return whether `new` discards versions sooner than `old`, or turns off `cas_required`."""
    keeps_fewer = (new.max_versions or DEFAULT_MAX_VERSIONS) < (
        old.max_versions or DEFAULT_MAX_VERSIONS
    )
    expires_sooner = (new.ttl_ms or math.inf) < (old.ttl_ms or math.inf)
    return keeps_fewer or expires_sooner or (old.must_expect and not new.must_expect)


def _held(asks: _Metadata) -> Iterator[tuple[str, object]]:
    """Yield the settings in a request as (field, value) pairs. Raise ApiError 400 if invalid."""
    if asks.max_versions is not None:
        if not 0 <= asks.max_versions <= DEFAULT_MAX_VERSIONS:
            raise ApiError(
                400, f"max_versions: this store keeps at most {DEFAULT_MAX_VERSIONS} versions"
            )
        yield "max_versions", asks.max_versions
    if asks.cas_required is not None:
        yield "must_expect", asks.cas_required
    if asks.delete_version_after is not None:
        yield "ttl_ms", read_duration(asks.delete_version_after)


def _checked_notes(given: dict[str, Any]) -> dict[str, str]:
    """Return `custom_metadata` with string values. Raise ApiError 400 if it exceeds the limits."""
    notes = {
        name: note if isinstance(note, str) else _encode(note).decode()
        for name, note in given.items()
    }
    fits = len(notes) <= MAX_NOTES and all(
        0 < len(name.encode()) <= MAX_NOTE_NAME
        and 0 < len(note.encode()) <= MAX_NOTE
        and name.isprintable()
        and note.isprintable()
        for name, note in notes.items()
    )
    if not fits:
        raise ApiError(
            400,
            f"custom_metadata validation failed: at most {MAX_NOTES} printable names of "
            f"{MAX_NOTE_NAME} bytes with values of 1 to {MAX_NOTE}",
        )
    return notes


async def read_config(asked: RequestContext) -> Response:
    """Return the mount's settings, which are the same for all mounts and cannot be changed."""
    plain_only(asked)
    key_prefix(asked.path_params["mount"])
    data = {
        "max_versions": DEFAULT_MAX_VERSIONS,
        "cas_required": False,
        "delete_version_after": "0s",
    }
    return answer(asked, _encode(data))


async def write_config(asked: RequestContext) -> Response:
    """Accept a mount configuration only if it matches the fixed settings."""
    key_prefix(asked.path_params["mount"])
    access.require(asked, "admin", "admin")
    asks = read_json(asked, _metadata)
    later = read_duration(asks.delete_version_after or 0)
    if asks.max_versions not in (None, 0, DEFAULT_MAX_VERSIONS) or asks.cas_required or later:
        raise ApiError(
            400,
            f"this store keeps {DEFAULT_MAX_VERSIONS} versions of every key and has no settings "
            "for a whole mount: write the metadata of each key instead",
        )
    return NO_CONTENT
