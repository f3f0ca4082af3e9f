"""Handlers for the endpoints of Vault's KV version 2 engine.

The mount and the secret's path together form the key (see mounts.py). A Vault secret is a JSON
object, but the store accepts any JSON value. A value that is not an object is therefore returned as
`{"value": ...}`, and is unwrapped again when a client writes it back.

Vault's `cas` (check-and-set) option refers to the newest version, even if that version is deleted.
The native API's `expected_version` refers to the version that a read would return.

A key that has settings but was never written has a placeholder version with number 0, which is not
listed among its versions.
"""

import asyncio
import json
import math
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from secure_store.api.keys import large_values
from secure_store.api.keys.operations import not_found, submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, encode_json
from secure_store.api.schemas import (
    compact,
    read_json,
    read_large_json,
    validate_key,
    validate_prefix,
)
from secure_store.core.access.policy import Verb, has_irregular_segment
from secure_store.core.keyspace.changes import KeySettings
from secure_store.core.keyspace.kv import DEFAULT_MAX_VERSIONS, DEFAULT_SETTINGS, KeyState, Version
from secure_store.core.keyspace.plan import (
    DeleteOp,
    DestroyOp,
    Op,
    OperationFailedError,
    SetOp,
    SettingsOp,
    UndeleteOp,
)
from secure_store.vault.dialect import (
    envelope,
    format_duration,
    format_timestamp,
    no_content,
    parse_duration,
    reject_unsupported_headers,
)
from secure_store.vault.fields import parse_custom_metadata
from secure_store.vault.mounts import key_prefix
from secure_store.vendor.nodekit.formats.json_codec import decode_raw_fields
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.http.json_body import convert_query
from secure_store.vendor.nodekit.system.offload import run_offloaded

CAS_MISMATCH = "check-and-set parameter did not match the current version"
CAS_REQUIRED = "check-and-set parameter required for this call"
MAX_NAMES = 100_000
MAX_PAGE_SIZE = 1000
KEYS_PER_NAME = 7  # The size of a listing's next page, for each name that the last page added.
MAX_PATCH_ATTEMPTS = 16
# Sorts after every key in a folder, because no key contains this character.
END_OF_FOLDER = "/\U0010ffff"
_WRAPPER_START = b'{"value":'
type VersionNumbers = tuple[int | str, ...]


class _Options(msgspec.Struct, frozen=True):
    cas: int | str | None = None


class _WriteBody(msgspec.Struct, frozen=True):
    data: msgspec.Raw = msgspec.Raw(b"null")
    options: _Options | None = None


class _VersionsBody(msgspec.Struct, frozen=True):
    versions: VersionNumbers | int | str = ()  # `vault write ... versions=1,2` sends a string.


class _MetadataBody(msgspec.Struct, frozen=True):
    max_versions: int | None = None
    cas_required: bool | None = None
    delete_version_after: str | int | None = None
    custom_metadata: dict[str, Any] | None = None


class _Query(msgspec.Struct, frozen=True):
    version: int = 0  # 0 selects the newest version.
    depth: int = 0  # 0 means no limit.
    list: str = ""


def _authorized_key(request: RequestContext, verb: Verb) -> str:
    """Return the key that the request names, after checking that the caller may apply `verb`.

    Raises:
        ApiError: The key is invalid (400), access is denied (403) or the mount is reserved (404).
    """
    reject_unsupported_headers(request)
    mount, path = request.path_params["mount"], request.path_params["path"]
    if path:
        key = key_prefix(mount) + path
    else:
        # A mount with several segments may itself be the path of a secret (see mounts.py).
        key = key_prefix(mount).removesuffix("/") if "/" in mount else ""
    key = request.key = validate_key(key, "path")
    _reject_irregular_path(key)
    access.require(request, verb, key)
    return key


def _reject_irregular_path(path: str) -> None:
    if has_irregular_segment(path):
        raise ApiError(400, f"the path {path!r} has an empty or '.' segment")


async def _key_state(request: RequestContext, key: str) -> KeyState:
    """Return a key's versions and settings. Raise ApiError 404 if the key does not exist."""
    access.check_read_from(request)
    await request.node.reader.wait_until_decided(key)
    state = request.node.view.state(key)
    if state is None:
        raise not_found()
    return state


# --- Reading


async def read(request: RequestContext) -> Response:
    """Return one version of a secret, by default the newest."""
    return await _read(request, b'{"data":%s,"metadata":%s}')


