"""The description of the queue that testkit's shared contract checks need."""

from pathlib import Path

from testkit import contract
from testkit.cluster import NodeView

SERVICE_DIR = Path(__file__).resolve().parents[2]


def flags(view: NodeView) -> list[str]:
    """Return the command-line flags of one node."""
    return [
        f"--id=node{view.index}",
        f"--addr={view.bind()}",
        f"--peers={','.join(view.real_addresses())}",
        f"--dataDir={view.data_dir}",
    ]


SERVICE = contract.Service(
    name="queue",
    directory=SERVICE_DIR,
    flags=flags,
    post=("/produce", {"queue": "contract", "body": "x"}),
    # The checks put huge numbers in the last field, so it must not be `body`, which accepts them.
    required_fields=("body", "queue"),
    string_fields=("queue",),
    get="/queues/contract",
    data="/queues/contract/peek?max=100",
    peers_flag="--peers",
)
