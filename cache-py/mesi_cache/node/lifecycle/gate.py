"""The start of a node whose directory is damaged or unreadable."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress

import aiohttp

from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.transport.peers import LINK_PATH, LINK_SERVICE
from mesi_cache.vendor.nodekit.http.routes import Route
from mesi_cache.vendor.nodekit.lifecycle.gate import Inquiries, wait_until_usable

LEGACY_POLL_INTERVAL_S = 1.0
# The warning with which release 0.4.0 reports the view that `proof.py` describes.
_LEGACY_PROOF = re.compile(r'"([^"]+) (?:is|are) down: the other members serve all keys"')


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
    polling = asyncio.ensure_future(_poll_legacy_peers(resources, inquiries, client_ssl))
    try:
        return await wait_until_usable(
            lifecycle,
            resources.inspect,
            inquiries,
            stop_event=stop_event,
            listen=lambda: listen(link_route),
        )
    finally:
        polling.cancel()


async def _poll_legacy_peers(
    resources: MemberResources, inquiries: Inquiries, client_ssl: ssl.SSLContext | None
) -> None:
    """Get the proof from the `/readyz` of peers of release 0.4.0, which send no reports."""
    spared: set[str] = set()

    def is_spared(_: object) -> bool:
        return not spared.isdisjoint((resources.config.node_id, resources.proof.own().name))

    resources.proof.is_waived = is_spared
    # The default resolver starts a thread that blocks the whole event loop under gevent.
    connector = aiohttp.TCPConnector(ssl=client_ssl or True, resolver=aiohttp.ThreadedResolver())
    timeout = aiohttp.ClientTimeout(LEGACY_POLL_INTERVAL_S)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        while True:
            await asyncio.sleep(LEGACY_POLL_INTERVAL_S)
            spared.clear()
            for url in sorted(inquiries.without_reports):
                # A peer that is down proves nothing.
                with suppress(aiohttp.ClientError, OSError):
                    async with session.get(f"{url}/readyz") as response:
                        match = _LEGACY_PROOF.search(await response.text(errors="replace"))
                    spared.update(match[1].split(", ") if match and response.ok else ())
