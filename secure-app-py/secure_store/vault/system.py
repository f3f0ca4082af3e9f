"""The `sys/` endpoints that Vault's clients call before they use secrets."""

import re
import time

from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, encode_json
from secure_store.core.access.policy import has_irregular_segment
from secure_store.vault.dialect import JSON, find_token, stable_uuid
from secure_store.vendor.nodekit.http.errors import ApiError

# Clients detect features by this version, so it names the Vault API that the store implements.
VERSION = "1.16.0+secure-store"
_CODE_PARAMETERS = ("activecode", "standbycode", "sealedcode")
_STATUS_CODE = re.compile("[2-5][0-9][0-9]")


def health(request: RequestContext) -> Response:
    """Return 200 on the primary, 429 on the replica, and 503 ("sealed") if the node cannot serve.

    The query parameters `standbyok`, `activecode`, `standbycode` and `sealedcode` select other
    status codes.
    """
    query = request.query()
    is_sealed = request.node.health.not_serving_reason() is not None
    is_standby = not request.node.routing.accepts_writes()
    parameter, code = "activecode", 200
    if is_sealed:
        parameter, code = "sealedcode", 503
    elif is_standby and query.get("standbyok", "false").lower() not in ("", "true", "1"):
        parameter, code = "standbycode", 429
    for name in _CODE_PARAMETERS:
        if name in query and not _STATUS_CODE.fullmatch(query[name]):
            raise ApiError(400, f"{name} must be an HTTP status code from 200 to 599")
    code = int(query.get(parameter, code))
    now_s = int(time.time())
    state = {
        "initialized": True,
        "sealed": is_sealed,
        "standby": is_standby,
        "performance_standby": False,
        "replication_performance_mode": "disabled",
        "replication_dr_mode": "disabled",
        "server_time_utc": now_s,
        "version": VERSION,
        **_cluster_fields(request),
    }
    return Response(encode_json(state), code, content_type=JSON)


def _cluster_fields(request: RequestContext) -> dict[str, str]:
    cluster_id = str(request.node.health.replication()["cluster_id"])
    return {"cluster_name": "secure-store", "cluster_id": cluster_id and stable_uuid(cluster_id)}


def initialized(request: RequestContext) -> Response:
    """Report that the store is initialized, which is always true."""
    return Response(b'{"initialized":true}', content_type=JSON)


def seal_status(request: RequestContext) -> Response:
    """Report a node that cannot serve requests as sealed."""
    is_sealed = request.node.health.not_serving_reason() is not None
    state = {"type": "none", "initialized": True, "sealed": is_sealed, "t": 1, "n": 1,
             "progress": 0, "nonce": "", "version": VERSION, "build_date": "", "migration": False,
             "recovery_seal": False, "storage_type": "replicated"}  # fmt: skip
    return Response(encode_json(state | _cluster_fields(request)), content_type=JSON)


async def leader(request: RequestContext) -> Response:
    """Report whether this node is the primary.

    The route is public because `vault status` calls it without a token. The primary's address is
    revealed only to callers with a valid token.
    """
    node = request.node
    is_self = node.routing.accepts_writes()
    url = None
    if find_token(request.headers):
        access.authenticate(request)
        if request.principal.uses_left >= 0:  # -1 means that the token has no use limit.
            await access.consume_token_use(request)
        if not request.is_external():
            url = node.health.status()["url"] if is_self else node.routing.primary_url()
        elif host := request.headers.get("Host"):
            url = f"https://{host}"  # This node is the primary, or forwards to it.
    data = {
        "ha_enabled": True,
        "is_self": is_self,
        "leader_address": url or "",
        "leader_cluster_address": "",
        "performance_standby": False,
    }
    return Response(encode_json(data), content_type=JSON)


def unknown_route(path: str) -> ApiError:
    """Return the error for a path below `/v1/` that the store does not implement."""
    # After a 404, a client would conclude that the secret does not exist.
    if path and has_irregular_segment(path.removesuffix("/")):
        return ApiError(400, f"the path {path!r} has an empty or '.' segment")
    return ApiError(
        404,
        f'no handler for route "{path}": this store implements KV version 2 and only part of sys/ '
        "and auth/",
    )
