"""The conditions that a cluster runs under: classroom mode, proxies and injected faults.

They are stored in .run/<service>/faults/ until the cluster is stopped, so that a killed node is
restarted with the same settings.
"""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from services import Service


@dataclass
class Conditions:
    """The start settings and active faults of a cluster.

    Attributes:
        base: The first HTTP port.
        classroom: Whether the nodes run in slow motion.
        proxied: Whether the nodes connect to each other through proxies.py.
        partitioned: Names of the nodes that are cut off from their peers.
        paused: Names of the suspended nodes.
        slow_ms: The delay added to each message of a node, by node name.
    """

    base: int
    classroom: bool = False
    proxied: bool = False
    partitioned: list[str] = field(default_factory=list)
    paused: list[str] = field(default_factory=list)
    slow_ms: dict[str, int] = field(default_factory=dict)

    @property
    def fault_descriptions(self) -> list[str]:
        """A description of each active fault."""
        return [
            *(f"{name} is partitioned" for name in self.partitioned),
            *(f"{name} is paused" for name in self.paused),
            *(f"{name} is delayed by {ms} ms" for name, ms in self.slow_ms.items()),
        ]


def conditions_file(service: Service) -> Path:
    """Return the path of the file that stores a cluster's conditions."""
    return service.run_dir / "faults" / "conditions.json"


def read_conditions(service: Service) -> Conditions | None:
    """Return the stored conditions, or None if the file is missing or is being written."""
    try:
        return Conditions(**json.loads(conditions_file(service).read_text(encoding="utf-8")))
    except OSError, ValueError, TypeError:
        return None


def write_conditions(service: Service, conditions: Conditions) -> None:
    """Store a cluster's conditions.

    The file is overwritten in place, because Windows cannot replace it while the proxy process has
    it open.
    """
    path = conditions_file(service)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(asdict(conditions)), encoding="utf-8")
