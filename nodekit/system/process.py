"""Startup, signal handling and resource limits of a node process.

The exit code is 0 after a requested shutdown, 1 after a fatal error, and 2 if the node could not
start. In the last case, one line on stderr gives the reason. Under systemd, a node whose address
does not exist yet exits with 75 instead, so that its unit starts it again.
"""

import asyncio
import atexit
import errno
import gc
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module

from ..config.addresses import Address
from ..config.settings import ConfigError, HelpRequested, NodeConfig
from ..observability.logs import one_line
from . import remedies, systemd
from .ports import LISTEN_OPTION

if sys.platform != "win32":
    import resource

log = logging.getLogger(__name__)

EXIT_TEMPFAIL = 75  # EX_TEMPFAIL in sysexits.h: a retry may succeed.
# Under systemd, how long a start waits for its address. `systemctl start` blocks meanwhile, and
# must eventually report a mistyped address.
ADDRESS_WAIT_S = 15.0
ADDRESS_RETRY_S = 0.5
DESCRIPTOR_LIMITS = (1 << 16, 10_240)  # Tried in order. The second is the maximum on macOS.
RESERVED_DESCRIPTOR_FRACTION = 0.25  # For files, peers and bursts of new connections.
_WSAEACCES = 10013  # The Windows error code for binding to a reserved port.

program = "main.py"
"""The program name for error messages. `serve` sets it to the installed command."""


def run_script(package: str) -> int:
    """Run a service's `main.py`, and return the exit code.

    The script runs a subcommand if its first argument begins with a letter, and otherwise a node.
    A node does not import the subcommands, and a subcommand does not import the server.
    """
    script, *arguments = sys.argv
    remedies.launcher = (sys.executable, script)
    if arguments and arguments[0][:1].isalpha():
        commands = import_module(f"{package}.cli.main").main
        atexit.register(gc.freeze)  # See `Program.invoke`, which serves the other entry points.
        # This call exits. Wildcards belong to key patterns, so click must not expand them.
        commands(prog_name=program, windows_expand_args=False)
    code: int = import_module(f"{package}.server").main(arguments)
    if code == 0 and {"--help", "-h"} & {*arguments}:
        with suppress(BrokenPipeError):
            print("\n" + import_module(f"{package}.cli.main").main.describe_commands(), flush=True)  # noqa: T201
    return code


def serve(package: str, flags: Sequence[str]) -> int:
    """Run one node of a service, as its `main.py` does, and return the exit code."""
    global program
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, exit_immediately)
    program = f"{package.replace('_', '-')} serve"
    code: int = import_module(f"{package}.server").main(flags)
    return code


def exit_immediately(*_: object) -> None:
    """Exit on a signal during startup, when there is no state to save.

    This uses `os._exit`, because an import in progress might swallow `SystemExit`.
    """
    os._exit(0)


def run_main(run: Callable[[], int]) -> int:
    """Call `run` and return its exit code, handling `--help` and configuration errors."""
    systemd.attach()
    try:
        return run()
    except HelpRequested as exc:
        with suppress(BrokenPipeError):  # For example, `--help | head`.
            print(f"Usage: {program} [OPTIONS]\n{exc}", flush=True)  # noqa: T201
        return 0
    except ConfigError as exc:
        print(f"{program}: error: {one_line(str(exc))}", file=sys.stderr)  # noqa: T201
        systemd.report_status(f"cannot start: {exc}")
        is_temporary = isinstance(exc, MissingAddressError) and systemd.is_attached()
        return EXIT_TEMPFAIL if is_temporary else 2


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's loop factory, or None if uvloop is not installed (as on Windows)."""
    try:
        return import_module("uvloop").new_event_loop  # type: ignore[no-any-return]
    except ImportError:
        return None


def create_stop_event() -> asyncio.Event:
    """Return an event that is set on SIGTERM or SIGINT, including Ctrl-C on Windows."""
    event = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGTERM, signal.SIGINT):
        try:
            loop.add_signal_handler(signum, event.set)
        except NotImplementedError:
            # Windows event loops have no add_signal_handler(). A plain handler can interrupt the
            # loop at any point, so it must use the thread-safe call.
            signal.signal(signum, lambda *_: loop.call_soon_threadsafe(event.set))
    # Silence the warning about a full wakeup socket. It is harmless, because the loop wakes up
    # anyway.
    if sys.platform == "win32":
        signal.set_wakeup_fd(signal.set_wakeup_fd(-1), warn_on_full_buffer=False)
    return event


