"""Rendering of the cache's nodes and messages for the visualizer (`--step` and `--html`)."""

from collections.abc import Mapping
from typing import Any

from cache_support.scripted_network import is_heartbeat
from mesi_cache.core.machine import Machine
from mesi_cache.core.messages import Fetch, GetM, Grant, OwnerWrite, Relay, RenewAck, Replicate
from mesi_cache.core.records import Record
from mesi_cache.core.replication_messages import Accept, Accepted, Prepare, Promise, ViewChosen
from mesi_cache.node import explain
from testkit.visualize import Box, Message, Row, format_fields

LEGEND = (
    "A line is Modified, Exclusive, Shared or Invalid. Each key has a home, whose directory "
    "lists the copies. The directory does not distinguish E from M."
)
# The visualizer's color index for each MESI state.
TONES = {"M": 7, "E": 3, "S": 1, "I": 0}
TRANSIENT_LABELS = {
    "IS_D": "reading",
    "IS_D_I": "overtaken",
    "IM_D": "writing",
    "SM_D": "upgrading",
}


def _format_value(value: bytes | None) -> str:
    return "nothing" if value is None else value.decode(errors="replace")


def _render_line(machine: Machine, key: str, now_ms: float) -> tuple[Box, ...]:
    """Render a node's copy of `key`: its MESI state, its value and any pending transition."""
    line = machine.cache.table.get(key)
    if line is None:
        return (Box("I"),)
    state = str(line.state)
    letter = explain.mesi_letter(state)
    boxes = [Box(letter, TONES[letter])]
    if letter != "I":
        boxes.append(Box(_format_value(line.record.value)))
        if not line.is_valid(now_ms):
            boxes.append(Box("lease expired", solid=False))
    if state != letter:
        boxes.append(Box(TRANSIENT_LABELS.get(state, "evicting"), solid=False))
    return tuple(boxes)


def row(machine: Machine, keys: Mapping[str, str], now_ms: float) -> Row:
    """Render one node's lines and directory. `keys` maps each key to its display name."""
    directory = []
    for key, label in keys.items():
        if entry := machine.directory.entries.get(key):
            holders = " ".join(sorted(entry.copies))
            shared = all(copy.state == "S" for copy in entry.copies.values())
            holders_text = (
                f"{'shared' if shared else 'owned'} by {holders}" if holders else "no copies"
            )
            parts = [f"{label} = {_format_value(entry.record.value)}", holders_text]
            if entry.awaiting_ack:
                parts.append(f"waiting for {' '.join(entry.awaiting_ack)}")
            if entry.queue:
                parts.append(f"next: {' '.join(entry.queue)}")
            directory.append(", ".join(parts))
    lines = {f"line {label}": _render_line(machine, key, now_ms) for key, label in keys.items()}
    return {**lines, "directory": "; ".join(directory)}


def replication_row(
    machine: Machine, key: str, records: Mapping[str, Record], now_ms: float
) -> Row:
    """Render a node's role for `key` in a cluster with backups, and the value that it stores."""
    name = machine.settings.me
    holders, learners = machine.replication.placement.roles(key)
    if name == holders[0]:
        is_serving = machine.can_serve_as_home(now_ms)
        role = Box("home", 3) if is_serving else Box("home, waiting", 6, solid=False)
    elif name in holders:
        role = Box("backup", 5)
    else:
        role = Box("learner", 2) if name in learners else Box("cache only")
    return {
        "state": (role,),
        "view": str(machine.replication.view.number),
        "stored": _format_value(records[key].value) if key in records else "",
    }


def node_row(node: Any) -> Row:
    """Render a simulated node."""
    machine = node.machine
    keys = sorted({*machine.cache.table, *machine.directory.entries})
    return row(machine, {key: key for key in keys}, node.now_ms)


def described(source: str, target: str, payload: Any, keys: Mapping[str, str]) -> Message:
    """Render a message. `keys` maps each key to its display name."""
    key = keys.get(payload.key, payload.key) if hasattr(payload, "key") else ""
    match payload:
        case Grant():
            detail = f"{key} = {_format_value(payload.value)} in state {payload.state}"
        case OwnerWrite():
            detail = f"{key} = {_format_value(payload.value)}"
        case GetM():
            detail = f"{key}, to {type(payload.operation).__name__.lower()}"
        case Fetch():
            detail = f"{key}, keep {'a shared copy' if payload.keep else 'no copy'}"
        case RenewAck(pending=pending) if pending:
            labels = (described(source, target, item, keys).label for item in pending)
            detail = f"repeats {'; '.join(labels)}"
        case Relay(message=relayed):
            detail = described(source, target, relayed, keys).label
        case Replicate(entries=entries):
            detail = ", ".join(
                f"{keys.get(entry.key, entry.key)} = {_format_value(entry.record.value)}"
                for entry in entries
                if entry.record
            )
        case Prepare() | Promise() | Accepted():
            round_number, proposer = payload.ballot
            detail = f"view {payload.view_number}, ballot {round_number} of {proposer}"
        case Accept(view=view) | ViewChosen(view=view):
            detail = f"view {view.number} with {' '.join(view.running)}"
        case _ if hasattr(payload, "view_number"):
            detail = f"view {payload.view_number}"
        case _:
            detail = key or format_fields(
                payload, "request_id", "members_version", "incarnation", "sent_ms"
            )
    kind = type(payload).__name__
    return Message(source, target, kind, detail, is_heartbeat(payload), label=f"{kind} {detail}")


def message(source: str, target: str, sent: tuple[int, Any]) -> Message:
    """Render a message of the simulation, which is paired with its sender's epoch."""
    return described(source, target, sent[1], {})
