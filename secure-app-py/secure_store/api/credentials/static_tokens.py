"""The report of where a static token remains valid after its descendants were revoked."""

import asyncio

import msgspec

from secure_store.api.pipeline.request import RequestContext

PEER_TIMEOUT_S = 1.0


class _TokenPage(msgspec.Struct, frozen=True):
    static: list[str]  # Error responses lack this field.


async def describe_validity(context: RequestContext, name: str) -> list[str]:
    """Return a warning for each node that accepts the static token, or cannot be checked."""
    node = context.node
    names_by_node: dict[str, list[str] | None] = {
        node.node_id: list(node.authenticator.static_tokens.roles)
    }
    if peer_id := node.routing.peer_id:
        names_by_node[peer_id] = await _fetch_peer_names(context)
    return [
        f"{name} itself may still be valid on node {owner}: check that node's tokens file"
        if names is None
        else f"{name} itself is still valid on node {owner}: remove it from that node's tokens file"
        for owner, names in names_by_node.items()
        if names is None or name in names
    ]


async def _fetch_peer_names(context: RequestContext) -> list[str] | None:
    """Return the names of the peer's static tokens, or None if the peer does not list them."""
    authorization = context.headers["Authorization"]
    try:
        async with asyncio.timeout(PEER_TIMEOUT_S):
            response = await context.node.peer_proxy.get("/tokens?limit=1", authorization)
        return (
            None if response is None else msgspec.json.decode(response[1], type=_TokenPage).static
        )
    except TimeoutError, msgspec.MsgspecError:
        return None
