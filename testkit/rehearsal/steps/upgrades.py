"""The rolling upgrade of each service from the previous release."""

from random import Random
from typing import Final

from testkit.fault_table.workloads import ROOT
from testkit.rehearsal.deployment.prometheus import shortened
from testkit.rehearsal.production import Production
from testkit.rehearsal.steps.step import steps_for_each
from testkit.rehearsal.steps.store_nodes import promote_replica
from testkit.releases import LAST_VERSION


async def upgrade(name: str, production: Production, rng: Random) -> None:
    """Restart the nodes one at a time with the current code, and the main node last."""
    service = production.services[name]
    main = await service.main_node()
    others = [node for node in service.all_nodes if node is not main]
    for node in [*rng.sample(others, len(others)), main]:
        if service is production.store:
            await service.wait_healthy()
            if node is main:
                await promote_replica(production, rng)
                # The version changes only after the rehearsal of a release has passed.
                version = await production.workspace.run(f"{service.command} --version", ROOT)
                if version.split()[-1] != LAST_VERSION:
                    await production.prometheus.wait_for(
                        {(shortened("VersionsDiffer"), service.command)}
                    )
        await service.wait_safe_to_stop(node)
        node.release = ROOT
        await service.restart(node)
        await production.traffic.wait_for_success()


UPGRADES: Final = steps_for_each(("lock", "queue", "cache", "secure"), upgrade)
