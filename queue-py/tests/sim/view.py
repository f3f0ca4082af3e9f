"""Rendering of the queue's nodes and messages for `--step` and `--html` (testkit/visualize)."""

from typing import Any

from message_queue.core.messages import (
    RING_PARTITION,
    Append,
    Heartbeat,
    HeartbeatReply,
    PeerMessage,
    Pull,
)
from message_queue.core.replication import Replicator
from queue_support.peer_frame import Frame
from testkit.visualize import Box, Message, Row, format_fields

LEGEND = (
    "A partition's leader (its owner) serves only while a majority renews its lease. An epoch is "
    "one term of one leader. Heartbeats are hidden by default."
)


def role(core: Replicator, partition: int, now_ms: int) -> Box:
    """Describe a node's role in a partition. The number passed to `Box` selects its color."""
    replica = core.replicas.get(partition)
    if replica is None:
        return Box("no replica")
    if core.may_serve(partition, now_ms):
        return Box("leader", 3)
    if replica.leadership is not None:
        return Box("leader, not serving", 6, solid=False)
    if replica.election is not None:
        return Box("candidate", 2)
    return Box("follower" if replica.state.status.name == "VOTER" else "not a voter")


def node_row(node: Any) -> Row:
    """Describe a node's state in every partition."""
    core = node.core
    if core is None:
        return {"state": "starting"}
    return {
        "ring" if partition == RING_PARTITION else f"partition {partition}": (
            role(core, partition, node.host.now_ms()),
            Box(f"epoch {replica.state.current_epoch}, holds {len(replica.state.held)}"),
        )
        for partition, replica in sorted(core.replicas.items())
    }


def _detail(peer_message: PeerMessage) -> str:
    detail = format_fields(
        peer_message, "summary", "entries", "copies", "leases", "nonce", "beat", "status", "wanted"
    )
    if isinstance(peer_message, Append):
        detail += "".join(
            f", {type(item).__name__} {item.seq}" for item in peer_message.entries[:4]
        )
    if isinstance(peer_message, Pull):
        detail += "".join(
            f", Put {first} to {last} of epoch {epoch}"
            for epoch, first, last in peer_message.wanted[:4]
        )
    if getattr(peer_message, "granted", None) is False:
        detail += ", refused"
    return detail


def message(source: str, target: str, frame: Frame) -> Message:
    """Describe a frame. A frame that holds only heartbeats is marked as routine."""
    significant = [
        item for item in frame.messages if not isinstance(item, Heartbeat | HeartbeatReply)
    ]
    shown = significant or frame.messages
    kinds = "+".join(dict.fromkeys(type(item).__name__ for item in shown))
    detail = "; ".join(map(_detail, significant[:3]))
    if len(significant) > 3:
        detail += f" and {len(significant) - 3} more"
    return Message(source, target, kinds, detail, routine=not significant)
