"""Fuzz targets for the network parsers that this project implements. `make fuzz` runs them.

Each target is a module that drives the real protocol objects over an in-memory transport, in
virtual time. Only `__main__` needs atheris, so the ordinary tests can run the targets too.
"""

import importlib
from collections.abc import Iterable
from types import ModuleType
from typing import Protocol, cast

from testkit.fuzz.harness import Case

TARGETS = ("websocket", "multiplexing", "peers")


class Target(Protocol):
    """The contents of a target's module.

    Attributes:
        CODEC: The module that encodes and decodes the payload of a frame.
    """

    CODEC: ModuleType

    def seeds(self) -> Iterable[Case]:
        """Return cases with valid traffic."""

    async def check(self, case: Case) -> int:
        """Raise an exception if a property is violated. Return the number of accepted messages."""


def load_target(name: str) -> Target:
    """Import one of `TARGETS`."""
    return cast("Target", importlib.import_module(f"testkit.fuzz.{name}"))
