"""The store's part of `testkit.sim.liveness`."""

import asyncio

from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair
from testkit.sim.liveness import POLL_INTERVAL_S, LivenessCheck
from testkit.sim.machines import Machine

KEY = "liveness"


class StoreLiveness(LivenessCheck):
    """Conditional writes of one key. Without a witness, the operator promotes the replica."""

    def __init__(self, pair: SimulatedPair) -> None:
        super().__init__(pair.loop, pair.hosts)
        pair.expected_errors.append("the audit disk hangs")  # Until a slow sync has been timed.
        self._pair = pair
        self._version = 0
        self._replaced: Host | None = None  # A primary that may not know of its replacement yet.

    async def is_ready(self) -> bool:
        return await self.find_leader() is not None

    async def find_leader(self) -> Machine | None:
        return await self._pair.find_ready_primary(timeout_s=self.limit_s)

    async def replace_leader(self, leader: Machine) -> None:
        pair = self._pair
        assert isinstance(leader, Host)
        if pair.witness not in pair.hosts:
            self._replaced, replica = leader, pair.other(leader)
            while (await pair.status(replica, self.limit_s)).get("role") != "primary":
                await pair.promote(replica, force=True)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def use(self) -> None:
        pair, replaced, self._replaced = self._pair, self._replaced, None
        urls = [pair.url(node) for node in pair.nodes if node is not replaced]
        async with pair.client(urls, timeout=self.limit_s, read_from="primary") as store:
            self._version = (await store.set(KEY, 1, expected_version=self._version)).version
            assert (await store.get(KEY)).version == self._version
