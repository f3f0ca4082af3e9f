"""The repair of a database whose damage is found while the node is running.

1. `disk_watch.py` withdraws the member, so that the other members take over its keys.
2. Once the member holds no key, it records the loss and sets the database aside.
3. It continues as a new process with an empty database, and copies its keys as after a restart.

A member that is the only holder of some keys stays at step 1. Only the requests that need the
damaged rows fail then, and all writes if the database has been deleted or replaced.
"""

from __future__ import annotations

import asyncio
import logging

from msgspec.structs import replace

from mesi_cache.core.machine import Machine
from mesi_cache.core.replication.state import DataLoss, LossKind
from mesi_cache.node.directory_check import DirectoryCheck
from mesi_cache.node.driver import Driver
from mesi_cache.storage.integrity.damage import describe_refusal
from mesi_cache.storage.main_memory import MainMemory

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.05


class DatabaseRepair:
    """The task that replaces a damaged database."""

    def __init__(
        self, machine: Machine, memory: MainMemory, driver: Driver, directory_check: DirectoryCheck
    ) -> None:
        self._machine = machine
        self._memory = memory
        self._driver = driver
        self._directory_check = directory_check

    @property
    def warning(self) -> str:
        """The damage that has not been repaired yet, and what happens next, or ""."""
        damage, state = self._memory.damage, self._machine.replication.agreement.state
        if not damage:
            return ""
        if state.has_other_holders(self._machine.settings.me):
            return f"{damage}. The other members take over this node's keys during the repair"
        return describe_refusal(damage, self._memory.directory)

    async def run(self) -> None:
        """Repair the database whenever it is damaged, until canceled."""
        while True:
            await self._memory.wait_for_damage()
            logged_warning = ""
            while not self._holds_nothing():
                if self.warning != logged_warning:
                    logged_warning = self.warning
                    log.warning("%s", logged_warning)
                await asyncio.sleep(POLL_INTERVAL_S)
            await self._replace_database()

    def _holds_nothing(self) -> bool:
        replication = self._machine.replication
        view, me = replication.view, self._machine.settings.me
        return replication.is_running and view.has_backups and me not in view.homes

    async def _replace_database(self) -> None:
        machine, memory = self._machine, self._memory
        machine.suspend()
        loss = DataLoss(LossKind.DAMAGE, memory.damage)
        state = replace(machine.replication.agreement.state, loss=loss)
        await memory.replication_file.update(lambda stored: replace(stored, views=state))
        epoch = await memory.epoch_file.advance()
        self._driver.begin_epoch(epoch)
        step = self._driver.step()
        machine.restart_empty(step, epoch, state)
        self._driver.execute(step)
        await memory.replace_database()
        self._directory_check.announce_new_database(epoch)
        step = self._driver.step()
        machine.resume(step)
        self._driver.execute(step)