async def subkeys(request: RequestContext) -> Response:
    """Return the field names of a secret, without their values."""
    return await _read(request, b'{"subkeys":%s,"metadata":%s}', names_only=True)


def _subkeys(text: bytes, depth: int) -> bytes:
    try:
        return encode_json(_field_names(json.loads(text, parse_int=str), depth))
    except RecursionError:  # Only a Terraform state can be this deep.
        raise ApiError(400, "the secret is nested too deeply: set depth to at most 64") from None


async def _read(request: RequestContext, template: bytes, *, names_only: bool = False) -> Response:
    key = _authorized_key(request, "read")
    query = convert_query(request.query(), _Query)
    state = await _key_state(request, key)
    request.node.metrics.gets += 1
    version = state.find(query.version) if query.version else state.newest
    if version is None or not version.number:
        raise not_found()
    metadata = encode_json(_describe_version(request, state, version))
    stored = request.read_value(key, query.version or None)
    if stored is None:  # For a deleted version, Vault returns the metadata with status 404.
        return envelope(request, template % (b"null", metadata), 404, request.read_headers())
    text = _as_object(await large_values.resolve(request.node, stored[1]))
    if names_only:
        text = await run_offloaded(_subkeys, text, query.depth)
    return envelope(request, template % (text, metadata), headers=request.read_headers())


def _as_object(text: bytes) -> bytes:
    """Return a stored value as a JSON object, wrapping it if it has another type."""
    return text if text.startswith(b"{") else b"%s%s}" % (_WRAPPER_START, text)


def _format_time(request: RequestContext, cluster_ms: int) -> str:
    return format_timestamp(request.node.clock.to_unix_ms(cluster_ms))


def _version_metadata(request: RequestContext, version: Version) -> dict[str, object]:
    return {
        "version": version.number,
        "created_time": _format_time(request, version.created_ms),
        "deletion_time": _format_time(request, version.deleted_ms or version.expires_ms),
        "destroyed": version.destroyed,
    }


def _describe_version(
    request: RequestContext, state: KeyState, version: Version
) -> dict[str, object]:
    return {**_version_metadata(request, version), "custom_metadata": _custom_metadata(state)}


def _custom_metadata(state: KeyState) -> dict[str, str] | None:
    return (state.settings or DEFAULT_SETTINGS).notes or None


def _field_names(value: dict[str, Any], depth: int) -> dict[str, Any]:
    """Replace an object's values with None, down to `depth` levels. 0 means no limit."""
    return {
        name: _field_names(inner, depth - 1)
        if isinstance(inner, dict) and inner and depth != 1
        else None
        for name, inner in value.items()
    }


async def read_metadata(request: RequestContext) -> Response:
    """Return a secret's versions and settings, or list a folder if the request is a LIST."""
    is_mount_root = not request.path_params["path"] and "/" not in request.path_params["mount"]
    if is_mount_root or convert_query(request.query(), _Query).list.lower() in ("true", "t", "1"):
        request.action = "vault/list"
        return await list_secrets(request)
    state = await _key_state(request, _authorized_key(request, "read"))
    settings = state.settings or DEFAULT_SETTINGS
    versions = [v for v in state.versions if v.number]
    versions_by_number = {str(v.number): _version_metadata(request, v) for v in versions}
    for entry in versions_by_number.values():
        del entry["version"]
    data = {
        "versions": versions_by_number,
        "current_version": state.newest.number,
        # Vault reports 0 until it has dropped a version.
        "oldest_version": versions[0].number if versions and versions[0].number > 1 else 0,
        "created_time": _format_time(request, state.versions[0].created_ms),
        "updated_time": _format_time(
            request, max(v.deleted_ms or v.created_ms for v in state.versions)
        ),
        "max_versions": settings.max_versions,
        "cas_required": settings.must_expect,
        "delete_version_after": format_duration(settings.ttl_ms),
        "custom_metadata": _custom_metadata(state),
    }
    return envelope(request, encode_json(data), headers=request.read_headers())


