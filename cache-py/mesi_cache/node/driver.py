"""The interface through which background activities feed their results to the core."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Concatenate, ParamSpec, Protocol

from mesi_cache.core.step import Step
from mesi_cache.vendor.nodekit.system.tasks import BackgroundTasks

P = ParamSpec("P")


class Driver(Protocol):
    """The part of `StepExecutor` that the node's background activities depend on."""

    tasks: BackgroundTasks  # If one of them raises, the node halts.

    def step(self) -> Step:
        """Create an empty step at the current time."""

    def execute(self, step: Step) -> None:
        """Execute the effects of `step`."""

    def run(
        self, handle_input: Callable[Concatenate[Step, P], None], *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Let `handle_input` pass an input to the core in a new step, and execute that step."""

    def begin_epoch(self, epoch: int) -> None:
        """Discard the messages and loads of the previous epoch, and announce the new one."""

    def stop_waiting_for_log(self) -> None:
        """Release the steps that wait for the log, after a new epoch in which no key is held."""

    def load_locally(self, keys: Sequence[str]) -> None:
        """Load `keys` from this node's own main memory."""

    def refuse_damaged_data(self) -> None:
        """Stop the node, because its files are damaged and no other member can replace them."""
