"""The ways in which a running node gives up its data. The core must be suspended meanwhile.

Each continues as a new process, which copies its keys as after a restart.
"""

import logging

from msgspec.structs import replace

from mesi_cache.core.machine import Machine
from mesi_cache.core.view_state import DataLoss, LossKind, ViewState
from mesi_cache.node.executor import StepExecutor
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.records.transfer import OUTDATED_DIRECTORY

log = logging.getLogger(__name__)


class Repair:
    """The changes to the core and to main memory that `guard.py` decides on."""

    def __init__(self, machine: Machine, memory: MainMemory, executor: StepExecutor) -> None:
        self._machine = machine
        self._memory = memory
        self._executor = executor

    async def restart(self, state: ViewState) -> None:
        """Store `state`, and continue from it in a new epoch, which invalidates all copies."""
        await self._memory.replication_file.update(lambda stored: replace(stored, views=state))
        epoch = await self._memory.epoch_file.advance()
        self._executor.begin_epoch(epoch)
        self._executor.run(self._machine.restart, epoch, state)

    async def replace_damaged_database(self) -> None:
        """Continue with an empty database and with the same votes."""
        loss = DataLoss(LossKind.DAMAGE, self._memory.damage)
        await self.restart(replace(self._machine.replication.agreement.state, loss=loss))
        self._machine.directory.outcomes.clear()
        await self._memory.replace_database()

    async def start_over(self, problem: str, *, has_backups: bool) -> None:
        """Continue without the data and the votes of an empty or outdated directory."""
        memory, target = self._memory, self._memory.directory / OUTDATED_DIRECTORY
        loss = DataLoss(LossKind.DAMAGE, problem) if has_backups else None
        await self.restart(ViewState(is_blank=True, loss=loss))
        self._machine.directory.outcomes.clear()
        if memory.has_records:
            await memory.transfer.set_aside(target)
            report = f"{memory.directory} was outdated: its values were moved to {target}"
            memory.repairs[target.name] = report
            log.warning("%s", report)
        else:
            await memory.transfer.raise_version_floor()
        unaccepted_loss = ""
        if not has_backups and memory.position():  # A store in memory has no position.
            unaccepted_loss = (
                f"{problem}, and this node has continued without the values that only its previous "
                "directory had"
            )
        epoch = self._machine.epoch
        await memory.replication_file.update(
            lambda stored: replace(stored, data_since=epoch, unaccepted_loss=unaccepted_loss)
        )
