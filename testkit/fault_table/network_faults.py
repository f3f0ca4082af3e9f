"""The rows of the network table."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from testkit.cluster import CLIENTS, Cluster
from testkit.fault_table.faults import Fault, Target


def _network_fault(title: str, inject: Callable[[Cluster, int, int], None]) -> Fault:
    """Return a row whose `inject` takes the cluster, the main node and another node."""

    @asynccontextmanager
    async def apply(target: Target) -> AsyncIterator[None]:
        inject(target.cluster, target.main, target.other)
        yield
        target.cluster.heal()

    return Fault(title, apply)


def _isolate_from_peers(cluster: Cluster, main: int, _: int) -> None:
    cluster.partition({main}, set(range(cluster.size)) - {main}, silent=True)


def _lose_packets(cluster: Cluster, *_: int) -> None:
    for source in (CLIENTS, *range(cluster.size)):
        cluster.lose_packets(source, percent=3, one_way=True)


NETWORK_FAULTS: Final = {
    "main": _network_fault(
        "The main node vanishes", lambda cluster, main, _: cluster.blackhole(main)
    ),
    "other": _network_fault(
        "Another node vanishes", lambda cluster, _, other: cluster.blackhole(other)
    ),
    "peers": _network_fault(
        "The main node loses its peers, but not its clients", _isolate_from_peers
    ),
    "link": _network_fault("One link between two nodes is cut", Cluster.blackhole),
    "clients": _network_fault(
        "Clients cannot reach the main node, but its peers can",
        lambda cluster, main, _: cluster.blackhole(CLIENTS, main),
    ),
    "loss": _network_fault("3% packet loss", _lose_packets),
}
