"""The TCP listener, which inspects the first byte of a connection before starting TLS.

This lets the node send an error response to a client that uses plain HTTP, instead of silently
dropping the connection. The byte is read with `MSG_PEEK`, so the TLS layer still receives it. On
event loops without `add_reader`, such as Windows' proactor loop, a zero-length read waits for it.

The TLS context is fetched for each connection, because it changes when the certificate is renewed.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Coroutine

from secure_store.vendor.nodekit.http.server import ProtocolFactory

log = logging.getLogger(__name__)

FIRST_BYTE_S = 10.0
HANDSHAKE_S = 10.0
MAX_STRANGERS = 1_000
ACCEPT_AT_ONCE = 64
_TLS_HANDSHAKE = 0x16  # The content type of the first TLS record (RFC 8446, section 5.1).
_BODY = b'{"error":"Client sent an HTTP request to an HTTPS server"}'
PLAIN_ANSWER = (
    b"HTTP/1.1 400 Bad Request\r\nServer: secure-store\r\nContent-Type: application/json\r\n"
    b"Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nConnection: close\r\n"
    b"Content-Length: %d\r\n\r\n%s" % (len(_BODY), _BODY)
)


class Listener:
    """An acceptor of TLS connections that limits the number of unfinished handshakes."""

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        on_broken: Callable[[str, Exception], None],
        most: int = MAX_STRANGERS,
    ) -> None:
        self._context = context
        self._most = most
        self._on_broken = on_broken
        self._accepting: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._silent: dict[socket.socket, asyncio.TimerHandle] = {}
        self._greeting: dict[asyncio.Task[None], None] = {}  # An ordered set, oldest first.
        self._pausing: asyncio.TimerHandle | None = None

    async def accept(
        self, listening: socket.socket, factory: ProtocolFactory, _: ssl.SSLContext | None
    ) -> Callable[[], None]:
        """Start accepting connections for `HttpServer`, and return a function that stops it."""
        self._listening, self._factory = listening, factory
        try:
            self._loop.add_reader(self._listening, self._accept)
        except NotImplementedError:
            self._accepting = self._loop.create_task(self._accept_by_task(), name="accept")
        return self.close

    def close(self) -> None:
        """Stop accepting, and drop unfinished handshakes. This method is idempotent."""
        if self._accepting is not None:
            self._accepting.cancel()
        else:
            self._loop.remove_reader(self._listening)
        if self._pausing is not None:
            self._pausing.cancel()
        for connection in list(self._silent):
            self._give_up(connection)
        for task in self._greeting:
            task.cancel()

    def _accept(self) -> None:
        for _ in range(ACCEPT_AT_ONCE):
            try:
                connection, _ = self._listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as e:  # Out of file descriptors. Pause to serve existing connections.
                log.error("cannot accept connections: %s", e)
                self._loop.remove_reader(self._listening)
                self._pausing = self._loop.call_later(1.0, self._again)
                return
            connection.setblocking(False)
            self._make_room()
            self._look(connection)

    def _make_room(self) -> None:
        """At the limit, drop the oldest silent connection, or else the oldest handshake."""
        if len(self._silent) + len(self._greeting) < self._most:
            return
        if self._silent:
            self._give_up(next(iter(self._silent)))
        else:
            next(iter(self._greeting)).cancel()

    async def _accept_by_task(self) -> None:
        while True:
            try:
                connection, _ = await self._loop.sock_accept(self._listening)
            except ConnectionError as e:
                log.debug("a client disconnected before it was accepted: %s", e)
            except OSError as e:
                log.error("cannot accept connections: %s", e)
                await asyncio.sleep(1.0)
            else:
                connection.setblocking(False)
                self._make_room()
                self._begin(self._look_by_task(connection))

    async def _look_by_task(self, connection: socket.socket) -> None:
        first = b""
        try:
            async with asyncio.timeout(FIRST_BYTE_S):
                await self._loop.sock_recv(connection, 0)
            first = connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError:  # The zero-length read did not wait, so let TLS decide.
            first = bytes((_TLS_HANDSHAKE,))
        except OSError as e:
            log.debug("a client sent no data: %s", e)
        except asyncio.CancelledError:
            connection.close()
            raise
        if first and first[0] == _TLS_HANDSHAKE:
            await self._greet(connection)
        else:
            self._refuse(connection, first)

    def _again(self) -> None:
        self._loop.add_reader(self._listening, self._accept)

    def _look(self, connection: socket.socket) -> None:
        """Start TLS or reject the connection, depending on its first byte, or wait for it."""
        try:
            first = connection.recv(1, socket.MSG_PEEK)
        except (BlockingIOError, InterruptedError):
            if connection not in self._silent:
                timer = self._loop.call_later(FIRST_BYTE_S, self._give_up, connection)
                self._silent[connection] = timer
                self._loop.add_reader(connection, self._look, connection)
            return
        except OSError:
            first = b""
        self._forget(connection)
        if first and first[0] == _TLS_HANDSHAKE:
            self._begin(self._greet(connection))
        else:
            self._refuse(connection, first)

    def _refuse(self, connection: socket.socket, first: bytes) -> None:
        try:
            if first:
                connection.recv(65_536)  # Closing with unread data would send a TCP reset.
            if first.isalpha():  # It looks like an HTTP method.
                connection.send(PLAIN_ANSWER)
        except OSError as e:
            log.debug("a non-TLS client disconnected: %s", e)
        connection.close()

    def _forget(self, connection: socket.socket) -> None:
        timer = self._silent.pop(connection, None)
        if timer is not None:
            timer.cancel()
            self._loop.remove_reader(connection)

    def _give_up(self, connection: socket.socket) -> None:
        self._forget(connection)
        connection.close()

    def _begin(self, greeting: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(greeting)
        self._greeting[task] = None
        task.add_done_callback(self._greeting.pop)

    async def _greet(self, connection: socket.socket) -> None:
        host = ""
        try:
            host = str(connection.getpeername()[0])
            await self._loop.connect_accepted_socket(
                self._factory,
                connection,
                ssl=self._context(),
                ssl_handshake_timeout=HANDSHAKE_S,
            )
        except (OSError, ssl.SSLError, TimeoutError) as e:
            log.debug("a TLS handshake with %s failed: %s", host, e)
            self._on_broken(host, e)
