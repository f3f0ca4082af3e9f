"""The machines of one service. Each has its own network namespace, disk and wall clock."""

import shutil
import subprocess
from collections import deque
from pathlib import Path
from typing import Final

from testkit.cluster import Cluster, NodeView
from testkit.cluster.disks import SyncDelays
from testkit.cluster.wall_clocks import WallClocks
from testkit.rehearsal.deployment.workspace import Workspace

MACHINE_COUNT: Final = 7  # Enough to move three nodes to unused addresses.


def erase(directory: Path) -> None:
    """Delete the contents of a directory, which may be a mount point."""
    for path in directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def copy_directory(source: Path, target: Path) -> None:
    """Replace the contents of a directory with a copy of another one."""
    target.mkdir(exist_ok=True)
    erase(target)
    shutil.copytree(source, target, dirs_exist_ok=True)


class Machines:
    """A pool of machines, which are identified by their index in `cluster`."""

    def __init__(self, workspace: Workspace, root: Path, channels: tuple[str, ...]) -> None:
        self._real_sleep = root / "real_sleep.so"
        source = Path(__file__).with_name("real_sleep.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self._real_sleep, source], check=True)
        self.sync_delays = SyncDelays(root)
        self.clocks = WallClocks(root, MACHINE_COUNT)
        self.cluster = Cluster(
            lambda _: [],  # Service.configure() sets the command line.
            MACHINE_COUNT,
            root=root,
            channels=channels,
            env=self._environment,
            scheme="https",
            namespaces=True,
        )
        self.cluster.prepare()
        for view in self.cluster.views:
            workspace.mount_disk(view.data_dir)
        workspace.cleanup.callback(self.cluster.close)
        self.hosts = [view.bind().partition(":")[0] for view in self.cluster.views]
        self._unused = deque(range(MACHINE_COUNT))

    def _environment(self, view: NodeView) -> dict[str, str]:
        disk, clock = self.sync_delays.environment(view.index), self.clocks.environment(view.index)
        # Reading the clock's file once per second instead of for every call saves CPU time.
        del clock["FAKETIME_NO_CACHE"]
        libraries = f"{self._real_sleep} {disk['LD_PRELOAD']} {clock['LD_PRELOAD']}"
        return {**disk, **clock, "LD_PRELOAD": libraries, "FAKETIME_CACHE_DURATION": "1"}

    def allocate(self, machine: int | None = None) -> int:
        """Take a machine with an empty disk, by default the one that has been unused longest."""
        machine = self._unused[0] if machine is None else machine
        self._unused.remove(machine)
        return machine

    def release(self, machine: int) -> None:
        """Erase a stopped machine's disk, and return the machine to the pool."""
        erase(self.cluster.views[machine].data_dir)
        self._unused.append(machine)
