"""Simulated machines, on which a service's unmodified server runs on the virtual event loop.

`simulated_system` replaces what the service's modules take from the operating system: clocks,
random numbers, threads, signals and SQLite's syncs. A `Machine` adds a disk and a process.

The files are real. A crash copies the data directory as it is at that moment, without closing
anything, and the next process starts on that copy. A power failure also removes from the copy what
was not synced (see `page_cache.py`).
"""

import asyncio
import errno
import os
import random
import secrets
import shutil
import sqlite3
import stat
import sys
import threading
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import Context, ContextVar
from functools import partial
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any
from unittest import mock

from testkit.sim.hashing import list_classes, numbered_hashes
from testkit.sim.page_cache import PageCache
from testkit.sim.streams import StreamLoop
from testkit.sim.threads import Threads
from testkit.sim.time_scale import SyncSeries
from testkit.sim.virtual_loop import POLL_INTERVAL_S, Process, current_process

START_TIME_S = 1_767_225_600.0  # 2026-01-01, the wall-clock time at which every run starts.
MAX_CONNECTIONS = 1024
# A sync of at least this duration delays its caller even on the event loop or in an executor.
LONG_SYNC_S = 0.2
_WRITE_STATEMENTS = ("COMMIT", "INSERT", "UPDATE", "DELETE", "REPLACE")
_current_machine: ContextVar[Machine | None] = ContextVar("machine", default=None)


