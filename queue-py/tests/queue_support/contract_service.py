"""The queue as the shared contract checks in testkit start and call it."""

from __future__ import annotations

from pathlib import Path

from testkit import contract
from testkit.cluster import NodeView

FOLDER = Path(__file__).resolve().parents[2]


def flags(view: NodeView) -> list[str]:
    return [
        f"--id=node{view.index}",
        f"--addr={view.bind()}",
        f"--peers={','.join(view.real_addresses())}",
        f"--dataDir={view.data_dir}",
    ]


SERVICE = contract.Service(
    name="queue",
    directory=FOLDER,
    flags=flags,
    post=("/produce", {"queue": "contract", "body": "x"}),
    required=("body", "queue"),  # the last one is given numbers of any size: a body takes them
    strings=("queue",),
    get="/queues/contract",
    peers_flag="--peers",
)
