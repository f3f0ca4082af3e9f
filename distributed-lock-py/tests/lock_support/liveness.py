"""The lock manager's part of `testkit.sim.liveness`."""

from collections.abc import Sequence

from lock_manager.client import LockClient
from lock_support.simulated_cluster import ADMIN_TOKEN, SimulatedCluster
from testkit.sim.liveness import LivenessCheck
from testkit.sim.machines import Machine

LOCK = "liveness"


class LockLiveness(LivenessCheck):
    """Holds of one lock, whose fencing tokens must increase."""

    def __init__(self, cluster: SimulatedCluster, members: Sequence[Machine]) -> None:
        super().__init__(cluster.loop, members)
        self._cluster = cluster
        self._token = 0

    async def is_ready(self) -> bool:
        # A follower's `/readyz` fails while its writes take a second, although it still votes.
        leader = await self.find_leader()
        if leader is None or (await self._cluster.request(leader, "/readyz"))[0] != 200:
            return False
        statuses = [(await self._cluster.request(each, "/status"))[1] for each in self.machines]
        return all(
            status.get("leader_id") == leader.name
            and sum(peer["voter"] for peer in status["peers"]) == len(self.machines)
            for status in statuses
        )

    async def find_leader(self) -> Machine | None:
        _, status = await self._cluster.request(self.machines[0], "/status")
        return next((each for each in self.machines if each.name == status.get("leader_id")), None)

    async def use(self) -> None:
        urls, limit_ms = list(map(self._cluster.url, self.machines)), int(self.limit_s * 1000)
        async with (
            LockClient(urls, token=ADMIN_TOKEN, timeout=self.limit_s) as client,
            client.lock(LOCK, wait_ms=limit_ms, ttl_ms=limit_ms) as held,
        ):
            assert held.fencing_token > self._token
            self._token = held.fencing_token
            assert [each.fencing_token for each in await client.holders(LOCK)] == [self._token]