class Machine:
    """A host that runs one node at a time.

    Args:
        loop: The event loop.
        name: The name of the machine's processes, by which the network knows them.
        root: The directory in which the machine creates its data directories.
        main: Runs the node and returns its exit code.

    Attributes:
        directory: The data directory. It changes with every crash.
        process: The running process, if any.
        exit_codes: The exit code of each process that has ended by itself.
        clock_error_s: How far the wall clock is ahead. Change it to step the clock.
        sync_s: How long a sync takes on this machine, in addition to the loop's time scale.
        is_disk_hung: Whether syncs block. See `hang_disk`.
        capacity_bytes: The size of the file system, or None for that of the real one.
        append_only_files: The files in the data directory whose unsynced end a power failure cuts
            off. This requires `simulated_system(syncs_files=True)`.
        sync_error: If not None, syncing an append-only file raises this error.
        power_failures: How often the machine has lost power.
        damaged_files: How often a power failure has removed data from a file.
        statements_until_crash: If not None, the process is killed after this many more SQLite
            statements, which may be in the middle of a transaction.
    """

    def __init__(
        self,
        loop: StreamLoop,
        name: str,
        root: Path,
        main: Callable[[Machine], Coroutine[Any, Any, int]],
    ) -> None:
        self.name = name
        self.directory = root / f"{name}-0"
        self.process: Process | None = None
        self.exit_codes: list[int] = []
        self.clock_error_s = 0.0
        self.sync_s = 0.0002
        self.is_disk_hung = False
        self.capacity_bytes: int | None = None
        self._foreign_bytes = 0  # The space that other programs use.
        self.append_only_files: Collection[str] = ()
        self.sync_error: OSError | None = None
        self.power_failures = 0
        self.damaged_files = 0
        self.page_cache = PageCache(Random(name))
        self.statements_until_crash: int | None = None
        self.blocked_s = 0.0
        """The time that the event loop has spent in syncs. Only `perf_counter` includes it."""
        self.stop_event = asyncio.Event()
        self.unsynced_files: set[str] = set()
        """The names of the files that a power failure destroys."""
        self._loop = loop
        self._main = main
        self._generation = 0
        self._loop_syncs: SyncSeries  # Those that the running process makes on its event loop.

    def start(self) -> None:
        """Start the node, unless it is running."""
        if self.process is None:
            self.process = self._loop.process(self.name)
            self.process.context.run(_current_machine.set, self)
            self._loop_syncs = SyncSeries(self._loop.syncs, self.process, self.process.unblock)
            self.stop_event = asyncio.Event()
            self.process.spawn(self._run()).add_done_callback(lambda task: task.result())

    async def _run(self) -> int:
        process = self.process
        exit_code = await self._main(self)
        if self.process is process:
            self.exit_codes.append(exit_code)
            self.kill()
        return exit_code

    def terminate(self) -> None:
        """Send SIGTERM."""
        if self.process is not None:
            self.process.call(self.stop_event.set)

    def kill(self, *, loses_power: bool = False) -> None:
        """End the process immediately. A power failure also destroys what was not synced."""
        if self.process is not None:
            self.process.kill()
        self.process = self.statements_until_crash = None
        previous = self._replace_directory()
        if previous.exists():
            lost = self.unsynced_files if loses_power else ()
            shutil.copytree(previous, self.directory, ignore=lambda *_: lost)
        if loses_power:
            self.power_failures += 1
            self.damaged_files += self.page_cache.discard(previous, self.directory)
        self.page_cache = PageCache(Random(f"{self.name} {self._loop.time()}"))

    def erase(self) -> None:
        """Kill the process and replace the disk with an empty one."""
        self.kill()
        self._replace_directory()

    def wait_for_time_scale(self, threads: Threads | None = None) -> None:
        """Delay the calling thread, executor job or event loop by one sync of the time scale."""
        loop, process = self._loop, current_process()
        if not loop.time_scale.sync_ms or process is None or process is not self.process:
            return
        if threads is not None and threads.running is not None:
            threads.pause(loop.syncs.start_sync())
            return
        self.blocked_s += loop.syncs.next_duration_s()
        if (waits := loop.executor_waits) is None:
            process.block()
            self._loop_syncs.add()
            return
        series = next((wait for wait in waits if isinstance(wait, SyncSeries)), None)
        if series is None:
            waits.append(series := SyncSeries(loop.syncs, process))
        series.add()

    def hang_disk(self) -> None:
        """Block every sync until `resume_disk`. A sync on the event loop freezes the process."""
        self.is_disk_hung = True

    def resume_disk(self) -> None:
        """Let the blocked syncs complete."""
        self.is_disk_hung = False

    def fill_disk(self) -> None:
        """Let another program take all the space that is free at this moment."""
        if self.capacity_bytes is None:
            self.capacity_bytes = _disk_usage(self.directory.parent).total
        self._foreign_bytes += max(0, self.free_bytes())

    def free_disk(self) -> None:
        """Return the space that `fill_disk` took."""
        self._foreign_bytes = 0

    def free_bytes(self) -> int:
        """Return the free space. It is negative if buffered writes have exceeded the capacity."""
        if self.capacity_bytes is None:
            return sys.maxsize
        paths = (path for path in self.directory.rglob("*") if path.is_file())
        return self.capacity_bytes - self._foreign_bytes - sum(p.stat().st_size for p in paths)

    def _replace_directory(self) -> Path:
        previous = self.directory
        self._generation += 1
        self.directory = previous.with_name(f"{self.name}-{self._generation}")
        return previous


@contextmanager
def simulated_system(
    loop: StreamLoop,
    rng: Random,
    package: str,
    threaded_modules: Collection[str],
    *,
    syncs_files: bool = False,
) -> Iterator[None]:
    """Make the imported modules of a service use the simulation.

    Args:
        loop: The event loop.
        rng: The source of all random numbers.
        package: The service's package, which contains its copy of nodekit.
        threaded_modules: The modules whose threads are simulated, relative to `package`.
        syncs_files: Whether to simulate `os.fsync` too, for `Machine.append_only_files`.
    """
    threads = Threads(loop, rng)
    with ExitStack() as stack:
        replacements = _replacements(loop, rng, threads, _sqlite(threads, stack))
        stack.enter_context(numbered_hashes(list_classes(package)))
        stack.callback(threads.close)
        for name, module in list(sys.modules.items()):
            if name.startswith(f"{package}."):
                for attribute, value in list(vars(module).items()):
                    if id(value) in replacements:
                        stack.enter_context(
                            mock.patch.object(module, attribute, replacements[id(value)])
                        )
        for name in threaded_modules:
            stack.enter_context(mock.patch(f"{package}.{name}.{threading.__name__}", threads))
        stack.enter_context(
            mock.patch.multiple(
                f"{package}.vendor.nodekit.system.process",
                create_stop_event=lambda: _require_machine().stop_event,
                raise_descriptor_limit=lambda: MAX_CONNECTIONS,
                tune_garbage_collector=lambda: None,
            )
        )
        stack.enter_context(mock.patch.object(shutil, "disk_usage", _simulated_disk_usage))
        for name, end_of_write in _WRITE_FUNCTIONS.items():
            if hasattr(os, name):
                write = partial(_write_file, getattr(os, name), end_of_write)
                stack.enter_context(mock.patch.object(os, name, write))
        if syncs_files:
            sync = partial(_sync_file, threads)
            stack.enter_context(mock.patch.multiple(os, fsync=sync, fdatasync=sync, create=True))
            # On macOS, nodekit would otherwise bypass `os.fsync`.
            files = f"{package}.vendor.nodekit.system.files"
            stack.enter_context(mock.patch(f"{files}._FULL_SYNC", None))
        yield


