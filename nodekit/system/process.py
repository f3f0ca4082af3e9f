"""A node as a process: how it starts, what it asks of the system, and how it is told to stop.

Exit codes: 0 stopped when asked, 1 halted by a fault, 2 could not start (one line on stderr).
"""

from __future__ import annotations

import asyncio
import errno
import gc
import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from importlib import import_module

from ..config.addresses import Address
from ..config.settings import ConfigError, HelpRequested
from ..observability.logs import one_line

if sys.platform != "win32":
    import resource

WANTED_DESCRIPTORS = (1 << 16, 10_240)  # the second is what a Mac allows
RESERVED = 0.25  # of the descriptors, for files, peers and those that come at once
_RESERVED_BY_WINDOWS = 10013

program = "main.py"
"""What people have called; an installed command says so here."""


def serve(package: str, flags: Sequence[str]) -> int:
    """Run one node, as `main.py` does; returns the exit code."""
    global program
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, stop_at_once)
    program = f"{package.replace('_', '-')} serve"
    code: int = import_module(f"{package}.server").main(flags)
    return code


def stop_at_once(*_: object) -> None:
    """Nothing was promised yet. (SystemExit could be swallowed inside an import.)"""
    os._exit(0)


def exit_code(run: Callable[[], int]) -> int:
    """`run()`, or 2 after a line on stderr that says why the node could not start. --help is
    answered."""
    try:
        return run()
    except HelpRequested as e:
        print(e)  # noqa: T201
        return 0
    except ConfigError as e:
        print(f"{program}: error: {one_line(str(e))}", file=sys.stderr)  # noqa: T201
        return 2


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """uvloop where it is installed (not on Windows), else asyncio's own."""
    try:
        return import_module("uvloop").new_event_loop  # type: ignore[no-any-return]
    except ImportError:
        return None


def stop_requested() -> asyncio.Event:
    """An event that SIGTERM or SIGINT (Ctrl-C, also on Windows) sets."""
    event = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        try:
            loop.add_signal_handler(number, event.set)
        except NotImplementedError:  # Windows: it runs between bytecodes of the main thread
            signal.signal(number, lambda *_: loop.call_soon_threadsafe(event.set))
    if sys.platform == "win32":  # a loop whose wake-up socket is busy is being woken anyway
        signal.set_wakeup_fd(signal.set_wakeup_fd(-1), warn_on_full_buffer=False)
    return event


def spare_collector() -> None:
    """What a node holds when it begins to serve stays, and has no cycles: the garbage collector
    would look through all of it again and again, and stop the node meanwhile."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)


def room_for_clients() -> int:
    """Ask the system for more descriptors than a shell gives. Returns how many connections may use
    them: the rest is for files and peers, so that a crowd of idle clients cannot end the node."""
    if sys.platform == "win32":
        return 1 << 20
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in WANTED_DESCRIPTORS:
        allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        if allowed <= soft or soft == resource.RLIM_INFINITY:
            break
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
        except (OSError, ValueError):
            continue
        soft = allowed
        break
    return 1 << 20 if soft == resource.RLIM_INFINITY else int(soft * (1 - RESERVED))


def bind(address: Address, flag: str) -> socket.socket:
    """A listening socket; raises ConfigError naming `flag` if it cannot be had."""
    try:
        family, kind, proto, _, where = socket.getaddrinfo(
            address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        listening = socket.socket(family, kind, proto)
    except OSError as e:
        raise ConfigError(f"{flag}: cannot use {address}: {e.strerror or e}") from e
    try:
        if sys.platform == "win32":
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        else:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind(where)
        listening.listen(1024)  # now, so that a second node on this port fails here and not later
        listening.setblocking(False)
    except OSError as e:
        listening.close()
        if getattr(e, "winerror", None) == _RESERVED_BY_WINDOWS:
            raise ConfigError(
                f"{flag}: Windows keeps port {address.port} for itself (see `netsh interface ipv4 "
                "show excludedportrange protocol=tcp`): take another"
            ) from e
        if e.errno == errno.EADDRINUSE:
            raise PortTaken(f"{flag}: {address} is already in use{_by_whom(address.port)}") from e
        raise ConfigError(f"{flag}: cannot bind {address}: {e.strerror}") from e
    return listening


class PortTaken(ConfigError):
    """Another process listens there."""


def _by_whom(port: int) -> str:
    if sys.platform == "darwin" and port in (5000, 7000):
        return " (by AirPlay Receiver, unless it is switched off in the System Settings)"
    return ""
