"""The whole installation, on which the steps of a rehearsal act."""

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from testkit.checkers import sets
from testkit.rehearsal.checks.outages import DOWNTIME_S, Interval
from testkit.rehearsal.deployment.application import Application
from testkit.rehearsal.deployment.cache import CacheService
from testkit.rehearsal.deployment.lock import LockService
from testkit.rehearsal.deployment.prometheus import Prometheus
from testkit.rehearsal.deployment.proxy import Proxy
from testkit.rehearsal.deployment.queue import QueueService
from testkit.rehearsal.deployment.service import POLL_S, Service
from testkit.rehearsal.deployment.store import StoreService
from testkit.rehearsal.deployment.workspace import Workspace
from testkit.rehearsal.preloaded_data import PreloadedData
from testkit.rehearsal.shop import database
from testkit.rehearsal.traffic import RECOVERY_TIMEOUT_S, Traffic


class Production:
    """The four clusters, the proxy, Prometheus, the application and its visitors.

    Attributes:
        signing_key: Django's current `SECRET_KEY`.
        downtimes: For each service, the periods in which its manual promises no availability,
            each with the number of seconds that it may last.
        split_leadership: The periods in which the lock manager allows two active schedulers:
            while one is frozen, and for one lease after locks were lost in a disaster.
    """

    def __init__(self, workspace: Workspace) -> None:
        self.workspace = workspace
        self.timeline = workspace.timeline
        self.lock = LockService(workspace)
        self.queue = QueueService(workspace)
        self.cache = CacheService(workspace)
        self.store = StoreService(workspace)
        self.quorum_services = {item.name: item for item in (self.lock, self.queue, self.cache)}
        self.services: dict[str, Service] = {**self.quorum_services, self.store.name: self.store}
        services = list(self.services.values())
        self.proxy = Proxy(workspace, services)
        self.prometheus = Prometheus(workspace, services)
        self.application = Application(workspace, services, self.proxy)
        self.traffic = Traffic(workspace, self.application.sites)
        self.preloaded_data = PreloadedData(workspace.scale)
        self.signing_key = workspace.add_secret("a SECRET_KEY", secrets.token_hex())
        self.downtimes: dict[str, dict[Interval, float]] = defaultdict(dict)
        self.split_leadership: list[Interval] = []

    async def start(self) -> None:
        """Install the previous release, and start everything."""
        self.workspace.extract_previous_release()
        await asyncio.gather(*(service.install() for service in self.services.values()))
        await asyncio.gather(
            self.store.set_secret("shop/signing-keys", [self.signing_key]),
            self.store.set_secret("shop/sqs", self.queue.sqs_key),
            self.proxy.start(),
            self.prometheus.start(),
        )
        await self.application.start()
        await self.traffic.log_in()

    async def publish_addresses(self) -> None:
        """Give the proxy and Prometheus the current members. Clients find them by themselves."""
        self.prometheus.update_targets()
        await self.proxy.reload()

    async def wait_for_deliveries(self) -> None:
        """Require that all accepted orders and mails are processed, and no invented ones."""
        history, deadline_s = self.traffic.histories["queue"], time.monotonic() + RECOVERY_TIMEOUT_S
        accepted = [operation for operation in history if operation.status == "ok"]
        numbers = {operation.argument for operation in accepted}
        while True:
            deliveries = database.read_deliveries(self.application.database)
            if numbers <= deliveries or time.monotonic() > deadline_s:
                break
            await asyncio.sleep(POLL_S)
        optional = {operation.argument for operation in history} - numbers
        sets.check(accepted, deliveries - optional).require()

    @asynccontextmanager
    async def downtime(self, service: Service, limit_s: float = DOWNTIME_S) -> AsyncIterator[None]:
        """Allow a service to be unavailable during a block, and until its nodes are ready again."""
        self.timeline.note(f"the documented downtime of {service.name} begins")
        start_s = time.monotonic()
        yield
        await service.wait_ready(*(node for node in service.nodes if node.process.running))
        self.downtimes[service.name][Interval(start_s, time.monotonic())] = limit_s
        self.timeline.note(f"the documented downtime of {service.name} ends")
