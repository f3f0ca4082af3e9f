"""The description of a fault, which is one row of a table."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Literal

from testkit.cluster import Cluster
from testkit.cluster.disks import SyncDelays


@dataclass(frozen=True, slots=True)
class Target:
    """The cluster and the nodes to which a fault is applied.

    Attributes:
        cluster: The running cluster.
        main: The index of the main node.
        other: The index of another node.
        victim: The one of them whose disk fails.
        sync_delays: The delays of the nodes' syncs, or None for a network fault.
        data_files: Patterns for the files in a data directory that hold the users' data.
    """

    cluster: Cluster
    main: int
    other: int
    victim: int
    sync_delays: SyncDelays | None
    data_files: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Fault:
    """One row of a table.

    Attributes:
        title: The row's heading.
        apply: Returns a context in which the fault lasts.
        disk: The node whose disk fails, or None for a network fault.
        needs_small_disk: Whether that node's data directory must be a small file system.
    """

    title: str
    apply: Callable[[Target], AbstractAsyncContextManager[None]]
    disk: Literal["main", "other"] | None = None
    needs_small_disk: bool = False
