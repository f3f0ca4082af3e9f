"""The reasons that a node gives for not serving, and their remedies, in virtual time."""

import asyncio
import re
from pathlib import Path

import pytest

from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate
from mesi_cache.core.replication.controller import NO_MAJORITY
from mesi_cache.node.failover import Failover
from mesi_cache.vendor.nodekit.lifecycle.facts import Reason

pytestmark = pytest.mark.sim


async def read_reason(cluster: Servers, host: Host) -> str:
    return (await cluster.request(host, "/readyz"))[1].get("reason", "")


@pytest.mark.parametrize(
    ("size", "added"),
    [(3, 1), *(pytest.param(size, 2, marks=pytest.mark.full) for size in (2, 3))],
)
def test_longer_peer_list_leads_to_a_join(tmp_path: Path, size: int, added: int) -> None:
    async def script(cluster: Servers) -> None:
        members = await cluster.start(size)
        await cluster.request(members[0], "/write", {"key": "k", "value": 1})
        await asyncio.sleep(2)
        await cluster.stop(*members)
        cluster.create(added)
        newcomers, cluster.members = cluster.members, [*members, *cluster.members]
        cluster.list_members_as_peers()
        for host in (members[-1], *newcomers):
            host.start()
        await asyncio.sleep(4)
        reason = await read_reason(cluster, members[-1])
        assert reason.startswith(NO_MAJORITY) if size == 3 else not reason
        cluster.start_all()
        await asyncio.sleep(6)
        for host in newcomers:
            reason = await read_reason(cluster, host)
            assert f"does not list {host.name}" in reason
            assert re.findall(r"--join=(\S+)", reason) == [cluster.url(members[0])]
            assert (await cluster.request(host, "/read?key=k"))[0] == 503
        await cluster.stop(*newcomers)
        cluster.members = members
        for host in newcomers:
            joiner = cluster.join(cluster.url(host))
            await cluster.until_healthy()
            assert (await cluster.get(joiner, "/read?key=k"))["value"] == 1

    simulate(tmp_path, script)


@pytest.mark.full
def test_emptied_member_with_a_shorter_list_needs_the_original_one(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        first, _, member = await cluster.start(3)
        await asyncio.sleep(2)
        member.erase()
        cluster.member_flags[member] = f"--peers={cluster.url(first)}"
        member.start()
        await asyncio.sleep(6)
        assert "original --peers" in await read_reason(cluster, member)
        await cluster.stop(member)
        cluster.list_members_as_peers()
        member.start()
        await cluster.until_healthy()

    simulate(tmp_path, script)


def test_copying_is_reported_only_while_a_peer_sends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_out = Failover._copy_out

    async def copy_out_slowly(*arguments) -> None:
        await asyncio.sleep(10)
        await copy_out(*arguments)

    async def script(cluster: Servers) -> None:
        *others, member = await cluster.start(3)
        await asyncio.sleep(2)
        member.erase()
        await cluster.until_healthy(others)
        monkeypatch.setattr(Failover, "_copy_out", copy_out_slowly)
        member.start()
        await asyncio.sleep(5)
        assert Reason.COPYING.value in await read_reason(cluster, member)
        await cluster.stop(*others)
        await asyncio.sleep(1)
        assert Reason.AWAITING_COPY.value in await read_reason(cluster, member)

    simulate(tmp_path, script)
