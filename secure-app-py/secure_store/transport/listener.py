"""The store's TLS listener, which responds to plain HTTP and reports failed handshakes."""

from __future__ import annotations

import ssl
from collections.abc import Callable

from secure_store.transport.tls import NODE_PROTOCOL
from secure_store.vendor.nodekit.http.tls_listener import MAX_PENDING_HANDSHAKES, TlsListener

__all__ = ["MAX_PENDING_HANDSHAKES", "Listener"]

_BODY = b'{"error":"Client sent an HTTP request to an HTTPS server"}'
PLAIN_HTTP_RESPONSE = (
    b"HTTP/1.1 400 Bad Request\r\nServer: secure-store\r\nContent-Type: application/json\r\n"
    b"Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nConnection: close\r\n"
    b"Content-Length: %d\r\n\r\n%s" % (len(_BODY), _BODY)
)


class Listener(TlsListener):
    """A `TlsListener` for a node or a witness.

    `on_handshake_failed` receives the remote host, the error, and whether the other side presented
    itself as a node.
    """

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        on_handshake_failed: Callable[[str, Exception, bool], None],
        max_pending: int = MAX_PENDING_HANDSHAKES,
    ) -> None:
        def report(host: str, error: Exception, first_bytes: bytes) -> None:
            on_handshake_failed(host, error, NODE_PROTOCOL.encode() in first_bytes)

        super().__init__(context, max_pending, report, PLAIN_HTTP_RESPONSE)
