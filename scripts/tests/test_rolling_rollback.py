"""A loaded cluster is upgraded, rolled back and upgraded again, one node at a time.

The steps are those of docs/upgrading.md. One current client stays open, and keeps writing during
each of the three passes. None of its calls may fail, and every acknowledged write must survive.
"""

import asyncio
import itertools
import re
from contextlib import aclosing, closing
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from scripts.tests.released_states import HOUR_MS
from scripts.tests.releases import MAIN_FILES, main_file_of, send
from scripts.tests.rollback_states import FILES, check_no_repairs, use_small_limits
from testkit.cluster import Cluster, until
from testkit.cluster.waiting import TIMEOUT_SCALE
from testkit.fault_table import outages
from testkit.fault_table.commands import Commands
from testkit.fault_table.outages import Probe
from testkit.fault_table.routine_cluster import CLUSTER_TYPES, RoutineCluster
from testkit.fault_table.routine_events import Scene
from testkit.fault_table.workloads import CLUSTER_SIZE, ROOT, WITNESS, WORKLOADS
from testkit.fixtures.services import LAYOUTS, TOKEN
from testkit.preload import DATA_SETS, HeldLocks
from testkit.releases import LAST_RELEASE, LAST_VERSION, release_directory

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.timeout(600 * TIMEOUT_SCALE)]

SCALE = 0.05  # 1,500 locks, 15,000 messages, 15,000 cache keys or 5,000 secrets.
CALL_TIMEOUT_S = 60 * TIMEOUT_SCALE


class Traffic:
    """Numbered writes to the cache or the store. The subclasses write to the other services."""

    def __init__(self, cluster: Cluster, client: Any) -> None:
        self.cluster = cluster
        self.client = client
        self.acknowledged: dict[str, int] = {}  # The value or the fencing token of each name.
        self.numbers = itertools.count()

    async def write(self) -> None:
        name = f"traffic-{(number := next(self.numbers))}"
        await self.client.set(name, number, idempotency_key=name)
        self.acknowledged[name] = number

    async def work(self) -> None:
        """Run whatever must accompany the writes, until the task is canceled."""

    async def verify(self) -> None:
        for name, number in self.acknowledged.items():
            entry = await self.client.get(name)
            assert getattr(entry, "value", entry) == number, name


class LockTraffic(Traffic):
    """Locks that stay held, and whose fencing tokens must increase."""

    async def write(self) -> None:
        name = f"traffic-{next(self.numbers)}"
        held = await self.client.lock(name, ttl_ms=HOUR_MS, owner=name).acquire_handle()
        assert held.fencing_token > max(self.acknowledged.values(), default=0)
        self.acknowledged[name] = held.fencing_token

    async def verify(self) -> None:
        for name, token in self.acknowledged.items():
            assert [holder.fencing_token for holder in await self.client.holders(name)] == [token]


class QueueTraffic(Traffic):
    """Batches of jobs for a worker whose acks overlap with its jobs."""

    QUEUES = tuple(f"traffic-{number}" for number in range(6))

    def __init__(self, cluster: Cluster, client: Any) -> None:
        super().__init__(cluster, client)
        self.finished: set[int] = set()

    async def write(self) -> None:
        numbers = list(itertools.islice(self.numbers, 5))
        await self.client.produce_many(self.QUEUES[numbers[0] % len(self.QUEUES)], numbers)
        self.acknowledged |= {str(number): number for number in numbers}

    async def work(self) -> None:
        async def consume(queue: str) -> None:
            # Without a setting, a queue that is empty no longer exists after a restart.
            await send(self.cluster, 1, f"/queues/{queue}", {"visibility_ms": 10_000}, method="PUT")
            async with aclosing(self.client.consume(queue, prefetch=10, overlap_acks=True)) as jobs:
                async for message in jobs:
                    async with message:
                        self.finished.add(message.body)

        await asyncio.gather(*map(consume, self.QUEUES))

    async def verify(self) -> None:
        async def is_drained(queue: str) -> bool:
            stats = await send(self.cluster, 0, f"/queues/{queue}")
            return not (stats["ready"] or stats["in_flight"] or stats["delayed"])

        expected = set(self.acknowledged.values())
        await until(lambda: expected <= self.finished, "every job", timeout_s=90)
        for queue in self.QUEUES:
            await until(partial(is_drained, queue), f"the acks of {queue}", timeout_s=90)


