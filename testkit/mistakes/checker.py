"""The clients of a scenario, and the checks of what they receive."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Set
from typing import Final

from testkit.mistakes.adapter import VALUE_FORMAT, Adapter
from testkit.mistakes.ground_truth import GroundTruth
from testkit.sim.machines import Machine

RETRY_INTERVAL_S: Final = 0.5
UNAVAILABLE_LIMIT_S: Final = 15.0
"""How long a node may fail requests while it reports that it is ready."""


class Checker:
    """The writes to one cluster. Every write has a unique value, and later values sort higher.

    Attributes:
        excused_values: The acknowledged values whose loss was accepted or reported.
        lost_values: Those of them that a response has lacked.
    """

    def __init__(self, adapter: Adapter, truth: GroundTruth, numbers: Iterator[int]) -> None:
        self._adapter = adapter
        self._truth = truth
        self._numbers = numbers
        self._acknowledged: dict[str, set[str]] = {key: set() for key in adapter.keys}
        # A write without an acknowledgment may take effect at any later time.
        self._uncertain: dict[str, set[str]] = {key: set() for key in adapter.keys}
        self.excused_values: set[str] = set()
        self.lost_values: set[str] = set()

    def acknowledged_values(self) -> set[str]:
        """Return the values of all acknowledged writes."""
        return set().union(*self._acknowledged.values())

    def current_values(self) -> set[str]:
        """Return the acknowledged values that no other write can have replaced."""
        if not self._adapter.overwrites:
            return self.acknowledged_values()
        by_key = self._acknowledged.items()
        return {max(values) for key, values in by_key if values and not self._uncertain[key]}

    def excuse_loss(self) -> None:
        """Allow the loss of the writes so far, if the operator may have destroyed them."""
        if self._truth.may_have_lost_data:
            self.excused_values |= self.acknowledged_values() - self._find_surviving_values()

    def _find_surviving_values(self) -> set[str]:
        adapter = self._adapter
        nodes = self._truth.intact_nodes() if adapter.merges_replicas else set()
        directories = [adapter.machines[node].directory for node in nodes]
        return set().union(*map(adapter.find_values, directories))

    async def write(self, machine: Machine, key: str) -> bool:
        """Write a new value. Return False if the node is unavailable and reports that."""

        async def attempt() -> bool:
            value = VALUE_FORMAT.format(next(self._numbers))
            is_acknowledged = await self._adapter.write(machine, key, value)
            (self._acknowledged if is_acknowledged else self._uncertain)[key].add(value)
            return is_acknowledged

        return await self._retry_while_ready(machine, attempt, f"write {key}")

    async def read(self, machine: Machine, key: str, forgotten: Set[str]) -> bool:
        """Check a key, which may lack the `forgotten` values. Return False like `write`."""

        async def attempt() -> bool:
            values = await self._adapter.read(machine, key)
            if values is None:
                return False
            problem = f"wrong response: {machine.name} returns {sorted(values)} for {key}"
            unknown = set(values) - self._acknowledged[key] - self._uncertain[key]
            assert not unknown, f"{problem}, but this cluster never received {sorted(unknown)}"
            missing = self._find_missing(key, set(values)) - forgotten
            if missing - self.excused_values and await self._adapter.reports_loss():
                self._truth.note_possible_loss()
                self.excuse_loss()
            assert missing <= self.excused_values, f"{problem}, without {sorted(missing)}"
            self.lost_values |= missing
            return True

        return await self._retry_while_ready(machine, attempt, f"read {key}")

    def _find_missing(self, key: str, values: set[str]) -> set[str]:
        if not self._adapter.overwrites:
            return self._acknowledged[key] - values
        if values & self._uncertain[key]:
            return set()
        return {value for value in self._acknowledged[key] if value > max(values, default="")}

    async def _retry_while_ready(
        self, machine: Machine, attempt: Callable[[], Awaitable[bool]], action: str
    ) -> bool:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + UNAVAILABLE_LIMIT_S
        while not await attempt():
            if await self._adapter.find_unready_reason(machine) is not None:
                return False
            assert loop.time() < deadline_s, f"false readiness: {machine.name} cannot {action}"
            await asyncio.sleep(RETRY_INTERVAL_S)
        return True
