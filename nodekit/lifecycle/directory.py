"""The interface through which a service describes its data directory to the lifecycle.

A service has a closed form, which takes its facts from the latest inspection, and an open form,
which takes them from the running node. `Lifecycle.open` and `Lifecycle.close` switch between them.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from enum import Enum

from .facts import Reason, Report


class DirectoryFacts(ABC):
    """A service's facts about its data directory, and its rule for a repair.

    The lifecycle reads the facts for each decision. Call `Lifecycle.refresh` after one has changed.
    """

    def may_bootstrap(self) -> bool:
        """Return whether the node may form a new cluster if its directory is empty."""
        return True

    def members(self) -> Collection[str]:
        """Return the names of all members, with "" for one whose name is not known yet."""
        return ()

    def detail(self) -> bytes:
        """Return `Report.detail`."""
        return b""

    def find_rollback(self, peer: Report) -> str | None:
        """Describe the problem if a running peer's `detail` shows that this directory is outdated.

        A service may know that before any sighting does.
        """
        return None

    @abstractmethod
    def find_missing_proof(self, peers: Sequence[Report]) -> Enum | None:
        """Return why the node must wait, as a member of `Reason` or of the service's own enum.

        The result is None if the running peers have everything that this member has acknowledged.
        """

    def repair_status(self) -> Enum:
        """Return what a node that may repair its directory is doing. This decides nothing.

        A proof only permits the copy. Return `Reason.COPYING` only while a peer is sending data,
        and otherwise the reason why none is.
        """
        return Reason.AWAITING_COPY

    def explain(self, reason: Enum) -> str:
        """Return the cause and the remedy for a member of the service's own enum."""
        return str(reason.value)


class OpenDirectoryFacts(DirectoryFacts):
    """The facts of a locked directory whose storage is open."""

    @abstractmethod
    def position(self) -> int:
        """Return the position of the durable data. See `Inspection.position`."""

    @abstractmethod
    def has_moved(self) -> bool:
        """Return the result of `DataDir.has_moved`. This method is called in a worker thread."""

    @abstractmethod
    def on_change(self) -> None:
        """React to a new `Lifecycle.state` or `Lifecycle.condition`.

        If a handshake is the cause, the call precedes that link's first message.
        """
