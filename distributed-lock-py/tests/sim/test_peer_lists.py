"""Nodes whose `--peers` was changed after the cluster had formed, in virtual time."""

import asyncio

import pytest

from lock_support.disk_faults import Ledger, readiness, simulated, time_until
from lock_support.simulated_service import SimulatedService

pytestmark = [pytest.mark.sim, pytest.mark.full]


class Nodes:
    """The nodes of a service, addressed by their number, which is also their position."""

    def __init__(self, service: SimulatedService) -> None:
        self.service = service
        self.cluster = service.cluster
        self.members = [1, 2, 3]

    def start(self, number: int, peers: str, *, is_erased: bool = False) -> None:
        """Start a node whose `--peers` lists the nodes with these digits."""
        machine = self.cluster.machines[number - 1]
        self.stop(number)
        if is_erased:
            machine.erase()
        addresses = ",".join(f"10.0.0.{digit}:8000" for digit in peers)
        self.cluster.one_port_flags[machine.name] = [f"--peers={addresses}"]
        machine.start()

    def stop(self, *numbers: int) -> None:
        for number in numbers:
            if self.cluster.machines[number - 1].process:
                self.cluster.machines[number - 1].kill()

    async def add_node4(self) -> None:
        self.cluster.peer_counts = {f"node{number}": 3 for number in (1, 2, 3)}
        self.cluster.one_port_flags["node4"] = ["--join=10.0.0.1:8000"]
        self.cluster.add_machine().start()
        self.members.append(4)
        await self.until_healthy()

    async def remove_node2(self) -> None:
        await self.cluster.call("/admin/members", {"action": "remove", "id": "node2"})
        await time_until(self.service, lambda: not self.cluster.machines[1].process)
        self.members.remove(2)

    async def elect(self, number: int) -> None:
        if (await self.service.wait_for_leader()).name != f"node{number}":
            await self.cluster.call("/admin/transfer", {"target": f"node{number}"})

    async def until_healthy(self) -> None:
        """Wait until each member votes at its own position, and knows all members' addresses."""
        expected = [(f"node{n}", f"10.0.0.{n}:8000", True, True) for n in self.members]
        async with asyncio.timeout(5):
            for number in self.members:
                machine = self.cluster.machines[number - 1]
                while True:
                    peers = (await self.cluster.request(machine, "/status"))[1].get("peers", ())
                    view = [(p["id"], p["http_addr"], p["voter"], p["connected"]) for p in peers]
                    if view == expected and await readiness(self.service, machine) == (200, ""):
                        break
                    await asyncio.sleep(0.1)
                assert self.cluster.nodes[machine].hello.position == number

    async def assert_stable(self) -> None:
        """Check that no node dials a running member in place of another, which breaks its link."""
        await self.service.wait_for_leader()
        await asyncio.sleep(1)
        links = [
            self.cluster.nodes[machine].links
            for machine in self.cluster.machines
            if machine.process
        ]
        for _ in range(200):
            assert {len(each.connected) for each in links} == {len(links) - 1}
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("leader", "erased", "peers"),
    [
        (3, 1, "134"),
        (4, 1, "134"),
        (1, 3, "134"),
        (3, 4, "134"),
        (4, 3, "341"),
        (1, 4, "4321"),
        (4, 1, "123"),
    ],
)
@simulated()
async def test_repair_after_a_replacement(service, leader, erased, peers):
    nodes, ledger = Nodes(service), Ledger(service)
    await ledger.acquire(2)
    await nodes.add_node4()
    await nodes.remove_node2()
    for number in nodes.members:
        if str(number) in peers:
            nodes.start(number, peers)
            await nodes.until_healthy()
    await nodes.elect(leader)
    nodes.start(erased, peers, is_erased=True)
    await nodes.until_healthy()
    await nodes.assert_stable()
    await ledger.check()


@pytest.mark.parametrize("peers", ["132", "213", "231", "312", "321", "4321"])
@simulated()
async def test_cluster_restarts_with_another_order_and_an_empty_disk(service, peers):
    """The logs contain no addresses, and the empty node starts before its peers."""
    nodes, ledger = Nodes(service), Ledger(service)
    await ledger.acquire(2)
    nodes.stop(1, 2, 3)
    nodes.start(2, peers, is_erased=True)
    await asyncio.sleep(2)
    nodes.start(1, peers)
    nodes.start(3, peers)
    await nodes.until_healthy()
    await ledger.check()


@pytest.mark.parametrize("peers", ["132", "231", "312"])
@simulated()
async def test_majority_with_another_order_serves_without_the_third_node(service, peers):
    nodes, ledger = Nodes(service), Ledger(service)
    nodes.stop(1, 2, 3)
    nodes.start(1, peers)
    nodes.start(3, peers)
    await nodes.assert_stable()
    await ledger.check()


@simulated()
async def test_list_without_a_removed_member(service):
    nodes = Nodes(service)
    await nodes.remove_node2()
    nodes.stop(1, 3)
    nodes.start(1, "13")
    nodes.start(3, "13")
    await nodes.until_healthy()
    await nodes.add_node4()


@simulated()
async def test_new_id_at_a_members_address_does_not_take_its_place(service):
    nodes = Nodes(service)
    service.cluster.flags.append("--id=stranger")
    nodes.start(2, "123", is_erased=True)
    await asyncio.sleep(5)
    assert (await readiness(service, service.machines[1]))[0] == 503
    peers = (await service.cluster.request(service.machines[0], "/status"))[1]["peers"]
    assert [(peer["id"], peer["voter"]) for peer in peers] == [(f"node{n}", True) for n in "123"]
