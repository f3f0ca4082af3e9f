"""The start of a node whose directory is damaged or unreadable."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable

from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.transport.peers import LINK_PATH, LINK_SERVICE
from mesi_cache.vendor.nodekit.http.routes import Route
from mesi_cache.vendor.nodekit.lifecycle.gate import Inquiries, wait_until_usable


async def wait_at_gate(
    resources: MemberResources,
    client_ssl: ssl.SSLContext | None,
    stop_event: asyncio.Event,
    listen: Callable[[Route], Awaitable[None]],
) -> bool:
    """Wait until the files are back or may be given up. Return False if the node must stop.

    `listen` starts to serve a waiting node's routes, together with the given one.
    """
    config, lifecycle = resources.config, resources.lifecycle
    membership = resources.contents.membership if resources.contents else None
    addresses = membership.addresses if membership else {}
    stored_urls = [url for name, url in addresses.items() if name != resources.proof.own().name]
    urls = sorted(
        {config.dial.get(url, url) for url in (*stored_urls, *config.peers, *config.join)}
    )
    inquiries = Inquiries(
        lifecycle,
        LINK_SERVICE,
        urls,
        path=LINK_PATH,
        secret=config.cluster_secret,
        client_ssl=client_ssl,
    )
    link_route = Route("GET", LINK_PATH, inquiries.accept, "", None, streams=True)
    return await wait_until_usable(
        lifecycle,
        resources.inspect,
        inquiries,
        stop_event=stop_event,
        listen=lambda: listen(link_route),
    )
