"""A proxy that lets this node's dashboard show data from the peer.

Requests carry the dashboard user's own token, so the proxy grants no additional access. The peer
must present a pinned certificate before it receives the token.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import aiohttp

from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.peers.resolver import LazySession

RESPONSE_TIMEOUT_S = 5.0
STREAM_IDLE_TIMEOUT_S = 40.0  # The peer sends a keep-alive every second.
RECONNECT_DELAY_S = 2.0


class PeerProxy:
    """An HTTP client for the peer. `url()` returns the peer's URL, or "" if there is none."""

    def __init__(self, tls: Tls, url: Callable[[], str]) -> None:
        self._tls = tls
        self._url = url
        self._session = LazySession()

    async def get(self, target: str, authorization: str) -> tuple[int, bytes] | None:
        """Send a GET, and return the status and body, or None if the peer is unreachable."""
        try:
            async with self._request(
                target, authorization, RESPONSE_TIMEOUT_S, RESPONSE_TIMEOUT_S
            ) as response:
                return response.status, await response.read()
        except aiohttp.ClientError, OSError, TimeoutError:
            return None

    async def follow(
        self, target: str, authorization: str, on_event: Callable[[bytes], None]
    ) -> None:
        """Pass each event of a stream to `on_event`, and reconnect until canceled."""
        while True:
            try:
                async with self._request(
                    target, authorization, None, STREAM_IDLE_TIMEOUT_S
                ) as response:
                    if response.status == 200:
                        await _read_events(response.content, on_event)
            except aiohttp.ClientError, OSError, TimeoutError, ValueError:
                pass  # This node's own status already reports the unreachable peer.
            await asyncio.sleep(RECONNECT_DELAY_S)

    def _request(
        self, target: str, authorization: str, total_s: float | None, idle_s: float
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        return self._session.get().get(
            self._url() + target,
            ssl=self._tls.current.anonymous,
            allow_redirects=False,
            headers={"Authorization": authorization},
            timeout=aiohttp.ClientTimeout(
                total=total_s, connect=RESPONSE_TIMEOUT_S, sock_read=idle_s
            ),
        )

    async def stop(self) -> None:
        """Close the HTTP session."""
        await self._session.close()


async def _read_events(content: aiohttp.StreamReader, on_event: Callable[[bytes], None]) -> None:
    event = b""
    async for line in content:
        event += line
        if line == b"\n":
            if event.startswith(b"event:"):
                on_event(event)
            event = b""
