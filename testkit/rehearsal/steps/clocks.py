"""Wrong wall clocks, and the procedure in docs/data-directories.md."""

from random import Random
from typing import Final

from testkit.cluster import until
from testkit.rehearsal.deployment.service import POLL_S
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.step import steps_for_each

# SQS signatures tolerate 15 minutes. A clock that is behind makes a new certificate invalid, so the
# backward step is the one that corrects the clock.
OFFSETS_S: Final = (60, 240, 600)


async def step_clock(name: str, production: Production, rng: Random) -> None:
    """Set a node's clock ahead until the node warns, and then back until the warning ends."""
    service = production.services[name]
    node = rng.choice(service.nodes)

    async def set_clock(offset_s: int) -> None:
        async def is_reported() -> bool:
            warnings = (await service.get(node, "/readyz")).get("warnings", ())
            return any("clock" in warning for warning in warnings) == bool(offset_s)

        production.timeline.note(f"set the clock of {node.id} to {offset_s:+} s")
        service.machines.clocks.set(node.machine, offset_s)
        await until(is_reported, f"/readyz of {node.id} to reflect its clock", poll_s=POLL_S)
        await production.traffic.wait_for_success()

    await set_clock(rng.choice(OFFSETS_S))
    await set_clock(0)


async def reset_cluster_time(name: str, production: Production, rng: Random) -> None:
    """Stop all nodes, and start them without `clock.json`."""
    service = production.services[name]
    async with production.downtime(service):
        await service.stop(*service.nodes)
        for node in service.nodes:
            (node.data_dir / "clock.json").unlink()
        service.start(*service.nodes)


FAULTS: Final = steps_for_each(("lock", "queue", "cache", "secure"), step_clock)
PROCEDURES: Final = steps_for_each(("cache", "secure"), reset_cluster_time)
