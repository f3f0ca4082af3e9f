"""The rows of the disk table."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import Final

from testkit.cluster.disks import HANG_MS, fill_file_system
from testkit.damage import Damage, apply_damage
from testkit.fault_table.faults import Fault, Target

FILL_INTERVAL_S: Final = 0.1


@asynccontextmanager
async def _delay_syncs(
    delay_ms: int, target: Target, *, on_all: bool = False
) -> AsyncIterator[None]:
    assert target.sync_delays is not None
    nodes = range(target.cluster.size) if on_all else [target.victim]
    for index in nodes:
        target.sync_delays.set(index, delay_ms)
    yield
    for index in nodes:
        target.sync_delays.set(index, 0)


@asynccontextmanager
async def _keep_disk_full(target: Target) -> AsyncIterator[None]:
    """Act like another program that takes all space, including any that the node releases."""
    filler = target.cluster.views[target.victim].data_dir / "filler"

    async def fill_repeatedly() -> None:
        while True:
            fill_file_system(filler)
            await asyncio.sleep(FILL_INTERVAL_S)

    # Filling a large disk can take seconds, which must not block the clients on this event loop.
    await asyncio.to_thread(fill_file_system, filler)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(fill_repeatedly())
        yield
        task.cancel()
    filler.unlink()


@asynccontextmanager
async def _restart_after(change: Callable[[Target], None], target: Target) -> AsyncIterator[None]:
    target.cluster.kill(target.victim)
    change(target)
    target.cluster.start(target.victim)
    yield


def _damage_data(damage: Damage, target: Target) -> None:
    """Damage every file that holds the users' data."""
    directory = target.cluster.views[target.victim].data_dir
    paths = sorted(path for pattern in target.data_files for path in directory.glob(pattern))
    changes = [apply_damage(path, damage, Random(0)) for path in paths]
    assert any(changes), f"{directory} has no data in {target.data_files}"


def _erase(target: Target) -> None:
    shutil.rmtree(target.cluster.views[target.victim].data_dir)


DISK_FAULTS: Final = {
    "hung": Fault("Syncs hang on the main node", partial(_delay_syncs, HANG_MS), "main"),
    "hung-other": Fault("Syncs hang on another node", partial(_delay_syncs, HANG_MS), "other"),
    "slow": Fault("Syncs take 5 s on the main node", partial(_delay_syncs, 5000), "main"),
    "all-slow": Fault(
        "Syncs take 50 ms on all nodes", partial(_delay_syncs, 50, on_all=True), "main"
    ),
    "full": Fault("The main node's disk is full", _keep_disk_full, "main", needs_small_disk=True),
    "full-other": Fault(
        "Another node's disk is full", _keep_disk_full, "other", needs_small_disk=True
    ),
    "flipped": Fault(
        "The main node restarts with flipped bits",
        partial(_restart_after, partial(_damage_data, Damage.FLIPPED_BIT)),
        "main",
    ),
    "missing": Fault(
        "The main node restarts without its data files",
        partial(_restart_after, partial(_damage_data, Damage.MISSING)),
        "main",
    ),
    "empty": Fault(
        "The main node restarts with an empty disk", partial(_restart_after, _erase), "main"
    ),
}
