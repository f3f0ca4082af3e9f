"""The acceptance of a loss, which makes the intact records of a log its complete content.

A salvage appends one checkpoint for each partition. The damaged segments stay, until the node's
compaction moves them to `quarantine/`. The replicas become complete, but not voters. They therefore
copy from a leader if one exists, and otherwise merge their records with all other replicas.
"""

from pathlib import Path
from typing import Final

from message_queue.core.messages import Membership, WithdrawRecord
from message_queue.core.placement.membership import placement
from message_queue.core.replication import PartitionState
from message_queue.storage import extent
from message_queue.storage.integrity.anchors import LOG_DIRECTORY, read_last_run_segment
from message_queue.storage.records import encode
from message_queue.storage.recovery import ALL_PARTITIONS, RecoveryResult, prepare_log, read_log
from message_queue.storage.segments import HEADER, encode_frame, read_readable_parts, segment_path
from message_queue.storage.snapshot import snapshot_path
from message_queue.vendor.nodekit.system import files

LOSS_FILE: Final = "data-loss.txt"
"""Describes a loss after which the node has continued by itself, until an operator accepts it."""


def read_salvageable(directory: Path) -> RecoveryResult:
    """Return what `salvage` would keep of a data directory, without changing anything."""
    return read_log(directory / LOG_DIRECTORY, read_last_run_segment(directory), salvages=True)


def salvage(directory: Path, ring: Membership | None) -> int:
    """Accept the loss in a locked data directory, and return the number of stored records left.

    `ring` supplies the replicas of partitions whose seals are lost. None means the initial ring.
    """
    recovered, log_directory = read_salvageable(directory), directory / LOG_DIRECTORY
    files.create_directory(log_directory)
    prepare_log(log_directory, recovered)
    replicas = placement(ring) if ring is not None else {}
    frames = [HEADER]
    for partition in ALL_PARTITIONS:
        state = recovered.states.get(partition) or PartitionState(partition)
        state.apply(WithdrawRecord(partition, (), is_complete=True))
        if state.sealed and not state.replicas:
            state.replicas = replicas.get(partition, ())
        frames.append(encode_frame(encode(state.checkpoint())))
    files.write_durably(segment_path(log_directory, recovered.last_segment + 1), b"".join(frames))
    if recovered.has_unusable_snapshot:
        files.unlink(snapshot_path(log_directory), missing_ok=True)
    extent.unlist(log_directory, recovered.missing)
    return recovered.index.count()


def record_loss(directory: Path, problem: str) -> None:
    """Store the description of a loss that no operator has accepted yet."""
    files.write_durably(directory / LOSS_FILE, problem.encode(errors="replace"))


def read_loss(directory: Path) -> str:
    """Return the description that `record_loss` has stored, or ""."""
    return read_readable_parts(directory / LOSS_FILE).decode(errors="replace")
