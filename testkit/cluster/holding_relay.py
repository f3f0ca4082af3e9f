"""A TCP relay that delivers one copy of a request late, as a proxy or a paused node may."""

import select
import socket
import socketserver
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from testkit.cluster.waiting import until_blocking

_CHUNK_BYTES: Final = 65_536
_POLL_INTERVAL_S: Final = 0.02


class HoldingRelay:
    """A relay that listens on a free loopback port and forwards connections to `target`.

    Unlike a blackholed `LinkProxy`, it holds only the selected connections, so a retry and later
    writes pass. It also delivers their data after the client has closed or reset them.

    Args:
        target: The `host:port` to forward to.

    Attributes:
        address: The address that the client must use instead of the target's.
        held_count: The number of connections whose data the target has not yet responded to.
    """

    def __init__(self, target: str) -> None:
        host, _, port = target.rpartition(":")
        self._target = (host, int(port))
        self._lock = threading.Lock()
        self._matches: Callable[[bytes], bool] = bool
        self._copies_to_hold = 0
        self._is_released = self._is_closed = False
        self.held_count = 0
        relay = self._relay

        class Handler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                with suppress(OSError):  # One side has reset the connection, or is not listening.
                    relay(self.request)

        self._server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=[_POLL_INTERVAL_S])
        self._thread.start()

    def hold(self, matches: Callable[[bytes], bool] = bool, *, copies: int = 1) -> None:
        """Hold the next `copies` connections whose client sends a chunk that `matches`.

        That chunk and all later ones of the connection reach the target only after `release()`.
        """
        with self._lock:
            self._matches, self._copies_to_hold, self._is_released = matches, copies, False

    def release(self) -> None:
        """Deliver the held data, and wait until the target has responded or disconnected."""
        with self._lock:
            self._copies_to_hold, self._is_released = 0, True
        until_blocking(lambda: self.held_count == 0, what="the responses to the held requests")

    def close(self) -> None:
        """Stop listening and close all connections. Held data is discarded."""
        self._is_closed = True
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def _relay(self, client: socket.socket) -> None:
        with socket.create_connection(self._target) as node:
            peers = {client: node, node: client}
            for side in peers:
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while not self._is_closed:
                for source in select.select(list(peers), [], [], _POLL_INTERVAL_S)[0]:
                    if not (data := source.recv(_CHUNK_BYTES)):
                        return
                    if source is client and self._starts_holding(data):
                        self._deliver_late(data, client, node)
                        break
                    peers[source].sendall(data)

    def _starts_holding(self, data: bytes) -> bool:
        with self._lock:
            if not (self._copies_to_hold and self._matches(data)):
                return False
            self._copies_to_hold -= 1
            self.held_count += 1
            return True

    def _deliver_late(self, data: bytes, client: socket.socket, node: socket.socket) -> None:
        """Send `data` to the node after `release()`, and wait for the start of the response."""
        try:
            while not (self._is_released or self._is_closed):
                time.sleep(_POLL_INTERVAL_S)
            # The rest of the request. A node could drop a request if it saw the client's EOF.
            with suppress(OSError):
                while select.select([client], [], [], 0)[0] and (rest := client.recv(_CHUNK_BYTES)):
                    data += rest
            if not self._is_closed:
                node.sendall(data)
            while not (self._is_closed or select.select([node], [], [], _POLL_INTERVAL_S)[0]):
                continue
        finally:
            with self._lock:
                self.held_count -= 1
