"""Server processes for a measurement, and the resources that they use."""

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from testkit.cluster import Cluster, NodeView
from testkit.fixtures.services import LAYOUTS
from testkit.sim.loading import IMPORT_ROOTS, ROOT

# A process that measures an earlier release takes the services from the directory in this variable.
SERVICES_VARIABLE: Final = "TESTKIT_BENCH_SERVICES"
IMPORT_PATHS: Final = [
    os.path.join(os.environ.get(SERVICES_VARIABLE, ROOT), import_root)
    for import_root in IMPORT_ROOTS
]
HAS_PROC: Final = Path("/proc/self/stat").exists()
SYNC_CALLS: Final = "fsync,fdatasync"
# strace stops a new thread at every system call until the thread makes one that is traced. That
# would slow down threads that never sync, so a call that each thread makes at its start is traced
# too: set_robust_list under glibc, and sigaltstack under Go.
THREAD_START_CALLS: Final = "set_robust_list,sigaltstack"

type ClientFactory = Callable[[], Any]


@dataclass(frozen=True, slots=True)
class Testbed:
    """The conditions under which all servers of a run are started.

    Attributes:
        sync_delay_ms: Time that is added to every fsync and fdatasync, or 0 to leave them alone.
        settle_s: Pause between the start of a service and its first call. Nodes that are ready can
            still be moving partitions or copying data to their backups.
    """

    sync_delay_ms: float = 0
    settle_s: float = 3

    def wrap(self, command: Sequence[str]) -> list[str]:
        """Return a server's command with the sync delay applied."""
        if not self.sync_delay_ms:
            return list(command)
        return [
            "strace",
            "--daemonize",  # The server keeps the PID, so it can be measured and killed.
            "--follow-forks",
            "--seccomp-bpf",
            "--output=/dev/null",
            f"--trace={SYNC_CALLS},{THREAD_START_CALLS}",
            f"--inject={SYNC_CALLS}:delay_exit={round(self.sync_delay_ms * 1000)}",
            *command,
        ]

    @contextmanager
    def prepare_cluster(
        self,
        command: Callable[[NodeView], Sequence[str]],
        size: int,
        *,
        channels: Sequence[str] = ("http",),
        env: Mapping[str, str] | Callable[[NodeView], Mapping[str, str]] | None = None,
        scheme: str = "http",
        ready_path: str = "/readyz",
    ) -> Iterator[Cluster]:
        """Yield a cluster whose nodes the caller starts. Kill them and delete their data on exit.

        The arguments are those of `Cluster`.
        """
        with tempfile.TemporaryDirectory(prefix="bench-") as directory:
            cluster = Cluster(
                lambda view: self.wrap(command(view)),
                size,
                root=Path(directory),
                channels=channels,
                cwd=Path(directory),
                env=env,
                scheme=scheme,
                ready_path=ready_path,
            )
            try:
                cluster.prepare()
                yield cluster
            finally:
                cluster.close()

    @asynccontextmanager
    async def run_service(
        self, name: str, *extra_flags: str, size: int | None = None, prelude: str = ""
    ) -> AsyncIterator[Cluster]:
        """Run a cluster of one of the four services with its default settings.

        Args:
            name: Short name of the service.
            *extra_flags: Further flags for each node.
            size: Number of nodes. The default is that of the service's layout.
            prelude: Python code that each node runs before it starts.
        """
        layout = LAYOUTS[name]
        start = f"import sys, {layout.package}.server as s; sys.exit(s.main(sys.argv[1:]))"
        program = f"{prelude}\n{start}"

        def command(view: NodeView) -> list[str]:
            flags = layout.flags(layout.nodes[view.index], view)
            return [sys.executable, "-c", program, *flags, *extra_flags]

        with self.prepare_cluster(
            command,
            size or len(layout.nodes),
            channels=layout.channels,
            env={"PYTHONPATH": os.pathsep.join(IMPORT_PATHS)},
            scheme=layout.scheme,
        ) as cluster:
            await cluster.start_all()
            await asyncio.sleep(self.settle_s)
            yield cluster


def import_service(module: str) -> Any:
    """Import a module of a service from `IMPORT_PATHS`, even if the service is installed."""
    sys.path[:0] = [path for path in IMPORT_PATHS if path not in sys.path]
    return import_module(module)


def create_client(name: str, cluster: Cluster, *, blocking: bool = False) -> Any:
    """Create a service's shipped client with its default settings."""
    return client_factory(name, cluster, blocking=blocking)()


def client_factory(name: str, cluster: Cluster, *, blocking: bool = False) -> ClientFactory:
    """Return a picklable function that does what `create_client` does."""
    return partial(_create_client, name, cluster.urls, cluster.root, blocking)


def _create_client(name: str, urls: Sequence[str], root: Path, blocking: bool) -> Any:
    layout = LAYOUTS[name]
    module = import_service(f"{layout.package}.{'blocking' if blocking else 'client'}")
    return layout.client(module, list(urls), root)


def read_cpu_s(cluster: Cluster) -> float:
    """Return the user and system CPU time of all nodes, or 0 on systems other than Linux."""
    if not HAS_PROC:
        return 0
    # This is the clock ID that clock_getcpuclockid(3) returns, which `time` lacks. The clock counts
    # nanoseconds, whereas /proc/PID/stat counts ticks of 10 ms.
    return sum(time.clock_gettime(~node.pid << 3 | 2) for node in cluster.nodes)


def read_memory_mib(pid: int) -> float:
    """Return the resident memory of a process."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def count_descriptors(pid: int) -> int:
    """Return the number of open files and sockets of a process."""
    return len(os.listdir(f"/proc/{pid}/fd"))


def read_disk_mib(data_dir: Path) -> float:
    """Return the space that a node's files occupy, without the store's audit log."""
    blocks = 0
    for directory, _, names in os.walk(data_dir):
        for name in () if Path(directory).is_relative_to(data_dir / "audit") else names:
            with suppress(FileNotFoundError):  # The node has just deleted the file.
                blocks += Path(directory, name).stat().st_blocks
    return blocks * 512 / 2**20
