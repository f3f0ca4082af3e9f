"""Tests that connections do not accumulate in a proxy during a long partition."""

import socket
from contextlib import suppress

from testkit.cluster import LinkProxy


def test_oldest_blackholed_connection_is_dropped_at_the_limit() -> None:
    with socket.create_server(("127.0.0.1", 0)) as target:
        target.settimeout(60)
        proxy = LinkProxy(f"127.0.0.1:{target.getsockname()[1]}", max_waiting=1)
        address = ("127.0.0.1", int(proxy.address.rpartition(":")[2]))
        try:
            proxy.blackhole()
            with (
                socket.create_connection(address, 60) as oldest,
                socket.create_connection(address, 60) as newest,
            ):
                with suppress(ConnectionError):  # On Windows, asyncio sends a FIN before the reset.
                    assert oldest.recv(1) == b""
                newest.sendall(b"x")
                proxy.heal()
                with target.accept()[0] as accepted:
                    assert accepted.recv(1) == b"x"
        finally:
            proxy.close()
