"""The operating system under the store's real nodes and witness, when they run in virtual time.

`testkit.sim.machines` provides the clocks, threads and disks. This module adds the parts that only
the store uses: its TCP listener, SIGHUP and the boot ID. TLS handshakes are real, so the processes
check each other's certificates, but the data is not encrypted.

The nodes use real files, and a power failure removes the commits and audit entries that were not
synced. The seed determines when each thread runs, so the same seed replays the same run. A failure
prints the nodes' logs.
"""

import asyncio
import logging
import pkgutil
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, closing, contextmanager
from importlib import import_module
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from secure_store import cli, server
from secure_store.node.lifecycle import startup
from secure_store.node.node import StoreNode
from secure_store.storage.audit import audit_log
from secure_store.storage.audit.audit_files import Sink
from secure_store.storage.database import connection
from secure_store.transport import listener
from secure_store.vendor.nodekit.peers.cluster_clock import HostClocks
from secure_store.vendor.nodekit.system.files import file_identity
from secure_store.witness import server as witness_server
from testkit.sim.machines import START_TIME_S, Machine, current_machine, simulated_system
from testkit.sim.streams import Server, StreamLoop
from testkit.sim.virtual_loop import current_process

THREADED_MODULES = [
    "storage.audit.audit_files",
    "storage.audit.audit_worker",
    "storage.writer.backlog",
    "storage.keyring",
    "storage.writer.writer",
    "storage.writer.writer_thread",
]


class Host(Machine):
    """A machine that runs a node or the witness.

    Attributes:
        address: The IP address.
        files: The directory of the certificates, tokens, policies and master key. Unlike the data
            directory, it survives `erase`.
        flags: Additional flags for the next start, by name.
        log: The messages that its processes have logged at level INFO or above, with their times.
        refusal: The error with which the latest process has refused to start, or "".
        sighup_handler: The running process's handler of SIGHUP.
        node: The latest node that has started, for the state that no route shows.
    """

    def __init__(
        self,
        loop: StreamLoop,
        name: str,
        address: str,
        root: Path,
        main: Callable[[Any], Coroutine[Any, Any, int]],
    ) -> None:
        super().__init__(loop, name, root, main)
        self.address = loop.net.hosts[name] = address
        self.files = root / name
        self.flags: dict[str, str] = {}
        self.log: list[tuple[float, str]] = []
        self.refusal = ""
        self.sighup_handler: Callable[[], None] = lambda: None
        self.node: StoreNode
        self.append_only_files = ["audit/audit.log"]
        self.files.mkdir()

    def __repr__(self) -> str:
        return self.name

    def has_logged(self, text: str) -> bool:
        """Return whether any log message contains `text`."""
        return any(text in message for _, message in self.log)

    def kill(self, *, loses_power: bool = False) -> None:
        """End the process. The copy on which the next one starts counts as the same directory."""
        original = self.directory
        super().kill(loses_power=loses_power)
        keep_origin(original, self.directory)

    def pause(self) -> None:
        """Send SIGSTOP."""
        if self.process is not None:
            self.process.pause()

    def resume(self) -> None:
        """Send SIGCONT."""
        if self.process is not None:
            self.process.resume()

    def send_sighup(self) -> None:
        """Send SIGHUP. The process handles it before this method returns."""
        if self.process is not None:
            self.process.context.copy().run(self.sighup_handler)

    def bind(self, port: int) -> socket.socket:
        """Return the part of a bound socket that the simulated network uses."""
        return cast(socket.socket, SimpleNamespace(getsockname=lambda: (self.address, port)))


def keep_origin(original: Path, copy: Path) -> None:
    """Make a copy of a data directory pass as the original, unless that is a copy itself."""
    anchor, record = original / "origin", original / "origin.id"
    if anchor.is_file() and record.is_file() and record.read_bytes() == file_identity(anchor):
        (copy / record.name).write_bytes(file_identity(copy / anchor.name))


class ManualClocks(HostClocks):
    """Clocks that stand still between changes to `elapsed_ms`."""

    elapsed_ms = 0

    def wall_ms(self) -> float:
        return START_TIME_S * 1000 + self.elapsed_ms

    def monotonic_ms(self) -> float:
        return self.elapsed_ms


def _current_host() -> Host:
    return cast(Host, current_machine())


def _install_sighup_handler(_: asyncio.Event, handler: Callable[[], None]) -> None:
    _current_host().sighup_handler = handler


def _boot_id(_: HostClocks) -> str:
    return str(_current_host().power_failures)


def _create_node(*arguments: Any, **options: Any) -> StoreNode:
    _current_host().node = node = StoreNode(*arguments, **options)
    return node


class _Listener:
    """A replacement for `transport.listener.Listener`, which needs real sockets."""

    def __init__(self, context: Callable[[], ssl.SSLContext], *_: object) -> None:
        self._context = context

    async def accept(self, sock: socket.socket, factory: Any, _: object) -> Callable[[], None]:
        await asyncio.sleep(0)  # A process that has crashed during its startup ends here.
        loop = asyncio.get_running_loop()
        self._server = cast(
            Server, await loop.create_server(factory, sock=sock, ssl=self._context())
        )
        self._server.handshake_context = self._context
        return self.close

    def close(self) -> None:
        self._server.close()


class _LogCollector(logging.Handler):
    """A handler that fills `Host.log`, and ends the run when a process logs an unexpected error."""

    def __init__(self, loop: StreamLoop, expected_errors: list[str]) -> None:
        super().__init__(logging.INFO)
        self._loop = loop
        self._expected_errors = expected_errors

    def emit(self, record: logging.LogRecord) -> None:
        process, host, message = current_process(), current_machine(), self.format(record)
        if process is not None and not process.alive:
            return  # The callback in which a process crashes runs to its end.
        if isinstance(host, Host):
            host.log.append((self._loop.time(), f"{record.levelname} {message}"))
        if record.levelno >= logging.ERROR and not any(
            text in message for text in self._expected_errors
        ):
            self._loop.failures.append({"exception": AssertionError(f"{host} logged: {message}")})


@contextmanager
def simulated_hosts(loop: StreamLoop, rng: Random, expected_errors: list[str]) -> Iterator[None]:
    """Make the store's modules run on `Host` objects.

    An error in the log ends the run, unless it contains one of `expected_errors`.
    """
    # A command that is imported on its first use would keep the real clock and random numbers.
    for module in pkgutil.walk_packages(cli.__path__, f"{cli.__name__}."):
        import_module(module.name)
    with ExitStack() as stack:

        def create_sink(path: Path) -> Sink:
            # A real process leaves it to the operating system to close this file.
            return stack.enter_context(closing(Sink(path)))

        logger, collector = logging.getLogger("secure_store"), _LogCollector(loop, expected_errors)
        stack.callback(logger.setLevel, logger.level)
        stack.callback(logger.removeHandler, collector)
        logger.setLevel(logging.INFO)
        logger.addHandler(collector)
        hooks = {"install_sighup_handler": _install_sighup_handler}
        for patch in (
            simulated_system(loop, rng, "secure_store", THREADED_MODULES, syncs_files=True),
            mock.patch.multiple(server, StoreNode=_create_node, Listener=_Listener, **hooks),
            mock.patch.multiple(startup, **hooks),
            mock.patch.object(listener, "Listener", _Listener),
            mock.patch.multiple(witness_server, **hooks),
            mock.patch.object(audit_log, "Sink", create_sink),
            mock.patch.object(HostClocks, "boot_id", _boot_id),
            mock.patch.object(connection, "WAL_BYTES", 4096),  # Each crash copies this file.
        ):
            stack.enter_context(patch)
        yield
