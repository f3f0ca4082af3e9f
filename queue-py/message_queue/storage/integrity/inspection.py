"""The read-only examination of a data directory, which precedes every start."""

from collections.abc import Collection
from pathlib import Path
from typing import Final

from message_queue.core.messages import ReplicaStatus
from message_queue.storage.integrity.anchors import LOG_DIRECTORY, read_last_run_segment
from message_queue.storage.recovery import RecoveryResult, read_log
from message_queue.storage.segments import log_position, segment_path
from message_queue.vendor.nodekit.lifecycle.facts import Condition, Inspection
from message_queue.vendor.nodekit.lifecycle.record import read_record

MAX_NAMED_FILES: Final = 3


def inspect_log(directory: Path, partitions: Collection[int]) -> tuple[Inspection, RecoveryResult]:
    """Examine the log in a data directory, whose node must store `partitions`. This blocks.

    Returns:
        The verdict, and the replayed content, which spares the start a second replay.

    Raises:
        OSError: An error that does not indicate damage prevents reading.
    """
    recovered = read_log(directory / LOG_DIRECTORY, read_last_run_segment(directory))
    states, record = recovered.states, read_record(directory)
    has_data = any(state.sealed or state.is_complete for state in states.values())
    voters = {p for p, state in states.items() if state.status is ReplicaStatus.VOTER}
    # Damage costs nothing if later records have replaced everything that it can have destroyed.
    is_affected = recovered.damaged and not recovered.checkpointed.issuperset(partitions)
    if recovered.withdrawn or is_affected:
        condition, problem = Condition.DAMAGED, _describe_damage(directory, recovered)
    elif not has_data and not (recovered.sizes and record and record.history.runs):
        condition, problem = Condition.EMPTY, ""
    elif remaining := len(set(partitions) - voters):
        condition, problem = Condition.INCOMPLETE, describe_repair(remaining)
    else:
        condition, problem = Condition.INTACT, ""
    return Inspection(condition, log_position(recovered.sizes), problem), recovered


def describe_repair(remaining: int) -> str:
    """Describe a directory in which some partitions do not count toward majorities yet."""
    return f"The data directory is not complete yet. Partitions left to copy: {remaining}"


def describe_segments(directory: Path, numbers: Collection[int], problem: str) -> str:
    """Name the first segments of a data directory that have a problem, such as "is missing"."""
    paths = [segment_path(directory / LOG_DIRECTORY, number) for number in sorted(numbers)]
    text = ", ".join(f"{path} {problem}" for path in paths[:MAX_NAMED_FILES])
    return text if len(paths) <= MAX_NAMED_FILES else f"{text} ({len(paths)} files in total)"


def _describe_damage(directory: Path, recovered: RecoveryResult) -> str:
    corrupt = recovered.damaged.keys() - recovered.missing
    problems = (
        describe_segments(directory, recovered.missing, "is missing"),
        describe_segments(directory, corrupt, "has damaged records"),
    )
    return ", ".join(filter(None, problems)) or f"{directory / LOG_DIRECTORY} has lost records"
