"""The TCP listener of a server with TLS, which paces the handshakes.

A handshake costs about a millisecond of the event loop. A thousand in one iteration would delay the
node's heartbeats until it loses its lease. The listener therefore waits for each client's first
bytes, and starts only a few handshakes in each iteration.

The bytes are read with `MSG_PEEK`, so the TLS layer still receives them. On event loops without
`add_reader`, such as Windows' proactor loop, a zero-length read waits for them.

The TLS context is fetched for each connection, because it changes when the certificate is renewed.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Coroutine

from ..observability.request_log import log_limit
from ..system.listeners import EXHAUSTED_PAUSE_S, accept_forever
from ..system.tasks import start_restarting

log = logging.getLogger(__name__)

FIRST_BYTE_TIMEOUT_S = 10.0
HANDSHAKE_TIMEOUT_S = 10.0
MAX_PENDING_HANDSHAKES = 1_000
HANDSHAKES_PER_ITERATION = 16
PEEK_BYTES = 2_048  # Enough for the ALPN extension of a ClientHello.
_TLS_HANDSHAKE = 0x16  # The content type of the first TLS record (RFC 8446, section 5.1).


class TlsListener:
    """An acceptor of TLS connections.

    Args:
        context: Returns the current TLS context.
        max_pending: The limit on connections that have not finished their handshake.
        on_handshake_failed: Receives the remote host, the error and the client's first bytes.
        plain_http_response: What to send to a client that uses plain HTTP.
    """

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        max_pending: int = MAX_PENDING_HANDSHAKES,
        on_handshake_failed: Callable[[str, Exception, bytes], None] = lambda *_: None,
        plain_http_response: bytes = b"",
    ) -> None:
        self._plain_http_response = plain_http_response
        self._turns = asyncio.Semaphore(HANDSHAKES_PER_ITERATION)
        self._context = context
        self._max_pending = max_pending
        self._on_handshake_failed = on_handshake_failed
        self._accept_task: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        # Connections that have not sent their first byte, each with its timeout.
        self._silent_connections: dict[socket.socket, asyncio.TimerHandle] = {}
        self._handshakes: dict[asyncio.Task[None], None] = {}  # An ordered set, oldest first.
        self._resume_timer: asyncio.TimerHandle | None = None

    async def accept(
        self,
        listening_socket: socket.socket,
        factory: Callable[[], asyncio.Protocol],
        _: ssl.SSLContext | None,
    ) -> Callable[[], None]:
        """Start accepting connections for `HttpServer`, and return a function that stops it."""
        self._listening_socket, self._factory = listening_socket, factory
        try:
            self._loop.add_reader(self._listening_socket, self._accept)
        except NotImplementedError:
            self._accept_task = start_restarting(
                "accept loop", lambda: accept_forever(listening_socket, self._start_inspection)
            )
        return self.close

    def close(self) -> None:
        """Stop accepting, and drop unfinished handshakes. This method is idempotent."""
        if self._accept_task is not None:
            self._accept_task.cancel()
        else:
            self._loop.remove_reader(self._listening_socket)
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        for connection in list(self._silent_connections):
            self._drop(connection)
        for task in list(self._handshakes):
            self._abort_handshake(task)

    def _accept(self) -> None:
        for _ in range(HANDSHAKES_PER_ITERATION):
            if self._turns.locked():
                return  # The kernel's backlog holds the others, which then use no descriptors.
            try:
                connection, _ = self._listening_socket.accept()
            except BlockingIOError, InterruptedError, ConnectionError:
                return
            except OSError as e:  # Out of file descriptors. Pause to serve existing connections.
                log.error("cannot accept connections: %s", e)
                self._loop.remove_reader(self._listening_socket)
                self._resume_timer = self._loop.call_later(
                    EXHAUSTED_PAUSE_S, self._loop.add_reader, self._listening_socket, self._accept
                )
                return
            connection.setblocking(False)
            self._evict_if_full()
            self._inspect(connection)

    def _evict_if_full(self) -> None:
        """At the limit, drop the oldest silent connection, or else the oldest handshake."""
        if len(self._silent_connections) + len(self._handshakes) < self._max_pending:
            return
        log_limit(f"dropped a connection: {self._max_pending} TLS handshakes are already pending")
        if self._silent_connections:
            self._drop(next(iter(self._silent_connections)))
        else:
            self._abort_handshake(next(iter(self._handshakes)))

    def _abort_handshake(self, task: asyncio.Task[None]) -> None:
        del self._handshakes[task]  # The next eviction may come before the task has ended.
        # A task that is canceled before its first step would not close its socket.
        self._loop.call_soon(task.cancel)

    def _start_inspection(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self._evict_if_full()
        self._track_handshake(self._inspect_by_task(connection))

    async def _inspect_by_task(self, connection: socket.socket) -> None:
        first_bytes = b""
        try:
            async with asyncio.timeout(FIRST_BYTE_TIMEOUT_S):
                await self._loop.sock_recv(connection, 0)
            first_bytes = connection.recv(PEEK_BYTES, socket.MSG_PEEK)
        except BlockingIOError:  # The zero-length read did not wait, so let TLS decide.
            first_bytes = bytes((_TLS_HANDSHAKE,))
        except OSError as e:
            log.debug("a client sent no data: %s", e)
        except asyncio.CancelledError:
            connection.close()
            raise
        if first_bytes and first_bytes[0] == _TLS_HANDSHAKE:
            await self._handshake(connection, first_bytes)
        else:
            self._reject(connection, first_bytes)

    def _inspect(self, connection: socket.socket) -> None:
        """Start TLS or reject the connection, depending on its first byte, or wait for it."""
        try:
            first_bytes = connection.recv(PEEK_BYTES, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            if connection not in self._silent_connections:
                timer = self._loop.call_later(FIRST_BYTE_TIMEOUT_S, self._drop, connection)
                self._silent_connections[connection] = timer
                self._loop.add_reader(connection, self._inspect, connection)
            return
        except OSError:
            first_bytes = b""
        self._stop_watching(connection)
        if first_bytes and first_bytes[0] == _TLS_HANDSHAKE:
            self._track_handshake(self._handshake(connection, first_bytes))
        else:
            self._reject(connection, first_bytes)

    def _reject(self, connection: socket.socket, first_bytes: bytes) -> None:
        try:
            if first_bytes:
                connection.recv(65_536)  # Closing with unread data would send a TCP reset.
            if first_bytes[:1].isalpha():  # It looks like an HTTP method.
                connection.send(self._plain_http_response)
        except OSError as e:
            log.debug("a non-TLS client disconnected: %s", e)
        connection.close()

    def _stop_watching(self, connection: socket.socket) -> None:
        timer = self._silent_connections.pop(connection, None)
        if timer is not None:
            timer.cancel()
            self._loop.remove_reader(connection)

    def _drop(self, connection: socket.socket) -> None:
        self._stop_watching(connection)
        connection.close()

    def _track_handshake(self, handshake: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(handshake)
        self._handshakes[task] = None
        task.add_done_callback(lambda _: self._handshakes.pop(task, None))

    async def _handshake(self, connection: socket.socket, first_bytes: bytes) -> None:
        host = ""
        try:
            await self._turns.acquire()
        except asyncio.CancelledError:
            connection.close()
            raise
        self._loop.call_soon(self._turns.release)
        try:
            host = str(connection.getpeername()[0])
            await self._loop.connect_accepted_socket(
                self._factory,
                connection,
                ssl=self._context(),
                ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            )
        except (OSError, ssl.SSLError, TimeoutError) as e:
            if not host:  # The event loop has not taken the socket over.
                connection.close()
            log.debug("a TLS handshake with %s failed: %s", host, e)
            self._on_handshake_failed(host, e, first_bytes)
