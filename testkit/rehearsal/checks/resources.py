"""The check that memory, file descriptors, threads and disk use stay level.

A node's memory and connections depend on the data that it serves. With `--preload`, the growth of
its process therefore counts only above the level of the service's largest node after the missed
writes. The same applies to the cache's disks, because its files stay larger after a failover.

With `--preload`, the disk check can fail without a leak if the queue is restored early in the run,
as with seed 625. A restored node uses 39 MiB, whereas its replacement uses 62 to 64 MiB.
"""

from __future__ import annotations

import mmap
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final

from testkit.supervisor import children

Usage = Mapping[str, float]

# Pools of threads and connections fill on demand, and logs grow until their first compaction.
ALLOWED_GROWTH: Final = {"memory MiB": 24, "descriptors": 16, "threads": 8, "disk MiB": 24}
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

    `warm` is what a node has needed to serve and copy the preloaded data. A restarted node has
    empty caches and may own nothing, so its return to that level does not count as growth.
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
