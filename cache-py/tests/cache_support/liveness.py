"""The cache's part of `testkit.sim.liveness`."""

from cache_support.simulated_servers import Servers
from testkit.sim.liveness import LivenessCheck
from testkit.sim.machines import Machine

KEY = "liveness"


class CacheLiveness(LivenessCheck):
    """Increments of one counter, whose home fails."""

    def __init__(self, cluster: Servers) -> None:
        super().__init__(cluster.loop, cluster.members)
        self._cluster = cluster
        self._count = 0

    async def is_ready(self) -> bool:
        cluster = self._cluster
        return not await cluster.find_backup_problem(cluster.members) and all(
            [(await cluster.request(host, "/readyz"))[0] == 200 for host in cluster.members]
        )

    async def find_leader(self) -> Machine | None:
        _, entry = await self._cluster.request(self._cluster.members[0], f"/directory?key={KEY}")
        return self._cluster.loop.hosts.get(entry.get("home"))

    async def use(self) -> None:
        self._count += 1
        async with self._cluster.client(timeout=self.limit_s) as cache:
            assert await cache.incr(KEY) == self._count
            assert await cache.get(KEY) == self._count
