"""The route from which the dashboard's token form learns the demo tokens."""

from __future__ import annotations

from collections.abc import Mapping

from secure_store.api.pipeline.request import json_response
from secure_store.api.reference.openapi import define_route
from secure_store.vendor.nodekit.http.routes import Route


def demo_tokens_route(tokens: Mapping[str, str]) -> Route:
    """Return a public route that maps each active demo token to its role.

    The demo tokens are published in the README and work only on a loopback address, so the route
    reveals nothing. `tokens` must be empty if they are disabled.
    """
    return define_route(
        "GET",
        "/demo_tokens",
        lambda _: json_response(dict(tokens)),
        is_public=True,
        is_probe=True,
        action="demo_tokens",
    )