def current_machine() -> Machine | None:
    """Return the machine whose code is running, if any."""
    return _current_machine.get()


def _require_machine() -> Machine:
    machine = _current_machine.get()
    assert machine is not None, "this code must run on a simulated machine"
    return machine


def _wait_for_sync(threads: Threads, machine: Machine) -> None:
    if threads.running is not None:
        threads.pause(machine.sync_s)
        while machine.is_disk_hung:
            threads.pause(POLL_INTERVAL_S)
        return
    # The event loop cannot be interrupted. The sync therefore returns now, and the wait follows.
    loop, process = threads.loop, machine.process
    machine.blocked_s += max(machine.sync_s, LONG_SYNC_S if machine.is_disk_hung else 0.0)
    if machine.sync_s < LONG_SYNC_S and not machine.is_disk_hung:
        return
    end_s = loop.time() + machine.sync_s

    def is_over() -> bool:
        return loop.time() >= end_s and not machine.is_disk_hung

    if loop.executor_waits is not None:
        loop.executor_waits.append(is_over)
    elif process is not None and not process.paused:
        process.pause()
        loop.call_soon(loop.call_when, [is_over], process.resume, context=Context())


_disk_usage = shutil.disk_usage
# For each function that can extend a file, the offset at which its write ends.
_WRITE_FUNCTIONS: Mapping[str, Callable[..., int]] = {
    "write": lambda descriptor, data: os.lseek(descriptor, 0, os.SEEK_CUR) + len(data),
    "pwrite": lambda _, data, offset: offset + len(data),
    "posix_fallocate": lambda _, offset, size: offset + size,
}


def _simulated_disk_usage(path: Path) -> Any:
    usage, machine = _disk_usage(path), _current_machine.get()
    if machine is None or machine.capacity_bytes is None:
        return usage
    free_bytes = max(0, machine.free_bytes())
    return type(usage)(machine.capacity_bytes, machine.capacity_bytes - free_bytes, free_bytes)


def _write_file(
    write: Callable[..., Any], end_of_write: Callable[..., int], descriptor: int, *arguments: Any
) -> Any:
    """Call `write`, unless the file would grow by more than the free space."""
    machine = _current_machine.get()
    if machine is not None and machine.capacity_bytes is not None:
        status = os.fstat(descriptor)
        if stat.S_ISREG(status.st_mode):
            growth = end_of_write(descriptor, *arguments) - status.st_size
            if growth > max(0, machine.free_bytes()):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return write(descriptor, *arguments)


def _sync_file(threads: Threads, descriptor: int) -> None:
    """Replace `os.fsync`. Data that is appended during the sync does not become durable."""
    machine, status = _current_machine.get(), os.fstat(descriptor)
    if machine is None:
        return
    paths = [machine.directory / name for name in machine.append_only_files]
    machine.wait_for_time_scale(threads)
    _wait_for_sync(threads, machine)
    # Python's file objects bypass `os.write`, so their writes fail here, as they can on NFS.
    if stat.S_ISREG(status.st_mode) and machine.free_bytes() < 0:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    for path in paths:
        if path.exists() and os.path.samestat(path.stat(), status):
            if machine.sync_error is not None:
                raise machine.sync_error
            machine.page_cache.on_file_synced(path, status.st_size)


