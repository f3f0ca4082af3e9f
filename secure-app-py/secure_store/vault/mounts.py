"""Mounts: how the path of a Vault API request maps to a key.

A KV version 2 path has the form `<mount>/<endpoint>/<secret path>`, such as `shop/prod/data/db`.
The mount `secret` is the whole store. Every other mount is the key prefix of the same name, and
may have several segments. Mounts work without being enabled: the first segment that names an
endpoint ends the mount.

The table of enabled mounts decides which key every client's request reaches, so it is stored under
an internal key that only administrators can change.

secure-app-py/docs/vault-reference.md lists the effects of enabling a mount.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import msgspec

from secure_store.api.keys.operations import retry_conditional_write, submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, encode_json
from secure_store.api.schemas import read_json, validate_key
from secure_store.core.access.policy import Verb, contains_path, has_irregular_segment
from secure_store.core.internal_keys import MOUNTS_KEY
from secure_store.core.keyspace.plan import SetOp
from secure_store.vault.auth_methods import visible_methods
from secure_store.vault.dialect import envelope, no_content, plugin_fields
from secure_store.vault.fields import Description
from secure_store.vendor.nodekit.http.errors import ApiError

ROOT_MOUNT = "secret"
# Vault uses these paths for its own APIs.
RESERVED = ("sys", "auth", "identity", "cubbyhole")
# The endpoints that are followed by the path of a secret. The only other one is `config`.
SECRET_ENDPOINTS = ("data", "metadata", "delete", "undelete", "destroy", "subkeys")
_SECRET_VERBS: tuple[Verb, ...] = ("read", "list", "write", "delete", "destroy")


@dataclass(frozen=True, slots=True)
class KvPath:
    """A request path, split into the mount, the endpoint and the path of the secret."""

    mount: str
    endpoint: str
    secret: str


class _MountRequest(msgspec.Struct, frozen=True):
    """The body of a request that enables or tunes a mount. Lease settings do not apply to KV."""

    type: str = ""
    description: Description | None = None
    options: dict[str, str | int] | None = None


def key_prefix(mount: str) -> str:
    """Return the prefix of the keys in a mount. Raise ApiError 404 if the mount is reserved."""
    first_segment = mount.partition("/")[0]
    if first_segment in RESERVED:
        raise ApiError(404, f"{first_segment}/ holds no secrets")
    return f"{mount}/".removeprefix(f"{ROOT_MOUNT}/")


async def split_path(request: RequestContext, path: str) -> KvPath | None:
    """Split a path below `/v1/`, or return None if it names no KV endpoint."""
    segments = path.split("/")
    candidates = [
        KvPath("/".join(segments[:index]), segment, "/".join(segments[index + 1 :]))
        for index, segment in enumerate(segments)
        if index > 0
        and (segment in SECRET_ENDPOINTS or (segment == "config" and index == len(segments) - 1))
        and all(segments[:index])
    ]
    if len(candidates) > 1:
        _, enabled = await _read_enabled(request)
        for candidate in candidates:
            if candidate.mount in enabled:
                return candidate
    return candidates[0] if candidates else None


async def _read_enabled(request: RequestContext) -> tuple[int, dict[str, str]]:
    """Return the mount table's version (0 if there is none) and each mount's description."""
    await request.node.reader.wait_until_decided(MOUNTS_KEY)
    version, value = request.node.reader.read(MOUNTS_KEY, None) or (0, b"{}")
    return version, msgspec.json.decode(value, type=dict[str, str])


def _describe(mount: str, enabled: Mapping[str, str]) -> dict[str, object]:
    prefix = key_prefix(mount)
    return {
        "type": "kv",
        "description": enabled.get(mount, f"the folder {prefix}" if prefix else "the whole store"),
        "accessor": "kv_secure_store",
        "options": {"version": "2"},
        "config": {"default_lease_ttl": 0, "max_lease_ttl": 0, "force_no_cache": False},
        **plugin_fields(mount),
    }


def _is_visible(request: RequestContext, mount: str) -> bool:
    """Return whether the caller may use some key in a mount."""
    allows_below = request.node.authorizer.allows_below
    return any(allows_below(request.principal, verb, mount) for verb in _SECRET_VERBS)


async def _visible_mounts(request: RequestContext) -> dict[str, dict[str, object]]:
    """Describe the root mount and the enabled mounts in which the caller may use some key."""
    _, enabled = await _read_enabled(request)
    visible = [mount for mount in enabled if _is_visible(request, mount)]
    return {f"{mount}/": _describe(mount, enabled) for mount in (ROOT_MOUNT, *visible)}


async def list_mounts(request: RequestContext) -> Response:
    """Handle `GET sys/mounts`."""
    data = encode_json(await _visible_mounts(request))
    return envelope(request, data, mount_type="system", is_flattened=True)


async def list_ui_mounts(request: RequestContext) -> Response:
    """Handle `GET sys/internal/ui/mounts`, which also lists the authentication methods."""
    data = {"secret": await _visible_mounts(request), "auth": visible_methods(request)}
    return envelope(request, encode_json(data))


async def read_mount(request: RequestContext) -> Response:
    """Describe the mount that contains a path. Clients call this to detect KV version 2."""
    path = request.path_params["path"].strip("/")
    _, enabled = await _read_enabled(request)
    mount = next((mount for mount in (ROOT_MOUNT, *enabled) if contains_path(mount, path)), None)
    # A caller that manages mounts reads their descriptions back, even without access to any key.
    if mount in enabled and not (
        _is_visible(request, mount)
        or request.node.authorizer.allows(request.principal, "admin", "admin")
    ):
        # Describe it as if it were not enabled. If a segment names an endpoint, keep its path,
        # because the caller's next request would otherwise reach another key instead of a 403.
        enabled, mount = {}, None if set(mount.split("/")).isdisjoint(SECRET_ENDPOINTS) else mount
    if mount is None:
        mount = _implicit_mount(path, request.headers.get("User-Agent", ""))
    data = encode_json({**_describe(mount, enabled), "path": f"{mount}/"})
    is_flattened = not request.target.startswith("/v1/sys/internal/")
    return envelope(request, data, mount_type="system", is_flattened=is_flattened)


def _implicit_mount(path: str, user_agent: str) -> str:
    """Choose the mount to report for a path that is in no enabled mount.

    The `vault` command sends the same request for `-mount=shop/prod` as for the secret
    `shop/prod`, and then replaces its `-mount` value with the reported mount. Reporting `shop`
    would send the writes for `shop/prod` and `shop/staging` to the same keys. Reporting the whole
    path is correct in both cases, because Vault's Go clients then request `shop/prod/data/<key>` or
    `shop/prod/data`. Other clients require the mount to be shorter than the path of the secret.

    The reported mount ends before the name of an endpoint. Otherwise a request for the secret
    `team/data/db` would have two such segments, and would reach another key.
    """
    first_segment, *segments = path.split("/")
    mount = first_segment
    if user_agent.startswith("Go-http-client/"):
        for segment in segments:
            if segment in SECRET_ENDPOINTS:
                break
            mount += f"/{segment}"
    return mount


async def enable_mount(request: RequestContext) -> Response:
    """Handle `POST sys/mounts/<path>` (`vault secrets enable`), and `POST` to its `/tune`."""
    mount = _authorize_mount_change(request)
    body = read_json(request, _MountRequest)
    version = str((body.options or {}).get("version", ""))
    if mount.endswith("/tune"):
        if version not in ("", "2"):
            raise ApiError(400, "only KV version 2 is supported")
        return await _tune_mount(request, mount.removesuffix("/tune"), body.description)
    if body.type != "kv-v2" and (body.type, version) != ("kv", "2"):
        raise ApiError(400, "only KV version 2 can be enabled: use the type kv-v2")

    def add(enabled: Mapping[str, str]) -> Mapping[str, str]:
        for existing_mount in (ROOT_MOUNT, *RESERVED, *enabled):
            if contains_path(existing_mount, mount) or contains_path(mount, existing_mount):
                raise ApiError(400, f"path is already in use at {existing_mount}/")
        return {**enabled, mount: body.description or ""}

    return await _update_enabled(request, add)


async def _tune_mount(request: RequestContext, mount: str, description: str | None) -> Response:
    """Change the description of an enabled mount, which is its only setting."""

    def tune(enabled: Mapping[str, str]) -> Mapping[str, str]:
        if mount not in enabled:
            raise ApiError(400, f"{mount}/ cannot be tuned: it is not an enabled KV mount")
        return enabled if description is None else {**enabled, mount: description}

    return await _update_enabled(request, tune)


async def disable_mount(request: RequestContext) -> Response:
    """Handle `DELETE sys/mounts/<path>` for an empty mount. Unlike Vault, never destroy secrets."""
    mount = _authorize_mount_change(request)
    prefix = key_prefix(mount)
    await request.node.reader.wait_until_decided(prefix, prefix=True)
    listing = request.node.reader.list_keys(request.principal, prefix, "", 1, deleted=True)
    if mount == ROOT_MOUNT or listing.keys:
        raise ApiError(400, f"{mount}/ cannot be disabled: destroy its secrets first")
    return await _update_enabled(
        request, lambda enabled: {name: text for name, text in enabled.items() if name != mount}
    )


def _authorize_mount_change(request: RequestContext) -> str:
    """Return the mount that the request names. Raise ApiError 400, 403 or 421."""
    mount = request.key = validate_key(request.path_params["path"].strip("/"), "path")
    access.require(request, "admin", "admin")
    access.require_primary(request.node)
    if has_irregular_segment(mount):
        raise ApiError(400, f"the mount path {mount!r} has an empty or '.' segment")
    return mount


async def _update_enabled(
    request: RequestContext, update: Callable[[Mapping[str, str]], Mapping[str, str]]
) -> Response:
    """Replace the mount table, and start again if another request changed it first."""

    async def attempt() -> Response:
        version, enabled = await _read_enabled(request)
        await submit_write(request, (SetOp(MOUNTS_KEY, encode_json(update(enabled)), version),))
        return no_content()

    return await retry_conditional_write(attempt, "the mount table changes too often: try again")
