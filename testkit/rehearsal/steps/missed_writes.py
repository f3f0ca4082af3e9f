"""The restarts that follow the upgrades in a run with `--preload`."""

from random import Random
from typing import Final

from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.faults import SERVICES
from testkit.rehearsal.steps.step import steps_for_each


async def miss_writes(name: str, production: Production, rng: Random) -> None:
    """Stop the main node, send many single writes, and let the node catch up."""
    service = production.services[name]
    node = await service.main_node()
    await service.wait_safe_to_stop(node)
    await service.stop(node)
    await production.preloaded_data.write_singly(service)
    if name == "lock":
        await production.preloaded_data.fill_lock_log(service)
    service.start(node)
    await service.wait_ready(node)
    await service.wait_safe_to_stop(service.others(node)[0])


MISSED_WRITES: Final = steps_for_each(SERVICES, miss_writes)
