"""Clusters of real nodes in virtual time whose data directories are emptied one by one."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from cache_support.disk_faults import KEYS, Dataset
from cache_support.mistakes import run_doctor
from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate
from mesi_cache.storage.damage import START_NEW_CLUSTER
from mesi_cache.storage.records.transfer import KeyTransfer
from testkit.damage import sample_matrix

pytestmark = [pytest.mark.sim, pytest.mark.full]

COPY_PAGE_S = 0.5  # A repair then takes about 4 s, as it does with much data.
# The founders, the position of a joined node in the order of the steps, and further flags.
LAYOUTS = [
    (3, None, ()),
    (3, None, ("--copies=1",)),
    (3, None, ("--store=memory",)),
    (2, None, ()),
    (5, None, ()),
    (3, 0, ()),
    (3, 3, ()),
    (2, 1, ()),
    (3, 3, ("--copies=1",)),
]
# The pause after all nodes but the last two, and the pause between those.
PAUSES_S = [(0.05, 0.05), (0.5, 0.5), (3, 3), (12, 0.05), (12, 3), (0.05, 12)]
CASES = [(*layout, pauses) for layout in LAYOUTS for pauses in PAUSES_S]
REPORTED_CASES = [
    (3, None, (), (0.05, 0.05)),
    (3, None, (), (3, 3)),
    (3, None, (), (12, 3)),
    (3, 3, (), (0.05, 0.05)),
]


async def empty_in_turn(
    cluster: Servers, hosts: Sequence[Host], pauses_s: tuple[float, float]
) -> None:
    for host in hosts:
        await cluster.stop(host)
        host.erase()
        host.start()
        await asyncio.sleep(pauses_s[host is hosts[-2]])


async def read_statuses(cluster: Servers, host: Host) -> set[int]:
    responses = await asyncio.gather(*(cluster.request(host, f"/read?key={key}") for key in KEYS))
    return {status for status, _ in responses}


async def follow_remedy(cluster: Servers) -> None:
    """Check that all nodes wait with the same remedy, also after a restart, and follow it."""
    for _ in range(2):
        for host in cluster.members:
            status, body = await cluster.request(host, "/readyz")
            assert status == 503, (host.name, body)
            assert START_NEW_CLUSTER in body["reason"], host.name
            assert "--store=memory" in body["reason"]
            assert await read_statuses(cluster, host) == {503}
        await cluster.stop(*cluster.members)
        for host in cluster.members:
            advice = run_doctor(host)
            assert advice.exit_code == 0 or START_NEW_CLUSTER in advice.output
        cluster.start_all()
        await asyncio.sleep(4)
    await cluster.stop(*cluster.members)
    for host in cluster.members:
        host.erase()
    cluster.list_members_as_peers()
    cluster.start_all()


@pytest.mark.parametrize(
    ("founders", "joined_at", "flags", "pauses_s"),
    dict.fromkeys([*REPORTED_CASES, *sample_matrix(CASES, 3)]),
    ids=str,
)
def test_emptied_cache_serves_all_keys_or_all_nodes_wait(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    founders: int,
    joined_at: int | None,
    flags: tuple[str, ...],
    pauses_s: tuple[float, float],
) -> None:
    import_page = KeyTransfer.import_page

    async def import_slowly(*arguments: Any) -> None:
        await asyncio.sleep(COPY_PAGE_S)
        await import_page(*arguments)

    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(founders, *flags)
        if joined_at is not None:
            hosts.insert(joined_at, cluster.join())
            await cluster.until_healthy()
        await Dataset(cluster).write()
        with monkeypatch.context() as patch:
            patch.setattr(KeyTransfer, "import_page", import_slowly)
            await empty_in_turn(cluster, hosts, pauses_s)
        await asyncio.sleep(6)
        founder = next(filter(cluster.is_initial_member, hosts))
        if 503 in await read_statuses(cluster, founder):
            await follow_remedy(cluster)
        elif joined_at is not None:
            return  # The founders serve all keys, and the other node waits to be replaced.
        await cluster.until_healthy()
        data = Dataset(cluster)
        await data.write()
        await data.check()

    simulate(tmp_path, script)


def test_cache_starts_empty_if_no_repair_has_begun(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3, "--copies=1")
        await Dataset(cluster).write()
        await empty_in_turn(cluster, hosts, (3, 3))
        await cluster.until_healthy()
        await Dataset(cluster).check()

    simulate(tmp_path, script)
