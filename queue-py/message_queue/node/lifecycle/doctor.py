"""The queue's examination and salvage for the `doctor` command."""

from functools import partial
from pathlib import Path

from msgspec.structs import replace

from message_queue.core.messages import RING_PARTITION
from message_queue.core.placement.proof import required_partitions
from message_queue.node.lifecycle.directory import SERVICE, format_accept_command
from message_queue.storage.integrity.inspection import inspect_log
from message_queue.storage.integrity.metadata_repair import read_intact_metadata
from message_queue.storage.integrity.salvage import LOSS_FILE, read_loss, read_salvageable, salvage
from message_queue.vendor.nodekit.lifecycle.doctor import Findings, run_doctor
from message_queue.vendor.nodekit.lifecycle.facts import Condition
from message_queue.vendor.nodekit.system.files import unlink


def run(directory: Path, *, prepare: str | None = None, accept_data_loss: bool = False) -> int:
    """Run `doctor`, and return its exit code."""
    return run_doctor(
        directory,
        SERVICE,
        examine=partial(_examine, directory),
        salvage=partial(_salvage, directory),
        prepare=prepare,
        accept_data_loss=accept_data_loss,
    )


def _examine(directory: Path) -> Findings:
    identity, ring = read_intact_metadata(directory)
    # The initial ring is not stored. Every member has at least the ring's own partition.
    partitions = required_partitions(ring, identity.position) if identity and ring else None
    inspection, recovered = inspect_log(directory, partitions or [RING_PARTITION])
    member = identity.node_id if identity else ""
    if inspection.condition is Condition.DAMAGED:
        lost_bytes = sum(
            end - start for spans in recovered.damaged.values() for start, end in spans
        )
        loss = (
            f"keeps {_describe(read_salvageable(directory).index.count())}, and loses the "
            f"records in at least {lost_bytes} bytes, unless another replica has them"
        )
        return Findings(inspection, member, loss)
    if problem := read_loss(directory):
        return Findings(
            replace(inspection, problem=f"The node has continued after a loss: {problem}"),
            member,
            next_step=f"Run {format_accept_command(directory)} to end the node's warning.",
        )
    return Findings(inspection, member)


def _salvage(directory: Path) -> str:
    count = salvage(directory, read_intact_metadata(directory)[1])
    unlink(directory / LOSS_FILE, missing_ok=True)
    return f"{_describe(count)}. Start all nodes, so that they merge their records."


def _describe(count: int) -> str:
    return f"{count} messages and deduplication marks"
