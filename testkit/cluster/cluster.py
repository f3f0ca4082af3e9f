"""A cluster of real node processes, with process and network faults."""

import asyncio
import itertools
import os
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from testkit.cluster.http import HttpClient, unverified_tls_context
from testkit.cluster.namespace_network import CLIENTS, NamespaceNetwork
from testkit.cluster.ports import Reservation
from testkit.cluster.process import DEFAULT_TIMEOUT_S, NodeProcess
from testkit.cluster.proxy_network import ProxyNetwork
from testkit.cluster.wall_clocks import WallClocks

HTTP: Final = "http"
SECRET: Final = "a cluster secret for tests"


@dataclass(frozen=True, slots=True)
class NodeView:
    """The information needed to build one node's command line: its own and its peers' addresses.

    A *channel* is one of the ports that a node listens on, such as "http" or "raft".
    """

    index: int
    size: int
    data_dir: Path
    _real_addresses: Mapping[tuple[int, str], str]
    _proxy_addresses: Mapping[tuple[int, str], str]

    def bind(self, channel: str = HTTP) -> str:
        """Return the `host:port` on which this node listens for `channel`."""
        return self._real_addresses[self.index, channel]

    def real(self, other: int, channel: str = HTTP) -> str:
        """Return the address on which node `other` listens, which is also the one it advertises."""
        return self._real_addresses[other, channel]

    def dial(self, other: int, channel: str = HTTP) -> str:
        """Return the address at which this node connects to node `other`.

        This is the address of the link's proxy if the channel is proxied.
        """
        return self._proxy_addresses.get((other, channel), self._real_addresses[other, channel])

    def real_addresses(self, channel: str = HTTP) -> list[str]:
        """Return the listening addresses of all nodes, ordered by index."""
        return [self.real(other, channel) for other in range(self.size)]

    def dial_addresses(self, channel: str = HTTP) -> list[str]:
        """Return `dial()` for every node, ordered by index.

        This node's entry is its real address.
        """
        return [self.dial(other, channel) for other in range(self.size)]

    def others(self) -> list[int]:
        """Return the indexes of the other nodes."""
        return [other for other in range(self.size) if other != self.index]


