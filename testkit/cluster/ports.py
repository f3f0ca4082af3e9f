"""Loopback ports that stay reserved while nodes start and stop on them.

Binding to port 0 and closing the socket is racy: another test, or an outgoing connection, can take
the port before the node binds it. This module avoids the race in one of two ways.

On Linux, the reserving socket stays bound but never listens. The node can still bind and listen on
the same port, because asyncio sets SO_REUSEADDR.

On other systems, a bound port is unavailable to the node too. There the reservation holds the next
higher port as a marker instead. Both ports lie below the ephemeral range that the system uses for
outgoing connections.
"""

from __future__ import annotations

import atexit
import random
import socket
import sys
from collections import deque
from typing import Final

SHARES: Final = sys.platform == "linux"
EVEN: Final = range(20_000, 32_000, 2)
TRIES: Final = 500
KEPT: Final = 32


class Reservation:
    """A loopback port that no other test receives until `release()` is called."""

    __slots__ = ("_held", "port")

    def __init__(self, *, beside: bool = not SHARES) -> None:
        self.port, self._held = _beside() if beside else _shared()

    @property
    def address(self) -> str:
        """The address in the form `127.0.0.1:port`."""
        return f"127.0.0.1:{self.port}"

    def release(self) -> None:
        """Release the port."""
        self._held.close()


def _shared() -> tuple[int, socket.socket]:
    held = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    held.bind(("127.0.0.1", 0))
    # Set the option after bind(), so that the kernel picks a port that no other socket has bound.
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return held.getsockname()[1], held


def _beside() -> tuple[int, socket.socket]:
    # The global generator may be seeded, so two tests could draw the same ports.
    chance = random.Random()
    for _ in range(TRIES):
        port = chance.choice(EVEN)
        sign = _bound(port + 1)
        if sign is None:
            continue
        free = _bound(port)
        if free is not None:
            free.close()
            return port, sign
        sign.close()
    raise RuntimeError(f"found no free port in {TRIES} attempts")


def _bound(port: int) -> socket.socket | None:
    made = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        made.bind(("127.0.0.1", port))
    except OSError:  # The port is in use, or Windows has reserved it.
        made.close()
        return None
    return made


_given: Final[deque[Reservation]] = deque()


def free_port() -> int:
    """Return a port that stays reserved for the next `MAX_RESERVATIONS` calls in this process."""
    _release_given(keep=KEPT - 1)
    _given.append(Reservation())
    return _given[-1].port


@atexit.register
def _release_given(keep: int = 0) -> None:
    while len(_given) > keep:
        _given.popleft().release()
