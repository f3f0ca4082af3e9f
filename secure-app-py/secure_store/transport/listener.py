"""The store's TLS listener, which responds to plain HTTP and reports failed handshakes.

The witness and a node that has not opened its database also share their small HTTP server.
"""

import socket
import ssl
from collections.abc import Callable, Sequence

from aiohttp import web

from secure_store.metrics import Metrics
from secure_store.transport.tls import NODE_PROTOCOL, Tls
from secure_store.vendor.nodekit.http.application import Api
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.http.health import healthz
from secure_store.vendor.nodekit.http.routes import Handler, Route, StreamHandler
from secure_store.vendor.nodekit.http.server import HttpServer
from secure_store.vendor.nodekit.http.tls_listener import MAX_PENDING_HANDSHAKES, TlsListener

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


async def serve_links_only(
    server: HttpServer,
    listening_socket: socket.socket,
    tls: Tls,
    *,
    path: str,
    accept: StreamHandler,
    readyz: Handler,
    fallback_error: Callable[[], ApiError],
    public_routes: Sequence[Route] = (),
) -> None:
    """Start to serve the health checks, and links from pinned certificates at `path`.

    `public_routes` are served too. There is no `/metrics`, because that route needs a token and
    an audit entry.
    """

    async def accept_pinned(request: web.BaseRequest) -> web.StreamResponse:
        ssl_object = request.get_extra_info("ssl_object")
        if ssl_object is None or not tls.is_peer(ssl_object.getpeercert(True)):
            raise ApiError(403, "Peer certificate required")
        return await accept(request)

    routes = (
        Route("GET", "/healthz", healthz, "", None),
        Route("GET", "/readyz", readyz, "", None),
        Route("GET", path, accept_pinned, "", None, streams=True),
        *public_routes,
    )
    server.serve(Api(server.name, routes, Metrics(), fallback_error=fallback_error))
    # The dialing node reports a failed handshake itself, together with the flag to correct.
    listener = Listener(lambda: tls.current.server, lambda *_: None, server.max_connections)
    await server.listen(listening_socket, None, listener.accept)
