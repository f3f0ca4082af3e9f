"""The checks that memory, file descriptors, threads and disk use stay level.

With `--preload`, a node's use of resources depends on its history. A queue node that was restored
from a backup has 39 MiB on its disk, and one that copied the same messages from a peer has 64 MiB.
A node that has taken over from a failed peer keeps that memory, whereas a restarted node starts
with less. Two checks distinguish such differences from a leak:

* `Drift` compares a node with itself, across the steps that do not affect its service. The
  process, its role and the layout of its data are then the same, so the traffic causes any growth.
* `check` also finds leaks in the procedures. It compares the end of the run with the *warm level*,
  which the largest node needed after it had served and copied the preloaded data. It does not
  detect a leak that stays below that level.
"""

import mmap
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final

from testkit.supervisor import children

type Usage = Mapping[str, float]

# Pools of threads and connections fill on demand, and logs grow until their first compaction.
ALLOWED_GROWTH: Final = {"memory MiB": 24, "descriptors": 16, "threads": 8, "disk MiB": 24}
# A queue node can write a snapshot of its index, which has up to 13 MiB, at any time.
ALLOWED_DRIFT: Final = {"memory MiB": 12, "descriptors": 8, "threads": 8, "disk MiB": 16}
MIN_SAMPLES: Final = 9


def measure_process(pid: int) -> dict[str, float]:
    """Return the resources that a process and its children use."""
    usage = {"memory MiB": 0.0, "descriptors": 0.0, "threads": 0.0}
    for member in (pid, *(child.pid for child in children(pid))):
        directory = Path("/proc", str(member))
        with suppress(FileNotFoundError, ProcessLookupError):  # A Celery worker has just exited.
            resident_pages = int((directory / "statm").read_text().split()[1])
            usage["memory MiB"] += resident_pages * mmap.PAGESIZE / 2**20
            usage["descriptors"] += len(list((directory / "fd").iterdir()))
            usage["threads"] += len(list((directory / "task").iterdir()))
    return usage


def measure_disk(mount_point: Path) -> dict[str, float]:
    """Return the used space of a file system, which includes deleted files that are still open."""
    return {"disk MiB": shutil.disk_usage(mount_point).used / 2**20}


def find_peaks(usages: Sequence[Usage]) -> Usage:
    """Return the highest use of each resource."""
    return {resource: max(usage[resource] for usage in usages) for resource in usages[0]}


def check(name: str, samples: Sequence[Usage], warm: Usage | None = None) -> str:
    """Compare the medians of the first and the last third of the samples, and describe them.

    A return to the level `warm` does not count as growth.
    """
    if len(samples) < MIN_SAMPLES:
        return "too few samples"
    third, descriptions = len(samples) // 3, []
    for resource in samples[0]:
        early = median(sample[resource] for sample in samples[:third])
        late = median(sample[resource] for sample in samples[-third:])
        descriptions.append(f"{resource} {early:.0f} -> {late:.0f}")
        growth = late - max(early, (warm or {}).get(resource, 0))
        assert growth <= ALLOWED_GROWTH[resource], f"{name} keeps growing: {descriptions[-1]}"
    return ", ".join(descriptions)


class Drift:
    """The growth of one node's process and disk while no step disturbs its service.

    Attributes:
        growth: The total growth of each resource so far.
    """

    def __init__(self) -> None:
        self.growth = dict.fromkeys(ALLOWED_DRIFT, 0.0)
        # The latest sample, or None if it directly follows a disturbance. The node may then still
        # be taking back its share of the data.
        self._previous: Usage | None = None

    def check(self, name: str, usage: Usage, *, was_disturbed: bool) -> None:
        """Add the growth since the previous step, and require that the total is small."""
        if self._previous is not None and not was_disturbed:
            for resource, amount in usage.items():
                self.growth[resource] += amount - self._previous[resource]
                assert self.growth[resource] <= ALLOWED_DRIFT[resource], (
                    f"{name} grows while it is left alone: {resource} +{self.growth[resource]:.0f}"
                )
        self._previous = None if was_disturbed else usage