async def list_secrets(request: RequestContext) -> Response:
    """List the secrets and subfolders of a folder, as far as the caller has `list` permission.

    The native API accepts keys with an empty or `.` segment, which no Vault path can express. They
    are left out, because a client that walks the folders would fail or never finish.

    The cost is proportional to the number of names, however many keys the subfolders contain. Pages
    grow only while they add names, and the next page skips the rest of a listed subfolder.
    """
    reject_unsupported_headers(request)
    path = request.path_params.get("path", "").strip("/")
    prefix = key_prefix(request.path_params["mount"]) + (f"{path}/" if path else "")
    request.key = validate_prefix(prefix, "path")
    if path:
        _reject_irregular_path(path)
    node, names, after = request.node, dict[str, None](), ""
    warnings, page_size = [], KEYS_PER_NAME
    access.check_read_from(request)
    await node.reader.wait_until_decided(prefix, prefix=True)
    while True:
        previous_count = len(names)
        page = node.reader.list_keys(request.principal, prefix, after, page_size, deleted=True)
        for key in page.keys:
            if has_irregular_segment(key):
                warnings = ["keys with an empty or '.' segment are listed only by GET /list"]
            else:
                name, slash, _ = key[len(prefix) :].partition("/")
                names[name + slash] = None
        if len(names) > MAX_NAMES:
            raise ApiError(400, f"more than {MAX_NAMES} names: use GET /list, which is paginated")
        if page.next is None:
            break
        after = node.reader.cursor_key(page.next) or page.next
        name, slash, _ = after[len(prefix) :].partition("/")
        if slash and name + slash in names:
            after = f"{prefix}{name}{END_OF_FOLDER}"
        page_size = min(MAX_PAGE_SIZE, KEYS_PER_NAME * max(1, len(names) - previous_count))
        await asyncio.sleep(0)
    if not names:
        raise not_found()
    data = encode_json({"keys": sorted(names)})
    return envelope(request, data, headers=request.read_headers(), warnings=warnings)


# --- Writing


async def write(request: RequestContext) -> Response:
    """Store a new version of a secret."""
    key, data, cas = await _parse_write(request)
    text = await run_offloaded(compact, data, "data")
    return await _set(request, key, await _restore_type(request, key, text), cas)


async def _restore_type(request: RequestContext, key: str, text: bytes) -> bytes:
    """Undo `_as_object` for a key whose values are not objects.

    `{"value": "x"}` may stand for the text "x" or for that object. If a readable version would be
    read like that, the client is writing that version back. Otherwise the newest version decides.
    """
    if not text.startswith(_WRAPPER_START) or text.startswith(_WRAPPER_START + b"{"):
        return text
    if await run_offloaded(_count_fields, text) != 1:
        return text
    unwrapped = text[len(_WRAPPER_START) : -1]
    await request.node.reader.wait_until_decided(key)
    state, choice = request.node.view.state(key), None
    for version in () if state is None else reversed(state.versions):
        stored = None if version.destroyed else request.node.view.value(key, version.number)
        if stored in (text, unwrapped) and request.node.reader.read(key, version.number):
            return stored or text
        if stored is not None and choice is None:
            choice = text if stored.lstrip().startswith(b"{") else unwrapped
    return choice or text


def _count_fields(text: bytes) -> int:
    return len(decode_raw_fields(text))


async def _parse_write(request: RequestContext) -> tuple[str, bytes, int | None]:
    """Return the key, the data and the `cas` option of a write. Raise ApiError 400 or 403."""
    body = await read_large_json(request, _WriteBody)
    key = _authorized_key(request, "write")
    if bytes(body.data) == b"null":
        raise ApiError(400, "no data provided")
    if not bytes(body.data).startswith(b"{"):
        raise ApiError(400, "data must be an object")
    cas = body.options.cas if body.options is not None else None
    return key, bytes(body.data), None if cas is None else _parse_version_number(cas)


def _parse_version_number(value: int | str) -> int:
    try:
        return int(value)
    except ValueError:
        raise ApiError(400, f"not a version number: {value!r}") from None


async def _set(request: RequestContext, key: str, text: bytes, cas: int | None) -> Response:
    try:
        written, headers = await submit_write(request, (SetOp(key, text, newest=cas),), key=key)
    except OperationFailedError:
        raise ApiError(400, CAS_REQUIRED if cas is None else CAS_MISMATCH) from None
    state = request.node.view.state(key)
    version = state.find(written.version) if state is not None else None
    # The version may be gone if this request is a retry of an earlier write.
    if state is None or version is None:
        return envelope(request, encode_json({"version": written.version}), headers=headers)
    return envelope(
        request, encode_json(_describe_version(request, state, version)), headers=headers
    )


