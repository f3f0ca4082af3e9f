"""The descriptions of a node's own data directory and of those of its peers."""

from collections.abc import Mapping
from enum import Enum, StrEnum

import msgspec


class Condition(StrEnum):
    """The condition of the data in a directory."""

    EMPTY = "empty"  # No data of any cluster. The node has acknowledged nothing with it.
    INCOMPLETE = "incomplete"  # A copy from the peers has begun, and has not finished.
    INTACT = "intact"
    DAMAGED = "damaged"  # Files are corrupt or missing.
    OUTDATED = "outdated"  # The member has since had later data, here or in another directory.
    UNREADABLE = "unreadable"  # An error that can end by itself prevents the inspection.

    @property
    def is_current(self) -> bool:
        """Whether the node may have acknowledged writes with this data, and still has them."""
        return self in (Condition.INTACT, Condition.INCOMPLETE)

    @property
    def is_lost(self) -> bool:
        """Whether a member is known to lack its data. One that is still starting is UNREADABLE."""
        return self in (Condition.EMPTY, Condition.DAMAGED, Condition.OUTDATED)


class State(StrEnum):
    """The result of the decision about a data directory."""

    BOOTSTRAPPING = "bootstrapping"
    SERVING = "serving"
    REPAIRING = "repairing"
    WAITING = "waiting"
    REFUSED = "refused"
    RETRYING = "retrying"


class Reason(Enum):
    """The reasons not to serve that all services share. Each service has an enum with its own.

    A value is the template of the message. `me` is the node's record, and `peer` is the report that
    has caused a refusal.
    """

    STARTING = "starting"
    UNREADABLE = "The node keeps trying to read it"
    FOREIGN_CLUSTER = (
        "The data directory belongs to cluster {me.cluster_id}, but {peer.member} belongs to "
        "cluster {peer.cluster_id}. Restart the node that has the wrong directory with its own, or "
        "with an empty one if that is lost"
    )
    DUPLICATE = (
        "Another process is already connected to {peer.member} as {me.member}. Stop one of the "
        "two. A copy of a data directory must not run beside its original"
    )
    AWAITING_COPY = "The node is waiting for its peers to send the data"
    COPYING = "The node is copying the data from its peers"


class Inspection(msgspec.Struct, frozen=True):
    """The result of a service's read-only examination of its data.

    Attributes:
        condition: What the directory contains.
        position: How far the durable data reaches. It grows with every acknowledged write, and
            never decreases while the directory keeps its ID, not even after a power failure.
        problem: What is wrong or in progress, as a sentence without the final period.
        directory_id: The directory's ID, if the service stores one with its data.
        cluster_id: The cluster's ID, if the service stores one with its data.
    """

    condition: Condition
    position: int = 0
    problem: str = ""
    directory_id: str = ""
    cluster_id: str = ""


class Sighting(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The latest data with which a node has seen one of its peers."""

    directory_id: str
    run: int
    position: int
    # Whether the peer had stored this run in its history, and had written data during it.
    has_written: bool = False


class Run(msgspec.Struct, frozen=True, array_like=True):
    """One start of a node on a directory."""

    number: int  # Above that of every known earlier run, and at least the wall-clock time in ns.
    start_position: int


class History(msgspec.Struct, frozen=True):
    """The past of a directory, against which sightings are checked.

    Attributes:
        directory_id: A random ID. It changes whenever the node gives up its data.
        first_run: The run from which sightings count. What the member had before is copied from
            the peers, or an operator has accepted its loss. It is 0 for data of unknown origin.
        runs: The latest runs that had data, oldest first.
    """

    directory_id: str = ""
    first_run: int = 0
    runs: tuple[Run, ...] = ()

    def covers(self, sighting: Sighting) -> bool:
        """Return whether the directory has, or will copy, all the data that a peer has seen."""
        if sighting.run < self.first_run:
            return True
        if sighting.directory_id != self.directory_id or not self.runs:
            return False
        if sighting.run == self.runs[-1].number:
            return True
        is_unknown_run = all(run.number != sighting.run for run in self.runs)
        if sighting.has_written and is_unknown_run and sighting.run > self.runs[0].number:
            return False  # That run wrote to another copy, so the positions are not comparable.
        # The current position proves nothing, because an old copy grows too once a node runs on it.
        next_run = next((run for run in self.runs if run.number > sighting.run), self.runs[-1])
        return next_run.start_position >= sighting.position


class Report(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's description of its directory to a peer. Unknown fields are ignored.

    Attributes:
        member: The node's name.
        process: A random number that distinguishes two processes with the same name.
        cluster_id: The cluster's ID, or "" if the node has none yet.
        condition: What the directory contains.
        position: The current position.
        history: The past of the directory.
        is_stored: Whether the directory ID is durable, so that peers may record it.
        is_run_stored: Whether the last run of `history` is durable.
        has_met_peers: Whether the node has a sighting of any other member.
        members: The names of the cluster's members, as far as the node knows them.
        sightings: The node's sightings, by member.
        processes: The process to which the node has an open link, by member.
        detail: The service's own facts for proving that the node has some data.
    """

    member: str
    process: int = 0
    cluster_id: str = ""
    condition: Condition
    position: int = 0
    history: History = History()
    is_stored: bool = False
    is_run_stored: bool = False
    has_met_peers: bool = False
    members: tuple[str, ...] = ()
    sightings: Mapping[str, Sighting] = {}
    processes: Mapping[str, int] = {}
    detail: bytes = b""

    def decode_detail[T](self, detail_type: type[T]) -> T:
        """Decode `detail`. An invalid one proves nothing, so it becomes the type's defaults."""
        try:
            return msgspec.msgpack.decode(self.detail, type=detail_type)
        except msgspec.DecodeError:
            return detail_type()

    def is_foreign_to(self, cluster_id: str) -> bool:
        """Return whether the sender is known to belong to a cluster other than the given one."""
        return bool(cluster_id) and self.cluster_id not in ("", cluster_id)


class DirectoryStatus(msgspec.Struct, frozen=True):
    """The state of the node's data directory.

    Attributes:
        state: `bootstrapping`, `serving`, `repairing`, `waiting`, `refused` or `retrying`.
            Example: "serving"
        cluster_id: The ID of the cluster, or null until the members have agreed on one.
            Example: "5f0c7d1e9a3b4c62"
        directory_id: The ID of the directory, which changes with each repair.
            Example: "b81e44a07c2d9f35"
        position: How far the data in this directory reaches. Example: 42
    """

    state: str
    cluster_id: str | None
    directory_id: str
    position: int
