"""The handler of `GET /watch`. `node/watch.py` produces the events."""

from aiohttp import web

from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext
from secure_store.api.schemas import WatchQuery, validate_prefix
from secure_store.node.watch import Watcher
from secure_store.vendor.nodekit.http.json_body import convert_query


async def watch(context: RequestContext, request: web.BaseRequest) -> web.StreamResponse:
    """Stream changes to the keys under a prefix."""
    query = convert_query(context.query(), WatchQuery)
    prefix = context.key = validate_prefix(query.prefix, "prefix")
    node, principal = context.node, context.principal
    access.check_read_from(context)
    node.watches.check_capacity()
    watcher = Watcher(
        node.watches,
        principal,
        lambda: node.authenticator.is_still_valid(principal),
        prefix=prefix,
        remote=context.remote,
        request_id=context.request_id,
        needs_primary=context.headers.get("X-Read-From") == "primary",
    )
    access.audit_request(context, 200)
    last_id = context.headers.get("Last-Event-ID", "")
    return await node.watches.serve(request, watcher, lambda _: watcher.start(last_id))
