"""The rules by which the other replicas take over from a node whose disk is impaired.

Heartbeats carry each node's `DiskState`. An impaired node is *dispensable* for a partition if
replicas with working disks form a majority. While it is dispensable:

* It hands the partition over, and lets the other replicas go first in elections.
* The leader sends it no records, which would only fill its memory or its last free space.

If it is not dispensable, nothing changes hands, and a full disk makes the leader reject new
messages. No safety property depends on these rules.
"""

from collections.abc import Collection
from typing import Final

from message_queue.core.messages import DiskState
from message_queue.core.replication.step import Quorum, Step

_SUBSTITUTE_DISKS: Final = {
    # Only clearly faster disks replace a stalled one, so uniformly slow disks cause no handover.
    DiskState.STALLED: (DiskState.HEALTHY,),
    DiskState.FAILING: (DiskState.HEALTHY, DiskState.SLOW),
    DiskState.FULL: (DiskState.HEALTHY, DiskState.SLOW),
    DiskState.EXHAUSTED: (DiskState.HEALTHY, DiskState.SLOW, DiskState.FULL),
}
"""For each impaired state, the states of the disks that can take over."""


def find_substitutes(
    step: Step, quorum: Quorum, node: int, excluded: Collection[int] = ()
) -> list[int]:
    """Return the replicas that make an impaired node dispensable, in order of preference.

    The result is empty if the node is not impaired or not dispensable.
    """
    disk = step.disk_of(node)
    if not disk.is_impaired:
        return []
    substitutes = [
        other
        for other in _running_nodes(step, quorum)
        if step.disk_of(other) in _SUBSTITUTE_DISKS[disk] and other not in excluded
    ]
    return substitutes if quorum.has_majority(substitutes) else []


def find_blocking_disk(step: Step, quorum: Quorum) -> DiskState | None:
    """Return the state of a disk that prevents a majority from storing new messages, if any."""
    disks = {node: step.disk_of(node) for node in _running_nodes(step, quorum)}
    writable = [node for node, disk in disks.items() if disk <= DiskState.STALLED]
    if len(writable) == len(disks) or quorum.has_majority(writable):
        return None
    return max(disks.values())


def _running_nodes(step: Step, quorum: Quorum) -> list[int]:
    return [node for node in quorum.nodes if node == step.me or step.is_up(node)]
