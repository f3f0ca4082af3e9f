"""The display of the pair's nodes and messages for `--step` and `--html`."""

from typing import Any

from store_support.sim_witness import SimWitness
from testkit.visualize import Box, Message, Row, format_fields

LEGEND = (
    "The columns show the sequence numbers of the last appended, last durable and last readable "
    "record. While the nodes are in step, the primary acknowledges only writes that the replica "
    "has."
)
# Payloads, and identifiers that mean nothing to a reader.
HIDDEN_FIELDS = (
    "connection",
    "records",
    "rows",
    "hash",
    "sent_ms",
    "cluster_id",
    "log_id",
    "witness_id",
    "reachable_witness_id",
)


def node_row(node: Any) -> Row:
    """Return the table row that shows a node's role, epoch and log positions."""
    if isinstance(node, SimWitness):
        record = node.state.record
        return {
            "state": (Box("witness", 0),),
            "epoch": str(record.epoch),
            **dict.fromkeys(("appended", "on disk", "visible"), ""),
            "in step": "yes" if record.replica_id else "no",
        }
    state = node.state
    durable = state.durable
    in_step = durable.in_step if state.is_primary else durable.confirmed_in_step
    return {
        "state": (Box(durable.role.name.lower(), 3 if state.is_primary else 0),),
        "epoch": str(durable.epoch),
        "appended": str(state.last.seq),
        "on disk": str(state.durable_seq),
        "visible": str(state.visible_seq),
        "in step": "yes" if in_step else "no",
    }


def message(source: str, target: str, sent: Any) -> Message:
    """Describe a simulated packet for display."""
    sent = getattr(sent, "message", sent)  # Unwrap a stream segment.
    detail = format_fields(sent, *HIDDEN_FIELDS)
    if records := getattr(sent, "records", ()):
        detail = f"{records[0].seq} to {records[-1].seq}, {detail}".removesuffix(", ")
    return Message(source, target, type(sent).__name__, detail)
