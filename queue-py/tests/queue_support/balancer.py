"""A TCP load balancer that sends each connection to the first node that is ready."""

import select
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection


def _connect_to_ready_node(addresses: Sequence[str]) -> socket.socket:
    for address in addresses:
        with suppress(OSError), closing(HTTPConnection(address, timeout=20)) as check:
            check.request("GET", "/readyz")
            if check.getresponse().status == 200:
                return socket.create_connection((check.host, check.port))
    raise ConnectionRefusedError("no node is ready")


@contextmanager
def load_balancer(addresses: Sequence[str]) -> Iterator[str]:
    """Run a balancer for the nodes at `addresses`, and yield its own address."""

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), _connect_to_ready_node(addresses) as node:
                peers = {self.request: node, node: self.request}
                while True:
                    for source in select.select(list(peers), [], [])[0]:
                        if not (data := source.recv(1 << 16)):
                            return
                        peers[source].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()
