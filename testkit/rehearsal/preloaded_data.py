"""The data sets of `testkit.preload` in a rehearsal."""

import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from importlib import import_module
from typing import Any, Final

from testkit.cluster import Reply
from testkit.fault_table.workloads import ROOT, WORKLOADS
from testkit.fixtures.services import LAYOUTS
from testkit.preload import DATA_SETS, DataSet, HeldLocks
from testkit.rehearsal.deployment.service import Service

LEASE_MS: Final = 300_000  # Longer than any downtime, so that the preloaded locks stay held.
KEEPALIVES_PER_ROUND: Final = 32
FILLED_LOG_FRACTION: Final = 0.8  # The margin avoids another snapshot.
CLIENT_CLASSES: Final = {"lock": "LockClient", "queue": "QueueClient", "cache": "CacheClient"}


def _create_client(service: Service, urls: Sequence[str] = ()) -> Any:
    """Return the operator's asyncio client, by default for the current members."""
    if (import_path := str((ROOT / WORKLOADS[service.name].main_file).parent)) not in sys.path:
        sys.path.insert(0, import_path)
    module = import_module(f"{LAYOUTS[service.name].package}.client")
    urls = urls or [node.url for node in service.nodes]
    if service.name == "secure":
        trust = module.Trust(cert=service.trust_file)
        return module.SecureClient(urls, lambda: service.admin_token, tls=trust)
    client_class = getattr(module, CLIENT_CLASSES[service.name])
    return client_class(urls, token=lambda: service.admin_token, tls=service.trust_file)


class PreloadedData:
    """The data sets of all services. With a scale of 0, there are none."""

    def __init__(self, scale: float) -> None:
        self._scale = scale
        self._data_sets: dict[Service, DataSet] = {}
        self._lease_holders: dict[Service, AsyncExitStack] = defaultdict(AsyncExitStack)

    async def store(self, service: Service) -> None:
        """Store a service's data set."""
        if not self._scale:
            return
        data = self._data_sets[service] = DATA_SETS[service.name](self._scale)
        service.workspace.timeline.announce(f"store {data}")
        if isinstance(data, HeldLocks):
            data.lease_ms = LEASE_MS
            # This client renews the leases wherever the nodes move.
            client = _create_client(service, service.machines.cluster.urls)
            await data.store(await self._lease_holders[service].enter_async_context(client))
        else:
            async with _create_client(service) as client:
                await data.store(client)

    async def write_singly(self, service: Service) -> None:
        """Send the writes that a stopped node misses."""
        async with _create_client(service) as client:
            await self._data_sets[service].write_singly(client)

    async def fill_lock_log(self, service: Service) -> None:
        """Renew leases until the lock manager has compacted its log and nearly filled it again.

        The client's own renewals take minutes to do that. A leader needs the most memory when it
        sends such a log to a follower, and its allocator keeps that memory afterward.
        """
        data, leader = self._data_sets[service], await service.main_node()
        assert isinstance(data, HeldLocks)
        async with _create_client(service) as client:
            body = await data.build_keepalive(client)

        async def renew() -> None:
            async with service.connect(leader) as connection:
                for _ in range(KEEPALIVES_PER_ROUND):
                    reply = await connection.post("/keepalive", body)
                    assert isinstance(reply, Reply), reply
                    assert reply.status == 200, reply

        async def count_snapshots() -> int:
            return int((await service.get(leader, "/metrics"))["snapshots"])

        async def renew_until_snapshot() -> int:
            snapshots, rounds = await count_snapshots(), 0
            while await count_snapshots() == snapshots:
                await renew()
                rounds += 1
            return rounds

        await renew_until_snapshot()  # The log is empty afterward.
        rounds_per_log = await renew_until_snapshot()
        for _ in range(int(rounds_per_log * FILLED_LOG_FRACTION)):
            await renew()

    async def verify(self, service: Service) -> None:
        """Require that a service's data set is intact."""
        if data := self._data_sets.get(service):
            service.workspace.timeline.announce(f"verify {data}")
            async with _create_client(service) as client:
                await data.verify(client, lambda text: service.run(f"{service.command} {text}"))

    @asynccontextmanager
    async def allow_loss(self, service: Service) -> AsyncIterator[None]:
        """Verify a data set before a block that may lose it, and store it again afterward."""
        await self.verify(service)
        yield
        await self._lease_holders[service].aclose()
        await self.store(service)

    async def aclose(self) -> None:
        """Release the preloaded locks."""
        for holder in self._lease_holders.values():
            await holder.aclose()
