"""The end of one run of a node, after which the process exits or repairs its database."""

import asyncio
from dataclasses import dataclass, field


@dataclass(slots=True)
class Outcome:
    """The reasons, other than a signal, for which one run of the node ends."""

    # The errors that halt the process.
    faults: list[str] = field(default_factory=list)
    # The damage for which the database must be replaced, or "".
    damage: str = ""
    # Whether the node has stopped because its database's files were deleted or replaced.
    has_lost_files: bool = False
    # Set as soon as there is a fault, damage or a lost file.
    has_failed: asyncio.Event = field(default_factory=asyncio.Event)

    def on_fatal(self, reason: str) -> None:
        """Halt the process."""
        self.faults.append(reason)
        self.has_failed.set()

    def request_repair(self, damage: str) -> None:
        """Stop the node, and repair its database if the other node has every write."""
        self.damage = self.damage or damage
        self.has_failed.set()

    def request_rescue(self) -> None:
        """Stop the node, save its open database, and start it again."""
        self.has_lost_files = True
        self.has_failed.set()

    async def wait(self, stop: asyncio.Event) -> None:
        """Wait until the node has failed or `stop` is set."""
        waiters = [asyncio.create_task(event.wait()) for event in (stop, self.has_failed)]
        try:
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiter in waiters:
                waiter.cancel()