def accept_reload_signal(config: NodeConfig) -> None:
    """Keep a node that has reloadable files from dying of SIGHUP.

    Renewal hooks and service managers commonly send SIGHUP to request a reload. The node reloads
    changed files by itself, so the signal needs no action.
    """
    has_secret_file = config.cluster_secret and config.cluster_secret.file
    if sys.platform != "win32" and (config.tokens_file or config.tls or has_secret_file):
        signal.signal(signal.SIGHUP, lambda *_: None)


def tune_garbage_collector() -> None:
    """Freeze the objects that exist at startup, and make garbage collection less frequent.

    These objects are long-lived and have no cycles to collect. Scanning them repeatedly would only
    pause the node.
    """
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)


def raise_descriptor_limit() -> int:
    """Raise the file descriptor limit, and return the maximum number of client connections.

    Some descriptors are reserved for files and peers, so that idle clients cannot exhaust them and
    crash the node. The result is at most 2**20.
    """
    if sys.platform == "win32":
        return 1 << 20
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    for requested_limit in DESCRIPTOR_LIMITS:
        if soft_limit < (new_limit := min(requested_limit, hard_limit)):
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard_limit))
                soft_limit = new_limit
    return min(1 << 20, int(soft_limit * (1 - RESERVED_DESCRIPTOR_FRACTION)))


def bind(address: Address, flag: str) -> socket.socket:
    """Return a listening socket, or raise a `ConfigError` that mentions `flag`.

    Under systemd, this waits for an address or a name that appears late in a boot.
    """
    deadline_s, is_waiting = time.monotonic() + ADDRESS_WAIT_S, False
    while True:
        try:
            return _bind_once(address, flag)
        except MissingAddressError as error:
            if not systemd.is_attached() or time.monotonic() > deadline_s:
                raise
            if not is_waiting:
                is_waiting = True
                log.warning("waiting for the address: %s", error)
                systemd.report_status(f"waiting for the address: {error}")
        time.sleep(ADDRESS_RETRY_S)


def _bind_once(address: Address, flag: str) -> socket.socket:
    try:
        # `localhost` often resolves to ::1 first, but clients use 127.0.0.1 by default. A client
        # that uses the name tries both addresses.
        family, kind, proto, _, sockaddr = min(
            socket.getaddrinfo(
                address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            ),
            key=lambda result: address.host == "localhost" and result[0] != socket.AF_INET,
        )
        listener = socket.socket(family, kind, proto)
    except OSError as exc:
        error_type = MissingAddressError if isinstance(exc, socket.gaierror) else ConfigError
        raise error_type(f"{flag}: cannot use {address}: {exc.strerror or exc}") from exc
    try:
        listener.setsockopt(socket.SOL_SOCKET, LISTEN_OPTION, 1)
        listener.bind(sockaddr)
        listener.listen(1024)  # Listen now, so that a second node on this port fails at startup.
        listener.setblocking(False)
    except OSError as exc:
        listener.close()
        if getattr(exc, "winerror", None) == _WSAEACCES:
            raise ConfigError(
                f"{flag}: Windows has reserved port {address.port} (see `netsh interface ipv4 "
                "show excludedportrange protocol=tcp`): choose another port"
            ) from exc
        if exc.errno == errno.EADDRINUSE:
            raise PortInUseError(
                f"{flag}: {address} is already in use{_port_owner_hint(address.port)}"
            ) from exc
        error_type = MissingAddressError if exc.errno == errno.EADDRNOTAVAIL else ConfigError
        raise error_type(f"{flag}: cannot bind {address}: {exc.strerror}") from exc
    return listener


class MissingAddressError(ConfigError):
    """The host name does not resolve, or no local interface has the address."""


class PortInUseError(ConfigError):
    """Another process is already listening on the port."""


def _port_owner_hint(port: int) -> str:
    if sys.platform == "darwin" and port in (5000, 7000):
        return " (probably by AirPlay Receiver, which can be turned off in System Settings)"
    return ". Stop the node or the service that you started on this port, or choose another port"
