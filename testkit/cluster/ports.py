"""Loopback ports that stay reserved while nodes start and stop on them.

Binding to port 0 and closing the socket is racy: another test, or an outgoing connection, can take
the port before the node binds it. This module avoids the race in one of two ways.

On Linux, the reserving socket stays bound but never listens. The node can still bind and listen on
the same port, because asyncio sets SO_REUSEADDR.

On other systems, a bound port is unavailable to the node too. There the reservation holds the next
higher port as a marker instead. Both ports lie below the ephemeral range that the system uses for
outgoing connections.
"""

import atexit
import random
import socket
import sys
from collections import deque
from typing import Final

CAN_SHARE_PORTS: Final = sys.platform == "linux"
EVEN_PORTS: Final = range(20_000, 32_000, 2)  # The odd ports in between serve as markers.
MAX_ATTEMPTS: Final = 500
MAX_RESERVATIONS: Final = 32


class Reservation:
    """A loopback port that no other test receives until `release()` is called."""

    __slots__ = ("_socket", "port")

    def __init__(self, *, use_marker_port: bool = not CAN_SHARE_PORTS) -> None:
        self.port, self._socket = (
            _reserve_with_marker() if use_marker_port else _reserve_shared_port()
        )

    @property
    def address(self) -> str:
        """The address in the form `127.0.0.1:port`."""
        return f"127.0.0.1:{self.port}"

    def release(self) -> None:
        """Release the port."""
        self._socket.close()


def _reserve_shared_port() -> tuple[int, socket.socket]:
    """Return a port and the bound socket that reserves it. This works only on Linux."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    sock.bind(("127.0.0.1", 0))
    # Set the option after bind(), so that the kernel picks a port that no other socket has bound.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return sock.getsockname()[1], sock


def _reserve_with_marker() -> tuple[int, socket.socket]:
    """Return a free even port and a socket that is bound to the next port as its marker."""
    # Use a new generator. If tests seeded the global one, they would all draw the same ports.
    rng = random.Random()
    for _ in range(MAX_ATTEMPTS):
        port = rng.choice(EVEN_PORTS)
        marker = _try_bind(port + 1)
        if marker is None:
            continue
        probe = _try_bind(port)
        if probe is not None:
            probe.close()
            return port, marker
        marker.close()
    raise RuntimeError(f"found no free port in {MAX_ATTEMPTS} attempts")


def _try_bind(port: int) -> socket.socket | None:
    """Return a socket that is bound to `port`, or None if the port is unavailable."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.bind(("127.0.0.1", port))
    except OSError:  # The port is in use, or Windows has reserved it.
        sock.close()
        return None
    return sock


_reservations: Final[deque[Reservation]] = deque()


def free_port() -> int:
    """Return a port that stays reserved for the next `MAX_RESERVATIONS` calls in this process."""
    _release_reservations(keep=MAX_RESERVATIONS - 1)
    _reservations.append(Reservation())
    return _reservations[-1].port


@atexit.register
def _release_reservations(keep: int = 0) -> None:
    """Release the oldest reservations of `free_port()` until at most `keep` remain."""
    while len(_reservations) > keep:
        _reservations.popleft().release()
