"""A second access check for reads that had to wait, for example for an undecided write.

Writes need no wrapper, because `operations.submit_write` has them checked when they are planned.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import replace
from functools import wraps
from typing import cast

from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import Handler, RequestContext, Response
from secure_store.api.reference.openapi import Route


def reauthorize_reads(*routes: Route) -> tuple[Route, ...]:
    """Return the routes, with handlers that check access again before a delayed response."""
    return tuple(
        route
        if route.is_write or route.streams or route.is_probe
        else replace(route, handler=_wrap(cast("Handler", route.handler)))
        for route in routes
    )


def _wrap(handler: Handler) -> Handler:
    @wraps(handler)  # The OpenAPI document uses the handler's name.
    def read(context: RequestContext) -> Response | Awaitable[Response]:
        result = handler(context)
        return result if isinstance(result, Response) else _finish_read(context, result)

    return read


async def _finish_read(context: RequestContext, pending: Awaitable[Response]) -> Response:
    try:
        response = await pending
    except Exception:
        access.reauthorize(context)  # An error such as a 404 reveals data too.
        raise
    access.reauthorize(context)
    return response