async def patch(request: RequestContext) -> Response:
    """Apply a JSON merge patch (RFC 7396) to the newest version of a secret."""
    key, data, cas = await _parse_write(request)
    access.require_primary(request.node)
    for _ in range(MAX_PATCH_ATTEMPTS):
        state = await _key_state(request, key)
        if cas is None and (state.settings or DEFAULT_SETTINGS).must_expect:
            raise ApiError(400, CAS_REQUIRED)
        if cas not in (None, state.newest.number):
            raise ApiError(400, CAS_MISMATCH)
        if not state.newest.number:
            raise not_found()
        stored = request.read_value(key, None)
        if stored is None:  # For a deleted version, Vault returns the metadata with status 404.
            return envelope(
                request, encode_json(_describe_version(request, state, state.newest)), 404
            )
        secret = _as_object(await large_values.resolve(request.node, stored[1]))
        merged = await run_offloaded(_apply_patch, b"[%s,%s]" % (secret, data))
        merged = await _restore_type(request, key, merged)
        try:
            return await _set(request, key, merged, stored[0])
        except ApiError as error:
            # The next attempt reports a version that is now unreadable or does not match `cas`.
            if error.error not in (CAS_MISMATCH, access.VALUE_REMOVED):
                raise
    raise ApiError(503, "the secret changes too often to be patched", definite=True)


def _apply_patch(secret_and_patch: bytes) -> bytes:
    """Return the result of merging the JSON array `[secret, patch]`.

    The two are passed as one text because `run_offloaded` decides by the size of its first
    argument, and either of them may be large.
    """
    secret, patch = msgspec.json.decode(secret_and_patch, type=list[msgspec.Raw])
    return compact(_merge(bytes(secret), bytes(patch)), "data")


def _merge(target: bytes, patch: bytes) -> bytes:
    """Merge two JSON objects according to RFC 7396, preserving the exact text of numbers."""
    merged = decode_raw_fields(target)
    for name, new in decode_raw_fields(patch).items():
        raw = bytes(new)
        if raw == b"null":
            merged.pop(name, None)
        elif raw.startswith(b"{"):
            old = bytes(merged.get(name, b""))
            merged[name] = msgspec.Raw(_merge(old if old.startswith(b"{") else b"{}", raw))
        else:
            merged[name] = new
    return encode_json(merged)


async def delete(request: RequestContext) -> Response:
    """Mark the current version of a secret as deleted."""
    key = _authorized_key(request, "delete")
    return await _commit(request, key, (DeleteOp(key),))


async def _commit(request: RequestContext, key: str, ops: tuple[Op, ...]) -> Response:
    """Commit `ops` and return 204. As in Vault, operations on missing versions are ignored."""
    _, headers = await submit_write(request, ops, key=key, ignore_missing=True)
    return no_content(headers)


async def delete_versions(request: RequestContext) -> Response:
    """Mark the listed versions as deleted."""
    key, versions = await _requested_versions(request)
    return await _commit(request, key, tuple(DeleteOp(key, version=v.number) for v in versions))


async def undelete_versions(request: RequestContext) -> Response:
    """Restore the listed versions, if they are deleted but neither destroyed nor expired."""
    key, versions = await _requested_versions(request)
    now_ms = request.node.clock.now_ms()
    for version in versions:
        if 0 < version.expires_ms <= now_ms:
            raise ApiError(
                400,
                f"version {version.number} has expired and cannot be undeleted: this store "
                "destroys expired values",
            )
    return await _commit(request, key, tuple(UndeleteOp(key, v.number) for v in versions))


async def destroy_versions(request: RequestContext) -> Response:
    """Permanently remove the values of the listed versions."""
    key, versions = await _requested_versions(request, "destroy")
    return await _commit(request, key, tuple(DestroyOp(key, v.number) for v in versions))


async def _requested_versions(
    request: RequestContext, verb: Verb = "delete"
) -> tuple[str, list[Version]]:
    """Return the key, and the versions listed in the body that exist."""
    key = _authorized_key(request, verb)
    listed = read_json(request, _VersionsBody).versions
    numbers = set(
        map(_parse_version_number, listed if isinstance(listed, tuple) else str(listed).split(","))
    )
    if not numbers:
        raise ApiError(400, "No version number provided")
    access.require_primary(request.node)
    await request.node.reader.wait_until_decided(key)
    state = request.node.view.state(key)
    versions = () if state is None else state.versions
    return key, [v for v in versions if v.number in numbers and v.number]


