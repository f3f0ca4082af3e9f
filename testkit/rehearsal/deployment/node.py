"""One node of a service, which can move between machines."""

from dataclasses import dataclass
from pathlib import Path

from testkit.cluster import NodeProcess
from testkit.rehearsal.deployment.machines import Machines, copy_directory, erase


@dataclass(eq=False)
class Node:
    """A member of a cluster, or the secure store's witness.

    Attributes:
        id: The node's `--id`.
        machines: The pool of its service.
        machine: The index of the machine that it runs on.
        release: The checkout whose code it runs.
        has_joined: Whether it was added to a running cluster, and so starts with `--join`.
    """

    id: str
    machines: Machines
    machine: int
    release: Path
    has_joined: bool = False

    def address(self, channel: str = "http") -> str:
        """Return the `host:port` on which the node listens."""
        return self.machines.cluster.views[self.machine].bind(channel)

    @property
    def url(self) -> str:
        """The base URL for clients."""
        return f"https://{self.address()}"

    @property
    def data_dir(self) -> Path:
        """The data directory, which is the machine's whole disk."""
        return self.machines.cluster.views[self.machine].data_dir

    @property
    def process(self) -> NodeProcess:
        """The process on the node's machine."""
        return self.machines.cluster.nodes[self.machine]

    def erase_disk(self) -> None:
        """Delete the data of a stopped node."""
        erase(self.data_dir)

    def move(self, machine: int | None = None) -> None:
        """Move a stopped node, with its data, to the given machine or to any unused one."""
        old_machine, old_data_dir = self.machine, self.data_dir
        self.machine = self.machines.allocate(machine)
        copy_directory(old_data_dir, self.data_dir)
        self.machines.release(old_machine)
