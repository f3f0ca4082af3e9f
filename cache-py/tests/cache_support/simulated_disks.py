"""Worker threads and disks for real nodes on the virtual event loop.

`WorkerLoop` decides when each job of a thread pool runs. `Host` decides what a power failure
leaves of the write log. SQLite's part is simulated by `testkit.sim.machines`.
"""

import asyncio
import os
import shutil
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from mesi_cache.storage.directory import disk_reserve
from mesi_cache.storage.log import write_log
from mesi_cache.vendor.nodekit.peers.cluster_clock import HostClocks
from mesi_cache.vendor.nodekit.system import clock, files, threads
from testkit.sim.coverage import Coverage
from testkit.sim.machines import LONG_SYNC_S, Machine
from testkit.sim.streams import StreamLoop
from testkit.sim.virtual_loop import current_process

SEGMENTS = "log-*.bin"
SWITCH_RANGE_S = (0.00002, 0.0005)


class WorkerLoop(StreamLoop):
    """An event loop on which a pool's jobs run in order, some time after they were submitted.

    Other callbacks, the jobs of other pools and crashes can thus come before a job, or between the
    job and the delivery of its result.
    """

    def __init__(self, rng: Random) -> None:
        super().__init__(rng)
        self.rng = rng
        self.coverage = Coverage()
        self.hosts: dict[str, Host] = {}
        self._jobs: dict[Executor, deque[tuple[asyncio.Future[Any], Callable[[], Any]]]] = {}

    def current_host(self) -> Host | None:
        """Return the host whose node is running, or None for a client or a killed process."""
        process = current_process()
        return self.hosts.get(process.name) if process is not None and process.alive else None

    def run_in_executor[T](  # type: ignore[override]  # Narrower than the base class's overloads.
        self, executor: Executor | None, function: Callable[..., T], *arguments: Any
    ) -> asyncio.Future[T]:
        if executor is None or executor is threads._pools.get(self):  # Jobs run in any order.
            return super().run_in_executor(None, function, *arguments)
        future: asyncio.Future[T] = self.create_future()
        jobs = self._jobs.setdefault(executor, deque())
        jobs.append((future, partial(function, *arguments)))
        if len(jobs) == 1:
            self.call_later(self._job_delay_s(), self._run_job, executor)
        return future

    def _job_delay_s(self) -> float:
        host = self.current_host()
        sync_s = min(host.sync_s, LONG_SYNC_S) if host else 0
        return self.rng.uniform(*SWITCH_RANGE_S) + self.rng.random() * sync_s

    def _run_job(self, executor: Executor) -> None:
        future, job = self._jobs[executor][0]
        host = self.current_host()
        earlier_syncs = host.sync_count if host else 0
        waits = self.executor_waits = []  # SQLite's long syncs add themselves.
        try:
            # A job whose future was canceled still runs, as if the thread had already started it.
            deliver = partial(future.set_result, job())
        except Exception as error:  # noqa: BLE001 - the caller receives it through the future
            deliver = partial(future.set_exception, error)
        finally:
            self.executor_waits = None
        delay_s = self._job_delay_s()
        if host is not None and host.sync_count > earlier_syncs:
            delay_s = max(delay_s, (host.sync_count - earlier_syncs) * host.sync_s)
            waits.append(lambda: not host.is_disk_hung)
        self.call_later(
            delay_s, self.call_when, waits, partial(self._finish_job, executor, deliver)
        )

    def _finish_job(self, executor: Executor, deliver: Callable[[], None]) -> None:
        jobs = self._jobs[executor]
        future, _ = jobs.popleft()
        if not future.done():
            deliver()
        if jobs:
            self.call_later(self._job_delay_s(), self._run_job, executor)


