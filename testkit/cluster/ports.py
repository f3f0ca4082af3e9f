"""Free loopback ports that stay reserved while nodes come and go on them.

Asking the kernel for a port and closing the socket is a race between tests (and against outgoing
connections, which draw from the same range). On Linux the socket therefore stays bound, but never
listens: with SO_REUSEADDR (asyncio sets it) another one may bind and listen on top. Elsewhere a
bound port is closed to everybody. There the port *beside* it is held as the sign that it is given
away, and both lie below the range from which systems take ports for outgoing connections.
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
    """A loopback port nobody else is given. `release()` when done."""

    __slots__ = ("_held", "port")

    def __init__(self, *, beside: bool = not SHARES) -> None:
        self.port, self._held = _beside() if beside else _shared()

    @property
    def address(self) -> str:
        """`127.0.0.1:port`."""
        return f"127.0.0.1:{self.port}"

    def release(self) -> None:
        """Give the port back."""
        self._held.close()


def _shared() -> tuple[int, socket.socket]:
    held = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    held.bind(("127.0.0.1", 0))
    # After bind, so that the kernel chose a port with no other claim on it.
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return held.getsockname()[1], held


def _beside() -> tuple[int, socket.socket]:
    chance = random.Random()  # not the module's: a seeded test would draw what another one has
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
    raise RuntimeError(f"no free port among {TRIES} tried")


def _bound(port: int) -> socket.socket | None:
    made = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        made.bind(("127.0.0.1", port))
    except OSError:  # taken, or reserved by Windows for itself
        made.close()
        return None
    return made


_given: Final[deque[Reservation]] = deque()


def free_port() -> int:
    """A port for one test. It stays reserved until this process has asked for `KEPT` more."""
    _release_given(keep=KEPT - 1)
    _given.append(Reservation())
    return _given[-1].port


@atexit.register
def _release_given(keep: int = 0) -> None:
    while len(_given) > keep:
        _given.popleft().release()
