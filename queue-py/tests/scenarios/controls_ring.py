"""The playground's controls for the hash ring. See `testkit.playground`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from message_queue.core.placement.membership import ChangeRejected, dismiss
from testkit.playground.protocol import Control, Protocol
from testkit.sim.loading import load

show = load(str(Path(__file__).with_name("show_ring.py")))
MAX_MEMBERS = 6  # More rows would push the explanation off a laptop's screen.
VIRTUAL_NODES = (1, 4, 128)  # The last one is the default of a real cluster.
QUEUES = [
    *("alerts", "audit", "chat", "emails", "events", "exports", "invoices", "logs"),
    *("metrics", "orders", "payments", "refunds", "reports", "search", "signups", "videos"),
]


def list_controls(player: Any) -> Iterator[Control]:
    ring = player.membership
    if len(ring.members) < MAX_MEMBERS:
        yield Control("cluster", (), "Add a node", ["add"])
    for _, member in ring.members:
        if not isinstance(dismiss(ring, member.addr), ChangeRejected):
            yield Control("node", (member.addr,), "Remove", ["remove", member.addr])
    for count in VIRTUAL_NODES:
        step, is_selected = ["virtual_nodes", count], count == ring.virtual_nodes
        yield Control("setting", (), str(count), step, "Virtual nodes", is_selected)


PROTOCOL = Protocol(
    title="Hash ring",
    tasks=(
        "Each queue belongs to the node with the next point clockwise. Click [Add a node]. How "
        "many queues move, and does any of them move between two old nodes? Then click "
        "[Remove: nodeB]. Which queues move now?",
        "Virtual nodes give each node several points. Click [Start over] and [Virtual nodes: 1], "
        "and compare the numbers of partitions that the nodes lead. Are they more even after "
        "[Virtual nodes: 128]?",
    ),
    scenario={
        "subject": "ring",
        "config": {"nodes": 3, "virtual_nodes": 4, "copies": 3, "queues": QUEUES},
        "steps": [],
    },
    start=show.Player,
    list_controls=list_controls,
)