class Host(Machine):
    """A machine whose power failures damage the write log and restart the monotonic clock.

    Attributes:
        boot_count: The number of power failures so far.
        monotonic_offset_s: The difference between the machine's monotonic clock and virtual time.
        sync_count: The number of syncs so far, except SQLite's.
        syncs_until_crash: If not None, the process is killed after this many more syncs.
    """

    def __init__(
        self,
        loop: WorkerLoop,
        name: str,
        root: Path,
        main: Callable[[Any], Coroutine[Any, Any, int]],
    ) -> None:
        super().__init__(loop, name, root, main)
        loop.hosts[name] = self
        self.boot_count = 0
        self.monotonic_offset_s = loop.rng.uniform(10, 100_000)
        self.sync_count = 0
        self.syncs_until_crash: int | None = None
        self._worker_loop = loop
        self._synced_bytes: dict[str, int] = {}  # By segment name.
        # The names and contents of the segments that were deleted since the directory was synced.
        self._deleted_segments: list[tuple[str, bytes]] = []

    def on_sync(self, descriptor: int) -> None:
        """Record that the file is durable, unless the process is due to crash first."""
        self.sync_count += 1
        self.wait_for_time_scale()
        if self.syncs_until_crash is not None:
            self.syncs_until_crash -= 1
            if self.syncs_until_crash < 0:
                self.kill()
                return
        status = os.fstat(descriptor)
        for path in self.directory.glob(SEGMENTS):
            if os.path.samestat(status, path.stat()):
                self._synced_bytes[path.name] = status.st_size

    def on_directory_sync(self) -> None:
        """Record that all deletions are durable."""
        self.sync_count += 1
        self.wait_for_time_scale()
        self._deleted_segments.clear()

    def on_segment_deletion(self, path: Path) -> None:
        """Keep the synced part of a segment that is about to be deleted."""
        content = path.read_bytes()[: self._synced_bytes.pop(path.name, 0)]
        self._deleted_segments.append((path.name, content))

    def kill(self, *, loses_power: bool = False) -> None:
        super().kill(loses_power=loses_power)
        self.syncs_until_crash = None
        if not loses_power:
            return
        loop, rng = self._worker_loop, self._worker_loop.rng
        self.boot_count += 1
        self.monotonic_offset_s = rng.uniform(10, 30) - loop.time()
        for path in sorted(self.directory.glob(SEGMENTS)):
            synced_bytes, size = self._synced_bytes.get(path.name, 0), path.stat().st_size
            if synced_bytes < size:
                loop.coverage.hit("unsynced bytes lost")
                os.truncate(path, rng.choice((synced_bytes, rng.randrange(synced_bytes, size))))
        # The file system keeps the order of deletions, so only the latest ones can be undone.
        deleted = self._deleted_segments
        for name, content in deleted[rng.randint(0, len(deleted)) :]:
            loop.coverage.hit("deletions undone")
            (self.directory / name).write_bytes(content)
        self._mark_all_durable()

    def erase(self) -> None:
        super().erase()
        self._mark_all_durable()

    def accept_data_loss(self) -> None:
        """Let the next start continue with whatever the data directory has."""
        self.directory.mkdir(exist_ok=True)
        (self.directory / "accept-data-loss").touch()

    def restore(self, copy: Path) -> None:
        """Kill the process, and replace the data directory with `copy`."""
        self.erase()
        shutil.copytree(copy, self.directory)
        self._mark_all_durable()

    def _mark_all_durable(self) -> None:
        self._deleted_segments.clear()
        segments = self.directory.glob(SEGMENTS)
        self._synced_bytes = {path.name: path.stat().st_size for path in segments}


@contextmanager
def simulated_disks(loop: WorkerLoop) -> Iterator[None]:
    """Pass the nodes' syncs, deletions and readings of the monotonic clock to their hosts."""

    def sync(descriptor: int) -> None:
        if host := loop.current_host():
            host.on_sync(descriptor)

    def sync_directory(_: Path) -> None:
        if host := loop.current_host():
            host.on_directory_sync()

    def unlink(path: Path) -> None:
        if host := loop.current_host():
            host.on_segment_deletion(path)
        path.unlink()

    def try_unlink(path: Path) -> bool:
        if host := loop.current_host():
            host.on_segment_deletion(path)
        return files.try_unlink(path)

    def monotonic_s(*_: object) -> float:
        process = current_process()
        host = loop.hosts.get(process.name) if process is not None else None
        return loop.time() + (host.monotonic_offset_s if host else 0.0)

    def boot_id(_: HostClocks) -> str:
        host = loop.current_host()
        return f"{host.name}/{host.boot_count}" if host else ""

    simulated_usage = shutil.disk_usage

    def disk_usage(path: Path) -> Any:
        # Heartbeats report the free space, so that of the real disk would influence the run.
        host = loop.current_host()
        has_capacity = host is not None and host.capacity_bytes is not None
        return (
            simulated_usage(path) if has_capacity else SimpleNamespace(total=1 << 41, free=1 << 40)
        )

    log_files = SimpleNamespace(
        sync=sync,
        sync_directory=sync_directory,
        unlink=unlink,
        try_unlink=try_unlink,
    )
    monotonic_clocks = SimpleNamespace(monotonic=monotonic_s, clock_gettime=monotonic_s)
    with (
        mock.patch.multiple(files, sync=sync, sync_directory=sync_directory),
        mock.patch.object(write_log, "files", log_files),
        mock.patch.object(shutil, "disk_usage", disk_usage),
        mock.patch.object(clock, "time", monotonic_clocks),
        mock.patch.object(HostClocks, "boot_id", boot_id),
        # Every crash copies the reserves.
        mock.patch.multiple(disk_reserve, WRITE_RESERVE_BYTES=1, STARTUP_RESERVE_BYTES=1),
    ):
        yield