class Cluster:
    """A group of node processes of one service, started the way a user would start them.

    Use it as an async context manager. All nodes are ready on entry, and all are killed on exit.

    Args:
        argv: Returns the command line of a node, given its `NodeView`.
        size: Number of nodes.
        root: Directory for the nodes' logs and data directories.
        channels: Names of the ports that each node listens on. The first serves clients.
        proxied: Channels whose traffic between nodes passes through one `LinkProxy` per ordered
            pair of nodes. Client requests never pass through a proxy.
        cwd: Working directory of the processes.
        env: Extra environment variables, or a function that returns them for a given node. A node
            with `--tokens_file` needs a `CLUSTER_SECRET`, which defaults to `SECRET`.
        scheme: "http" or "https".
        tls: TLS context for clients. By default, certificates are not verified.
        ready_path: Path that returns 200 once a node is ready.
        headers: Headers that `client()` sends with every request.
        namespaces: Whether each node runs in its own network namespace instead of behind proxies.
            Faults then act on real IP packets, apply to all channels, and can involve `CLIENTS`.
            This requires Linux and root; see `NamespaceNetwork` and `namespaces_unavailable()`.
            The environment variable `TEST_NAMESPACES=1` enables it for every cluster that has a
            proxied channel.
    """

    def __init__(
        self,
        argv: Callable[[NodeView], Sequence[str]],
        size: int,
        *,
        root: Path,
        channels: Sequence[str] = (HTTP,),
        proxied: Iterable[str] = (),
        cwd: Path | None = None,
        env: Mapping[str, str] | Callable[[NodeView], Mapping[str, str]] | None = None,
        scheme: str = "http",
        tls: ssl.SSLContext | None = None,
        ready_path: str = "/readyz",
        headers: Mapping[str, str] | None = None,
        namespaces: bool = False,
    ) -> None:
        self.size = size
        self.root = root
        self.scheme = scheme
        self.tls = tls or (unverified_tls_context() if scheme == "https" else None)
        self._argv = argv
        self._channels = tuple(channels)
        self._proxied = tuple(proxied)
        self._cwd = cwd
        self._env = env
        self._wall_clocks: WallClocks | None = None
        self._ready_path = ready_path
        self._headers = dict(headers or {})
        self.namespaces = namespaces or (
            bool(self._proxied) and os.environ.get("TEST_NAMESPACES") == "1"
        )
        self._reservations: dict[tuple[int, str], Reservation] = {}  # By node index and channel.
        self._network: ProxyNetwork | NamespaceNetwork = ProxyNetwork({}, ())
        self.views: list[NodeView] = []
        self.nodes: list[NodeProcess] = []

    # Lifecycle

    async def __aenter__(self) -> Cluster:
        try:
            self.prepare()
            await self.start_all()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def fake_wall_clocks(self) -> WallClocks:
        """Give each node a wall clock that the test can set. Call this before `prepare`."""
        self._wall_clocks = WallClocks(self.root, self.size)
        return self._wall_clocks

    def prepare(self) -> None:
        """Reserve ports, create the network and build the command lines. Start no node."""
        for index in range(self.size):
            for channel in self._channels:
                self._reservations[index, channel] = Reservation()
        ports = {key: reservation.port for key, reservation in self._reservations.items()}
        self._network = (
            NamespaceNetwork(ports) if self.namespaces else ProxyNetwork(ports, self._proxied)
        )
        real_addresses = {key: self._network.address(*key) for key in ports}
        for index in range(self.size):
            proxy_addresses = self._network.dial_addresses(index)
            view = NodeView(
                index, self.size, self.root / f"data{index}", real_addresses, proxy_addresses
            )
            self.views.append(view)
            argv = self._argv(view)
            env = dict(self._env(view) if callable(self._env) else self._env or {})
            if any(argument.startswith("--tokens_file") for argument in argv):
                env["CLUSTER_SECRET"] = env.get("CLUSTER_SECRET") or SECRET
            if self._wall_clocks is not None:
                env |= self._wall_clocks.environment(index)
            self.nodes.append(
                NodeProcess(
                    f"node{index}",
                    argv,
                    log=self.root / f"node{index}.log",
                    cwd=self._cwd,
                    env=env,
                    fork="LD_PRELOAD" not in env,  # A fork cannot preload a library.
                    namespace=self._network.namespace(index),
                )
            )

    def close(self) -> None:
        """Kill all nodes, delete the network and release the ports."""
        if "COVERAGE_PROCESS_START" in os.environ:  # A killed process cannot save its coverage.
            for node in self.nodes:
                node.stop_or_kill()
        self.power_cut()
        self._network.close()
        for reservation in self._reservations.values():
            reservation.release()

    def start(self, index: int) -> None:
        """Start one node without waiting for it to become ready."""
        self.nodes[index].start()

    async def start_all(self, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        """Start every node that is not running, and wait until all nodes are ready."""
        for index in range(self.size):
            if not self.nodes[index].running:
                self.start(index)
        await asyncio.gather(*(self.ready(index, timeout_s) for index in range(self.size)))

    async def ready(self, index: int, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        """Wait until a node responds with 200 on the readiness path."""
        url = self.url(index, self._ready_path)
        await self.nodes[index].wait_url(url, timeout_s=timeout_s, tls=self.tls)

    async def terminate_all(self) -> list[int]:
        """Send SIGTERM to all nodes at once and return their exit codes, ordered by index."""
        return list(await asyncio.gather(*(node.terminate() for node in self.nodes)))

    # Client access

    def url(self, index: int, path: str = "") -> str:
        """Return the URL of `path` on one node."""
        return f"{self.scheme}://{self.views[index].bind(self._channels[0])}{path}"

    @property
    def urls(self) -> list[str]:
        """The client URLs of all nodes."""
        return [self.url(index) for index in range(self.size)]

    def client(self, index: int, headers: Mapping[str, str] | None = None) -> HttpClient:
        """Return a new HTTP client for one node. The caller must close it."""
        merged_headers = {**self._headers, **(headers or {})}
        return HttpClient.from_url(self.url(index), tls=self.tls, headers=merged_headers)

    # Process faults

    def kill(self, index: int) -> None:
        """Kill one node with SIGKILL."""
        self.nodes[index].kill()

    def power_cut(self) -> None:
        """Kill all nodes simultaneously with SIGKILL.

        Unlike a real power cut, this keeps unsynced data. Only the simulations discard that.
        """
        for node in self.nodes:
            node.kill_nowait()
        for node in self.nodes:
            node.kill()

    def pause(self, index: int) -> None:
        """Suspend one node with SIGSTOP."""
        self.nodes[index].pause()

    def resume(self, index: int) -> None:
        """Resume a suspended node with SIGCONT."""
        self.nodes[index].resume()

    # Network faults. Each applies to the connections that `source` opens to `target`. Unless
    # `one_way` is set, it also applies to those that `target` opens to `source`.

    def cut(self, source: int, target: int, *, one_way: bool = False) -> None:
        """Reset the connections between two nodes and refuse new ones."""
        self._network.cut(self._pairs(source, target, one_way))

    def blackhole(self, source: int, target: int | None = None, *, one_way: bool = False) -> None:
        """Keep the connections between two nodes open, but forward no data.

        Without `target`, the node `source` vanishes for all other nodes and for the clients. That
        requires namespaces.
        """
        self._network.blackhole(self._pairs(source, target, one_way))

    def delay(
        self, source: int, target: int | None, delay_ms: float, *, one_way: bool = False
    ) -> None:
        """Delay the data on the connections between two nodes, in both directions.

        With namespaces, `one_way` has no effect, and a `target` of None stands for all other nodes
        and the clients.
        """
        self._network.delay(self._pairs(source, target, one_way), delay_ms)

    def lose_packets(
        self, source: int, target: int | None = None, *, percent: float, one_way: bool = False
    ) -> None:
        """Drop a random share of the IP packets between two nodes. This requires namespaces.

        Unlike in the other faults, `one_way` selects the packets that `source` sends, whichever
        side opened the connection. Without `target`, the loss applies between `source` and all
        other nodes and the clients.
        """
        self._network.lose_packets(self._pairs(source, target, one_way), percent)

    def partition(self, *groups: Iterable[int], silent: bool = False) -> None:
        """Partition the network so that only nodes in the same group can communicate.

        A node that is in no group is isolated. The clients still reach every node. If `silent` is
        true, the links are blackholed instead of cut.
        """
        group_of = {index: number for number, group in enumerate(groups) for index in group}
        disconnect = self._network.blackhole if silent else self._network.cut
        disconnect(
            (source, target)
            for source, target in itertools.permutations(range(self.size), 2)
            if source not in group_of or group_of[source] != group_of.get(target)
        )

    def heal(self) -> None:
        """Restore all links."""
        self._network.heal()

    def _pairs(self, source: int, target: int | None, one_way: bool) -> list[tuple[int, int]]:
        """Return the ordered pairs of nodes that a fault applies to."""
        everyone = (CLIENTS, *range(self.size))
        targets = [other for other in everyone if other != source] if target is None else [target]
        pairs = [(source, other) for other in targets]
        return pairs if one_way else pairs + [(other, source) for other in targets]