def _replacements(
    loop: StreamLoop, rng: Random, threads: Threads, sqlite: ModuleType
) -> dict[int, object]:
    """Return the simulated modules and functions, by the ID of the real ones."""

    def wall_s() -> float:
        machine = _current_machine.get()
        return START_TIME_S + loop.time() + (machine.clock_error_s if machine else 0.0)

    def stopwatch_s() -> float:
        machine = _current_machine.get()
        return loop.time() + (machine.blocked_s if machine else 0.0)

    def sleep(duration_s: float) -> None:
        (time.sleep if threads.running is None else threads.pause)(duration_s)

    clocks: dict[str, object] = {
        "time": wall_s,
        "time_ns": lambda: int(wall_s() * 1e9),
        "monotonic": loop.time,
        "monotonic_ns": lambda: int(loop.time() * 1e9),
        "clock_gettime": lambda _: loop.time(),
        "perf_counter": stopwatch_s,
        "perf_counter_ns": lambda: int(stopwatch_s() * 1e9),
        "sleep": sleep,
    }
    draws = {
        "token_bytes": rng.randbytes,
        "token_hex": lambda size: rng.randbytes(size).hex(),
        "token_urlsafe": lambda size: urlsafe_b64encode(rng.randbytes(size)).decode().rstrip("="),
        "randbelow": rng.randrange,
    }
    return {
        id(time): _imitate(time, clocks),
        id(secrets): _imitate(secrets, draws),
        id(random): _imitate(random, {"Random": lambda: Random(rng.random())}),
        id(sqlite3): sqlite,
        id(_disk_usage): _simulated_disk_usage,
        **{id(getattr(time, name)): clock for name, clock in clocks.items() if hasattr(time, name)},
    }


def _imitate(module: ModuleType, changes: Mapping[str, object]) -> ModuleType:
    copy = ModuleType(module.__name__)
    vars(copy).update(vars(module), **changes)
    return copy


def _sqlite(threads: Threads, stack: ExitStack) -> ModuleType:
    """Return a `sqlite3` whose syncs take virtual time, and whose statements can crash."""

    class Connection(sqlite3.Connection):
        def __init__(self, file: Path, *arguments: Any, **options: Any) -> None:
            super().__init__(file, *arguments, **options)
            stack.callback(self.close)
            super().execute("PRAGMA synchronous = OFF")
            self._machine = _require_machine()
            self._process = self._machine.process
            self._path = Path(file)
            self._syncs_commits = True
            self._synced_changes = 0  # SQLite does not sync a transaction without changes.

        def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
            machine = self._machine
            if sql.startswith("PRAGMA synchronous"):
                self._syncs_commits = sql.endswith(("FULL", "EXTRA"))
                return self.cursor()
            if machine.statements_until_crash is not None and machine.process is self._process:
                machine.statements_until_crash -= 1
                if machine.statements_until_crash < 0:
                    # The current callback continues, but on the old files and without a network.
                    machine.kill()
            is_commit = sql == "COMMIT" or not self.in_transaction
            if is_commit and sql.startswith(_WRITE_STATEMENTS) and machine.free_bytes() <= 0:
                self.rollback()
                error = sqlite3.OperationalError("database or disk is full")
                error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_FULL, "SQLITE_FULL"
                raise error
            if sql == "COMMIT" or not self._syncs_commits:
                machine.page_cache.before_commit(self._path)
            changes = self.total_changes
            cursor = super().execute(sql, parameters)
            if not self.in_transaction and (sql == "COMMIT" or self.total_changes != changes):
                _wait_for_sync(threads, machine)
                if self._syncs_commits:
                    if self.total_changes != self._synced_changes:
                        self._synced_changes = self.total_changes
                        machine.wait_for_time_scale(threads)
                    machine.page_cache.on_database_synced(self._path)
            return cursor

    def connect(file: Path, **options: Any) -> sqlite3.Connection:
        # Outside a machine, the caller is a tool that inspects a data directory.
        factory = sqlite3.Connection if _current_machine.get() is None else Connection
        return sqlite3.connect(file, factory=factory, **options)

    return _imitate(sqlite3, {"connect": connect})
