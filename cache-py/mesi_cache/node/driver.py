"""The interface through which background activities feed their results to the core."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from mesi_cache.core.step import Step


class Driver(Protocol):
    """The part of `StepExecutor` that the node's background activities depend on."""

    def step(self) -> Step:
        """Create an empty step at the current time."""

    def execute(self, step: Step) -> None:
        """Execute the effects of `step`."""

    def begin_epoch(self, epoch: int) -> None:
        """Discard the messages and loads of the previous epoch, and announce the new one."""

    def stop_waiting_for_log(self) -> None:
        """Release the steps that wait for the log, after a new epoch in which no key is held."""

    def load_locally(self, keys: Sequence[str]) -> None:
        """Load `keys` from this node's own main memory."""

    def halt(self) -> None:
        """Stop the node after a fatal error."""

    def refuse_damaged_data(self) -> None:
        """Stop the node, because its files are damaged and no other member can replace them."""