async def delete_metadata(request: RequestContext) -> Response:
    """Permanently remove a key with all its versions and settings."""
    key = _authorized_key(request, "destroy")
    return await _commit(request, key, (DestroyOp(key, None),))


# --- Settings


async def write_metadata(request: RequestContext) -> Response:
    """Update a key's settings. `custom_metadata`, if given, replaces the existing entries."""
    key = _authorized_key(request, "write")
    body = read_json(request, _MetadataBody, strict=False)
    fields: dict[str, object] = dict(_requested_settings(body))
    if body.custom_metadata is not None:
        fields["notes"] = parse_custom_metadata(body.custom_metadata)
    if not fields:
        return no_content()
    return await _update_settings(request, key, lambda old: msgspec.structs.replace(old, **fields))


async def patch_metadata(request: RequestContext) -> Response:
    """Update a key's settings. `custom_metadata` is merged with the existing entries."""
    key = _authorized_key(request, "write")
    body = read_json(request, _MetadataBody, strict=False)
    fields: dict[str, object] = dict(_requested_settings(body))
    entries = body.custom_metadata or {}
    new_notes = parse_custom_metadata(
        {name: note for name, note in entries.items() if note is not None}
    )

    def change(old: KeySettings) -> KeySettings:
        notes = {name: note for name, note in old.notes.items() if name not in entries}
        return msgspec.structs.replace(old, **fields, notes={**notes, **new_notes})

    access.require_primary(request.node)
    await _key_state(request, key)
    return await _update_settings(request, key, change)


async def _update_settings(
    request: RequestContext, key: str, change: Callable[[KeySettings], KeySettings]
) -> Response:
    """Change a key's settings.

    Shortening retention or turning off `cas_required` needs the `destroy` permission.
    """
    may_destroy = request.node.authorizer.allows(request.principal, "destroy", key)

    # The comparison runs when the write is planned, so a concurrent change cannot invalidate it.
    def checked_change(old: KeySettings) -> KeySettings:
        new = change(old)
        if not may_destroy and _endangers_values(old, new):
            access.require(request, "destroy", key)
        return new

    return await _commit(request, key, (SettingsOp(key, checked_change),))


def _endangers_values(old: KeySettings, new: KeySettings) -> bool:
    """Return whether `new` discards versions sooner than `old`, or turns off `cas_required`."""
    keeps_fewer = (new.max_versions or DEFAULT_MAX_VERSIONS) < (
        old.max_versions or DEFAULT_MAX_VERSIONS
    )
    expires_sooner = (new.ttl_ms or math.inf) < (old.ttl_ms or math.inf)
    return keeps_fewer or expires_sooner or (old.must_expect and not new.must_expect)


def _requested_settings(body: _MetadataBody) -> Iterator[tuple[str, object]]:
    """Yield the settings in a request as (field, value) pairs. Raise ApiError 400 if invalid."""
    if body.max_versions is not None:
        if not 0 <= body.max_versions <= DEFAULT_MAX_VERSIONS:
            raise ApiError(
                400, f"max_versions: this store keeps at most {DEFAULT_MAX_VERSIONS} versions"
            )
        yield "max_versions", body.max_versions
    if body.cas_required is not None:
        yield "must_expect", body.cas_required
    if body.delete_version_after is not None:
        yield "ttl_ms", parse_duration(body.delete_version_after)


async def read_config(request: RequestContext) -> Response:
    """Return the mount's settings, which are the same for all mounts and cannot be changed."""
    reject_unsupported_headers(request)
    key_prefix(request.path_params["mount"])  # Raises a 404 for a reserved mount.
    data = {
        "max_versions": DEFAULT_MAX_VERSIONS,
        "cas_required": False,
        "delete_version_after": "0s",
    }
    return envelope(request, encode_json(data))


async def write_config(request: RequestContext) -> Response:
    """Accept a mount configuration only if it matches the fixed settings."""
    key_prefix(request.path_params["mount"])  # Raises a 404 for a reserved mount.
    access.require(request, "admin", "admin")
    body = read_json(request, _MetadataBody, strict=False)
    ttl_ms = parse_duration(body.delete_version_after or 0)
    if body.max_versions not in (None, 0, DEFAULT_MAX_VERSIONS) or body.cas_required or ttl_ms:
        raise ApiError(
            400,
            f"this store keeps {DEFAULT_MAX_VERSIONS} versions of every key and has no settings "
            "for a whole mount: write the metadata of each key instead",
        )
    return no_content()
