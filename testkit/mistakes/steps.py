"""The steps of a scenario. They are plain data, and their `repr` can be pasted into a test.

Every sequence is valid. A step skips the nodes to which it does not apply.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Final

type Nodes = tuple[int, ...]
"""Indexes into `Adapter.machines`."""

NOTICE_S: Final = 2.5
"""The time in which a node must notice a deleted file, or learn and save a peer's position."""


class _Choice(Enum):
    def __repr__(self) -> str:
        return str(self)


class Source(_Choice):
    """A substitute for a node's data directory."""

    EMPTY = "the empty mount point of a missing volume"
    WRONG_PATH = "no directory"
    OLD_COPY = "the files of the latest `TakeCopy`, with new inodes"
    SNAPSHOT = "the files of the latest `TakeCopy`, with their original inodes"
    OTHER_MEMBER = "the directory of the next member"
    OTHER_CLUSTER = "the node's directory from before `NewCluster`"


class Harm(_Choice):
    """A kind of harm to files. Only `COMPRESS` can be undone."""

    COMPRESS = "gzip replaces the files"
    DELETE = "the files are deleted"
    FLIP_BIT = "one bit of the largest file changes"
    ZERO_BLOCK = "one block of the largest file is zeroed"


@dataclass(frozen=True)
class Write:
    """Writes to half of the keys through the running nodes, followed by a pause."""

    pause_s: float = NOTICE_S


@dataclass(frozen=True)
class Wait:
    """A pause."""

    pause_s: float


@dataclass(frozen=True)
class Start:
    """A simultaneous start of nodes, followed by a pause."""

    nodes: Nodes
    pause_s: float = NOTICE_S


@dataclass(frozen=True)
class Stop:
    """A simultaneous SIGTERM."""

    nodes: Nodes


@dataclass(frozen=True)
class Kill:
    """A simultaneous SIGKILL."""

    nodes: Nodes


@dataclass(frozen=True)
class TakeCopy:
    """An atomic copy of the directories of running or stopped nodes, for one later `Mount`."""

    nodes: Nodes


@dataclass(frozen=True)
class Mount:
    """A substitute for each node's directory, until `Undo`. Running nodes are killed first."""

    nodes: Nodes
    source: Source


@dataclass(frozen=True)
class HarmFiles:
    """Harm to the files of running or stopped nodes that match a glob pattern."""

    nodes: Nodes
    harm: Harm
    pattern: str


@dataclass(frozen=True)
class DeleteAll:
    """The deletion of everything in the directories of running or stopped nodes."""

    nodes: Nodes


@dataclass(frozen=True)
class ReplaceDisks:
    """A rolling replacement of disks in a healthy cluster, as fast as `is_safe_to_stop` allows."""

    nodes: Nodes


@dataclass(frozen=True)
class Clone:
    """A clone of a healthy cluster's machine, which runs at another address during some writes."""

    node: int


@dataclass(frozen=True)
class Special:
    """One of `Adapter.special_steps`, such as an interrupted join. It lasts until `Undo`."""

    nodes: Nodes
    name: str


@dataclass(frozen=True)
class Undo:
    """The correction of the nodes' reversible mistakes. A node whose files change is stopped."""

    nodes: Nodes


@dataclass(frozen=True)
class NewCluster:
    """A new cluster with the same flags. The old directories become `Source.OTHER_CLUSTER`."""


type Step = (
    Write
    | Wait
    | Start
    | Stop
    | Kill
    | TakeCopy
    | Mount
    | HarmFiles
    | DeleteAll
    | ReplaceDisks
    | Clone
    | Special
    | Undo
    | NewCluster
)


@dataclass(frozen=True)
class Scenario:
    """Everything that determines a run.

    Attributes:
        layout: A key of `Adapter.layouts`.
        steps: What happens between the first writes and the recovery.
        is_prepared: Whether the nodes run with `--require_prepared_dir`.
        seed: The seed for the simulation's delays and for the positions of damage.
    """

    layout: str
    steps: tuple[Step, ...]
    is_prepared: bool = False
    seed: int = 0

    def __str__(self) -> str:
        steps = "".join(f"    {step},\n" for step in self.steps)
        options = f"is_prepared={self.is_prepared}, seed={self.seed}"
        return f"Scenario({self.layout!r}, (\n{steps}), {options})"
