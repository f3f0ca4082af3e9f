"""The conditions that a cluster runs under: slow motion, proxies, and what break.sh did to it.

They are kept in .run/<service>/faults/ from start to stop, so that a killed node comes back as it
was started.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from catalogue import Service


@dataclass
class Conditions:
    """base: the first HTTP port. proxied: the nodes reach each other through proxies.py.

    partitioned, paused: names of nodes. slow_ms: by name, what each of its messages takes longer.
    """

    base: int
    classroom: bool = False
    proxied: bool = False
    partitioned: list[str] = field(default_factory=list)
    paused: list[str] = field(default_factory=list)
    slow_ms: dict[str, int] = field(default_factory=dict)

    @property
    def faults(self) -> list[str]:
        """What is in force, for a person to read."""
        return [
            *(f"{name} is cut off" for name in self.partitioned),
            *(f"{name} is paused" for name in self.paused),
            *(f"{name} is slow by {ms} ms" for name, ms in self.slow_ms.items()),
        ]


def file_of(service: Service) -> Path:
    """Where they are kept."""
    return service.run / "faults" / "conditions.json"


def read(service: Service) -> Conditions | None:
    """None if there are none, or they are being written."""
    try:
        return Conditions(**json.loads(file_of(service).read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return None


def write(service: Service, conditions: Conditions) -> None:
    """In place: Windows refuses to replace a file that the proxies are reading."""
    file_of(service).parent.mkdir(parents=True, exist_ok=True)
    file_of(service).write_text(json.dumps(asdict(conditions)), encoding="utf-8")
