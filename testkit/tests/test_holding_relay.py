"""Tests of the relay that delivers a request late."""

import socket
import socketserver
import threading
from contextlib import closing

from testkit.cluster import HoldingRelay, until_blocking


def test_held_request_arrives_last_although_its_client_has_disconnected():
    received = []

    class Recorder(socketserver.StreamRequestHandler):
        def handle(self):
            for line in self.rfile:
                received.append(line)
                self.wfile.write(b"ok\n")

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Recorder) as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        with closing(HoldingRelay(f"127.0.0.1:{server.server_address[1]}")) as relay:
            address = ("127.0.0.1", int(relay.address.rpartition(":")[2]))
            relay.hold(lambda data: data.startswith(b"write"))
            with socket.create_connection(address) as first:
                first.sendall(b"write 1\n")
                until_blocking(lambda: relay.held_count == 1)
            with socket.create_connection(address) as second:
                second.sendall(b"write 2\n")
                assert second.recv(16) == b"ok\n"
            relay.release()
        server.shutdown()
    assert received == [b"write 2\n", b"write 1\n"]
