"""The HTTP client with which a replica forwards requests to the primary.

The primary must present a pinned certificate before it receives the caller's token. The replication
link serves as the failure detector: when it goes down, the node aborts all forwarded requests.
A request has no timeout of its own, because the primary's work grows with the size of the value.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager

import aiohttp
from yarl import URL

from secure_store.transport.tls import Tls
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.peers.connection_turns import ConnectionTurns, create_tracing
from secure_store.vendor.nodekit.peers.resolver import LazySession

CONNECT_TIMEOUT_S = 5.0
QUEUE_TIMEOUT_S = 30.0  # The longest wait for a turn to obtain a connection.
SLICE_BYTES = 256 << 10  # A large body is encrypted in slices, so that other requests get a turn.


class Forwarder:
    """An HTTP client for the primary. `primary_url()` returns "" while the link is down."""

    def __init__(self, tls: Tls, primary_url: Callable[[], str]) -> None:
        self._tls = tls
        self._primary_url = primary_url
        self._is_stopped = False
        self._turns = ConnectionTurns()
        # A shorter idle timeout would make recurring bursts repeat their TLS handshakes.
        self._session = LazySession(
            limit=0,  # The server's own connection limit bounds the number of forwarded requests.
            timeout=aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT_S),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            trace_configs=[create_tracing()],
        )
        self._in_flight: set[asyncio.Timeout] = set()

    @asynccontextmanager
    async def request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request to the primary, and yield the response before its body is read.

        Raises:
            ApiError: 503, if the primary is unreachable, or the link goes down inside the block.
        """
        url = self._primary_url()
        if not url or self._is_stopped:
            raise _unreachable_error(definite=True)
        abort, turn, is_queued = asyncio.timeout(None), ExitStack(), True
        try:
            async with abort:
                self._in_flight.add(abort)
                async with asyncio.timeout(QUEUE_TIMEOUT_S):
                    turn = await self._turns.take()
                is_queued = False
                async with self._session.get().request(
                    method,
                    URL(url + target, encoded=True),
                    headers={**headers, "Content-Length": str(len(body))},
                    data=_slices(body) if len(body) > SLICE_BYTES else body,
                    allow_redirects=False,
                    ssl=self._tls.current.anonymous,
                    middlewares=() if method == "GET" else (_send_once,),
                    trace_request_ctx={"turn": turn},
                ) as response:
                    yield response
        except aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError:
            raise _unreachable_error(definite=True) from None
        except aiohttp.ClientError, TimeoutError:
            raise _unreachable_error(definite=is_queued) from None
        finally:
            turn.close()
            self._in_flight.discard(abort)

    def abort_if_disconnected(self) -> None:
        """Fail the requests in flight if the link to the primary is down."""
        if self._in_flight and not self._primary_url():
            while self._in_flight:
                self._in_flight.pop().reschedule(0)

    async def stop(self) -> None:
        """Close the HTTP session."""
        self._is_stopped = True
        await self._session.close()


async def _send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Keep aiohttp from repeating a PUT or a DELETE after a disconnect.

    The primary may have committed the write, and each PUT of the Vault API adds a version. If the
    primary has crashed, the second attempt's refused connection would look like a definite failure.
    """
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except aiohttp.ClientOSError, aiohttp.ServerDisconnectedError:
        raise _unreachable_error(definite=False) from None


async def _slices(body: bytes) -> AsyncIterator[bytes]:
    for offset in range(0, len(body), SLICE_BYTES):
        yield body[offset : offset + SLICE_BYTES]
        await asyncio.sleep(0)


def _unreachable_error(*, definite: bool) -> ApiError:
    return ApiError(
        503,
        "Primary is not reached",
        headers={"Retry-After": "1"},
        definite=definite,
        reason="Start the primary, or promote the replica if the primary is lost",
    )