TRAFFIC = {"lock": LockTraffic, "queue": QueueTraffic, "cache": Traffic, "secure": Traffic}


def create_client(service: str, nodes: RoutineCluster) -> Any:
    module = import_module(f"{LAYOUTS[service].package}.client")
    if service == "secure":
        trust = module.Trust(cert=[nodes.cluster.root / "server.crt"])
        return module.SecureClient(nodes.urls, TOKEN, tls=trust, timeout=CALL_TIMEOUT_S)
    client_type = getattr(module, f"{service.title()}Client")
    return client_type(nodes.urls, timeout=CALL_TIMEOUT_S)


async def restart_in_turn(service: str, scene: Scene, *, kills_first: bool = False) -> None:
    """Restart the main node last, except for the store's witness. Or kill that node first."""
    nodes = scene.nodes
    main = await nodes.find_main()
    others = [index for index in nodes.members if index != main]
    for index in [main, *others] if kills_first else [*others, main]:
        is_killed = kills_first and index == main
        if service == "secure" and not is_killed and await nodes.find_main() == index:
            replica = nodes.next_after(index)
            await nodes.wait_safe_to_stop(index)
            await nodes.commands.run(f"promote --url {nodes.cluster.url(replica)}")
        await nodes.wait_safe_to_stop(index)
        if is_killed:
            nodes.kill(index)
        else:
            await nodes.stop(index)
        await scene.wait_for_calls()  # The node misses these writes.
        nodes.start(index)
        await nodes.wait_safe_to_stop(nodes.next_after(index))
        await scene.wait_for_calls()
    if service == "secure":
        await nodes.commands.run("status --safe_to_stop witness")
        await nodes.stop(WITNESS)
        nodes.start(WITNESS)
        await nodes.cluster.ready(WITNESS)
    await nodes.wait_safe_to_stop(main)
    await nodes.wait_settled()


@pytest.mark.parametrize("version", [pytest.param(LAST_VERSION, id=LAST_RELEASE)])
@pytest.mark.parametrize("service", MAIN_FILES)
async def test_rolling_rollback(
    service: str, version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def change_release(release: str | None, *, kills_first: bool = False) -> None:
        checkout = release_directory(release) if release else ROOT
        nodes.commands = Commands(workload, tmp_path, nodes.urls, checkout)
        nodes.install(main_files[release])
        async with asyncio.TaskGroup() as writers:
            tasks = [writers.create_task(probe.run()) for probe in scene.probes]
            await restart_in_turn(service, scene, kills_first=kills_first)
            for task in tasks:
                task.cancel()
        number = release or import_module(LAYOUTS[service].package).__version__
        for node in nodes.cluster.nodes[:CLUSTER_SIZE]:
            assert re.search(r" (\d+\.\d+\.\d+) ", node.output())[1] == number
        assert not [each.error for probe in scene.probes for each in probe.attempts if each.error]
        await data.verify(client, nodes.commands.run)
        await traffic.verify()
        check_no_repairs(nodes.cluster)

    monkeypatch.setattr(outages, "PAUSE_S", 0.05)
    main_files = {
        version: main_file_of(service, version),
        None: use_small_limits(service, tmp_path, monkeypatch),
    }
    workload, data, files = WORKLOADS[service], DATA_SETS[service](SCALE), FILES[service]()
    if isinstance(data, HeldLocks):
        data.lease_ms = HOUR_MS
    nodes = CLUSTER_TYPES[service](workload, tmp_path, release_directory(version))
    with closing(nodes.cluster):
        await nodes.start_all()
        async with create_client(service, nodes) as client, asyncio.TaskGroup() as group:
            await data.store(client)
            traffic = TRAFFIC[service](nodes.cluster, client)
            probes = [Probe("write", traffic.write), Probe("touch", partial(data.touch, client))]
            scene = Scene(nodes, data, client, probes)
            worker = group.create_task(traffic.work())

            await change_release(None)
            await data.write_singly(client)
            await files.write(nodes.cluster)

            await change_release(version, kills_first=True)
            await files.check(nodes.cluster, version)
            await data.write_singly(client)

            await change_release(None)
            await files.check(nodes.cluster, None)
            worker.cancel()
