"""A server that is not a node: either another program, or a proxy that removes all headers."""

import http.client
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

from testkit.cluster import unverified_tls_context


class Answer(NamedTuple):
    """The response to every request. A `body` of None echoes the request's body and headers."""

    status: int
    body: bytes | None
    headers: tuple[tuple[str, str], ...] = (("Content-Type", "application/json"),)


OK = Answer(200, b'{"status": "ok"}')
ANSWERS = {
    "ok": OK,
    "created": Answer(201, b'{"status": "ok", "error": null}'),
    "no-content": Answer(204, b"", ()),
    "empty-object": Answer(200, b"{}"),
    "empty-body": Answer(200, b""),
    "html": Answer(200, b"<html>It works!</html>", (("Content-Type", "text/html"),)),
    "list": Answer(200, b'[{"status": "ok"}]'),
    "null": Answer(200, b"null"),
    "not-found": Answer(404, b'{"error": "Not found"}'),
    "bad-request": Answer(400, b'{"detail": "Unknown field"}'),
    "echo": Answer(200, None, ()),
}


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Stranger

    def handle(self) -> None:
        with suppress(OSError):  # The client has disconnected.
            super().handle()

    def respond(self) -> None:
        request_body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.paths.append(self.path.partition("?")[0])
        self.server.header_names.update(name.lower() for name in self.headers)
        status, body, headers = self.server.answer or self._relay(request_body)
        if body is None:
            body = request_body
            headers = tuple(item for item in self.headers.items() if item[0] != "Content-Length")
        self.send_response_only(status)
        for name, value in (*headers, ("Content-Length", str(len(body)))):
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_PUT = do_DELETE = respond

    def _relay(self, body: bytes) -> Answer:
        scheme, _, address = self.server.upstream.partition("://")
        connection = (
            http.client.HTTPSConnection(address, context=unverified_tls_context())
            if scheme == "https"
            else http.client.HTTPConnection(address)
        )
        with closing(connection):
            connection.request(self.command, self.path, body, {"X-Forward": "true", **self.headers})
            response = connection.getresponse()
            content_type = response.getheader("Content-Type", "")
            return Answer(response.status, response.read(), (("Content-Type", content_type),))

    def log_message(self, *_: object) -> None:
        pass


class Stranger(ThreadingHTTPServer):
    """An HTTP server on loopback.

    Attributes:
        answer: The response to every request, or None to pass the requests to `upstream`.
        upstream: The URL of a node.
        paths: The path of each request that has arrived.
        header_names: The names of those requests' headers, in lowercase.
    """

    request_queue_size = 128

    def __init__(self, answer: Answer | None, port: int) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.answer = answer
        self.upstream = ""
        self.paths: list[str] = []
        self.header_names: set[str] = set()
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.url = f"http://{self.address}"


@contextmanager
def run_stranger(
    answer: Answer | None, *, port: int = 0, store_dir: Path | None = None
) -> Iterator[Stranger]:
    """Run a `Stranger`. With `store_dir`, it uses TLS and the certificate of that store."""
    with Stranger(answer, port) as server:
        if store_dir is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(store_dir / "server.crt", store_dir / "server.key")
            server.socket = context.wrap_socket(
                server.socket, server_side=True, do_handshake_on_connect=False
            )
            server.url = f"https://{server.address}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
