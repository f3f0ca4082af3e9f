"""The witness's part of the lifecycle of its data directory.

The witness has no data to copy. Its ID serves as the directory's ID, and it repairs a rollback by
taking a new one, which the nodes must enroll. Like a node, it records the directory and the
position with which it has seen each node, and so reveals their outdated directories.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from secure_store.config import WitnessConfig
from secure_store.core.replication.witness import WitnessRecord
from secure_store.storage.data_dir import SERVICE, WITNESS_MEMBER
from secure_store.vendor.nodekit.formats import checked_json
from secure_store.vendor.nodekit.lifecycle.directory import DirectoryFacts, OpenDirectoryFacts
from secure_store.vendor.nodekit.lifecycle.facts import Condition, Inspection, Report
from secure_store.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from secure_store.vendor.nodekit.system import remedies
from secure_store.witness.record_file import COPY_NAME, FILE_NAME

_REVISIONS_PER_EPOCH = 1_000_000


class WitnessFacts(DirectoryFacts):
    """The facts of a witness's directory before its record is loaded."""

    def find_missing_proof(self, peers: Sequence[Report]) -> None:
        """Require no proof, because a witness copies no data."""


class OpenWitnessFacts(WitnessFacts, OpenDirectoryFacts):
    """The facts of a running witness's directory."""

    def __init__(self, lifecycle: Lifecycle, has_moved: Callable[[], bool]) -> None:
        self._lifecycle = lifecycle
        self._has_moved = has_moved

    def position(self) -> int:
        """Return the position of the latest stored record."""
        return self._lifecycle.inspection.position

    def has_moved(self) -> bool:
        """Return whether the path no longer leads to the locked directory."""
        return self._has_moved()

    def on_change(self) -> None:
        """Do nothing, because the witness reads the lifecycle's state for each request."""


def create_lifecycle(config: WitnessConfig) -> Lifecycle:
    """Return the lifecycle of the witness's directory."""
    return Lifecycle(
        config.data_dir,
        SERVICE,
        WITNESS_MEMBER,
        WitnessFacts(),
        fresh_start=remedies.fresh_start(config.data_dir, is_loopback=config.addr.is_loopback),
        require_prepared=config.require_prepared_dir,
        chooses_cluster_id=False,
    )


def describe_record(record: WitnessRecord) -> Inspection:
    """Return the condition of a directory that holds this record."""
    return Inspection(
        Condition.INTACT if record.cluster_id else Condition.EMPTY,
        record.epoch * _REVISIONS_PER_EPOCH + min(record.revision, _REVISIONS_PER_EPOCH - 1),
        directory_id=record.witness_id,
        cluster_id=record.cluster_id,
    )


def inspect_witness(data_dir: Path) -> Inspection:
    """Examine both files of the record, without changing them."""
    inspections = []
    for path in filter(Path.exists, (data_dir / FILE_NAME, data_dir / COPY_NAME)):
        try:
            record = checked_json.decode(path.read_bytes(), WitnessRecord)
        except msgspec.DecodeError as e:
            return Inspection(Condition.DAMAGED, problem=f"{path} is damaged: {e}")
        inspections.append(describe_record(record))
    return max(inspections, key=lambda each: each.position, default=Inspection(Condition.EMPTY))


def has_forgotten_promises(lifecycle: Lifecycle, record: WitnessRecord) -> bool:
    """Return whether a node has seen a later record with the same ID.

    A witness with another ID needs no such check, because the nodes rely on one ID at a time.
    """
    sightings = (peer.sightings.get(WITNESS_MEMBER) for peer in lifecycle.running_peers())
    return any(
        each.directory_id == record.witness_id and each.position > describe_record(record).position
        for each in sightings
        if each is not None
    )
