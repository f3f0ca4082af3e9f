"""The interface between the shared checker and one service.

An adapter should use only HTTP, commands and files, so that it also runs on a release's source.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

from testkit.mistakes.steps import Nodes, Scenario
from testkit.sim.machines import Machine

VALUE_FORMAT: Final = "value-{:05}-end"
_VALUE_PATTERN: Final = re.compile(rb"value-\d{5}-end")


@dataclass(frozen=True)
class Layout:
    """The shape of a cluster.

    Attributes:
        size: The number of machines, including a witness.
        copies: How many nodes of a healthy cluster have stored a write when it is acknowledged.
        witness: The index of the machine that stores no values and serves no clients, if any.
        weight: How often the generator chooses this layout, relative to the others.
    """

    size: int
    copies: int
    witness: int | None = None
    weight: int = 1


class Adapter(ABC):
    """One service's simulated cluster, as its clients and its operator see it.

    Attributes:
        layouts: The shapes of clusters, by name.
        file_patterns: Glob patterns for `HarmFiles`, relative to a data directory.
        special_steps: The names that `apply_special` accepts.
        keys: The keys to write. There must be enough for every node to store some.
        overwrites: Whether a write replaces the key's value. Otherwise it adds a value.
        has_independent_files: Whether a compressed file can be put back although the node has
            replaced others.
        superseding_steps: The special steps during which a node can be repaired onto other files.
        anchor_name: The file by whose inode a node recognizes a copy, which its peers must confirm.
        has_sole_holders: Whether a majority that lacks some keys serves the others without making
            new copies. Each of its nodes is then needed until the missing ones have caught up.
        min_salvaged_share: How many of the values that are still in corrupted files must be
            readable after the loss has been accepted.
        merges_replicas: Whether the values in an intact directory survive an accepted or reported
            loss on other nodes.
        machines: The members. A node that refuses to start must exit instead of raising.
    """

    layouts: ClassVar[Mapping[str, Layout]]
    file_patterns: ClassVar[Sequence[str]]
    special_steps: ClassVar[Sequence[str]] = ()
    keys: ClassVar[Sequence[str]] = tuple(f"key{number}" for number in range(8))
    overwrites: ClassVar[bool] = True
    has_independent_files: ClassVar[bool] = False
    superseding_steps: ClassVar[tuple[str, ...]] = ()
    anchor_name: ClassVar[str] = ""
    has_sole_holders: ClassVar[bool] = False
    min_salvaged_share: ClassVar[float] = 0.5
    merges_replicas: ClassVar[bool] = False

    def __init__(self, scenario: Scenario, machines: Sequence[Machine]) -> None:
        self.scenario = scenario
        self.removed_nodes: set[int] = set()  # Those that a special step has taken out.
        self.layout = self.layouts[scenario.layout]
        self.machines = machines

    @classmethod
    @abstractmethod
    def simulate(
        cls, scenario: Scenario, root: Path, script: Callable[[Adapter], Awaitable[None]]
    ) -> None:
        """Run `script` in virtual time, with an adapter whose machines are not started yet."""

    async def form_cluster(self) -> None:
        """Start a new cluster on new directories. Forget any special step of an earlier cluster."""
        for machine in self.machines:
            machine.start()

    # --- Clients ---

    @abstractmethod
    async def find_unready_reason(self, machine: Machine) -> object:
        """Return None if `/readyz` responds with 200, and otherwise anything that explains why."""

    @abstractmethod
    async def write(self, machine: Machine, key: str, value: str) -> bool:
        """Try one write with a timeout, and return whether it was acknowledged.

        Like `read`, this follows a redirect to the leader, and asserts that the status is expected.
        """

    @abstractmethod
    async def read(self, machine: Machine, key: str) -> Collection[str] | None:
        """Return the key's values, which are empty for 404, or None if the node is unavailable."""

    # --- The service's rules ---

    def can_bootstrap(self, nodes: Set[int]) -> bool:
        """Return whether these nodes form a cluster if they are empty and reach no other node."""
        return len(nodes) == self.layout.size

    def may_serve(self, nodes: Set[int]) -> bool:
        """Return whether these nodes might serve any key without the others."""
        return 2 * len(nodes) > self.layout.size

    def may_serve_new_cluster(self, nodes: Set[int]) -> bool:
        """Return the same for a cluster that has never had all of its members."""
        return self.may_serve(nodes)

    def must_serve(self, nodes: Set[int]) -> bool:
        """Return whether these intact nodes must serve all keys, whatever the others do."""
        return 2 * len(nodes) > self.layout.size

    # --- The operator's tools ---

    @abstractmethod
    async def prepare(self, machine: Machine) -> None:
        """Run `doctor --prepare` for a stopped node, whose directory is empty or missing."""

    @abstractmethod
    async def accept_data_loss(self) -> None:
        """Stop the nodes whose messages name `doctor --accept_data_loss`, and run it for them.

        The caller starts the nodes again, and repeats the call if the cluster still does not serve.
        """

    async def apply_remedies(self) -> None:  # noqa: B027 - optional
        """Apply the remedies that the nodes name and that lose nothing, such as a promotion."""

    async def reports_loss(self) -> bool:
        """Return whether a node has continued by itself after a loss, and reports that."""
        return False

    @abstractmethod
    async def is_safe_to_stop(self, machine: Machine) -> bool:
        """Return the verdict of `status --safe_to_stop`."""

    # --- Mistakes and files ---

    @abstractmethod
    def create_clone(self, machine: Machine) -> Machine:
        """Return a stopped machine that runs the same member at another address."""

    async def apply_special(self, name: str, nodes: Nodes) -> None:
        """Make one of the mistakes in `special_steps`. Any node may be running or stopped."""
        raise NotImplementedError(name)

    async def undo_special(self, name: str, nodes: Nodes) -> bool:
        """Try to correct such a mistake. The recovery repeats the call until it returns True."""
        raise NotImplementedError(name)

    def keep_inodes(self, original: Path, copy: Path) -> None:  # noqa: B027 - optional
        """Update the inode numbers that are recorded in `copy`, so that it passes as `original`."""

    def find_values(self, directory: Path) -> set[str]:
        """Return the values in all files below a directory. This default finds only plain text."""
        contents = (path.read_bytes() for path in directory.rglob("*") if path.is_file())
        return {value.decode() for content in contents for value in _VALUE_PATTERN.findall(content)}
