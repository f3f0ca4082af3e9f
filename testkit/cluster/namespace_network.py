"""A real IP network in which each node has its own network namespace.

Every node, and the thread that runs the test, is connected to a router by a veth pair. The router
has its own namespace, where nftables drops, rejects or delays the packets that it forwards. The
nodes' kernels therefore behave as they do on a failing network: connection attempts hang, TCP
retransmits with backoff, and a peer that vanishes sends no reset. Nothing is changed in the host's
namespace.

All addresses are in 127.0.0.0/8, which the namespaces are configured to route. A test can thus use
the same flags as on loopback, without a cluster secret or a tokens file.
"""

import itertools
import threading
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, closing
from typing import Final

from testkit.cluster.delay_line import DelayLine
from testkit.cluster.namespaces import Namespace, namespaces_unavailable

CLIENTS: Final = -1
"""Stands for the test's clients wherever a network fault takes the index of a node."""

# All interfaces share one MAC address and have ARP disabled. Such an interface sends its frames to
# its own address, which the other end of the veth pair then accepts.
_LINK_OPTIONS: Final = "address 02:00:00:00:00:01 arp off up"
_DELAY_DEVICE: Final = "delay"
_subnet_numbers: Final = itertools.cycle(range(1, 255))


def _create_namespace() -> Namespace:
    """Create a namespace in which only 127.0.0.1 is local and the rest of 127.0.0.0/8 is routed."""
    namespace = Namespace.create()
    for scope in ("all", "default"):
        namespace.sysctl(f"ipv4/conf/{scope}/route_localnet", 1)
        namespace.sysctl(f"ipv4/conf/{scope}/rp_filter", 0)
    namespace.ip(
        "link set dev lo up", "address del 127.0.0.1/8 dev lo", "address add 127.0.0.1/32 dev lo"
    )
    return namespace


class _ClientNamespace(threading.local):
    """The namespace that a thread stays in while it has at least one network open.

    A thread can be in only one namespace, so all of its networks share it.
    """

    def __init__(self) -> None:
        self._users = 0
        self._cleanup = ExitStack()

    def acquire(self) -> Namespace:
        if self._users == 0:
            self._namespace = self._cleanup.enter_context(closing(_create_namespace()))
            self._cleanup.enter_context(self._namespace.entered())
        self._users += 1
        return self._namespace

    def release(self) -> None:
        self._users -= 1
        if self._users == 0:
            self._cleanup.close()


_client_namespace: Final = _ClientNamespace()


def stay_in_client_namespace() -> None:
    """Move the calling thread into the clients' namespace permanently.

    The threads that it starts from now on can reach every network that it creates later.
    """
    _client_namespace.acquire()


class NamespaceNetwork:
    """The namespaces of one cluster, and the faults between them.

    Creating the network moves the calling thread into the clients' namespace, and `close()` moves
    it back. Threads and processes that it starts in between can reach the nodes, but not the
    host's loopback interface. Threads that already exist cannot reach the nodes. A client that
    keeps a background thread for the life of the process must therefore run in a subprocess.

    Args:
        ports: The listening ports of each node, keyed by the node's index and the channel.

    Raises:
        RuntimeError: This system cannot create network namespaces.
    """

    def __init__(self, ports: Mapping[tuple[int, str], int]) -> None:
        if reason := namespaces_unavailable():
            raise RuntimeError(reason)
        self._ports = ports
        self._subnet = next(_subnet_numbers)
        self._rules: list[str] = []
        self._delays_ms: dict[tuple[str, str], float] = {}
        self._delay_line: DelayLine | None = None
        self._namespaces: dict[int, Namespace] = {}
        with ExitStack() as cleanup:
            self._router = cleanup.enter_context(closing(_create_namespace()))
            self._router.sysctl("ipv4/ip_forward", 1)
            for index in sorted({index for index, _ in ports}):
                self._namespaces[index] = cleanup.enter_context(closing(_create_namespace()))
            self._namespaces[CLIENTS] = _client_namespace.acquire()
            cleanup.callback(_client_namespace.release)
            for index in self._namespaces:
                self._connect(index)
            # The clients' namespace may outlive this network.
            cleanup.callback(self._namespaces[CLIENTS].ip, f"link del dev net{self._subnet}")
            self._cleanup = cleanup.pop_all()

    def _connect(self, index: int) -> None:
        """Connect one namespace to the router."""
        namespace, host = self._namespaces[index], self._host(index)
        router_device, device = f"port{index + 1}", f"net{self._subnet}"
        self._router.ip(
            f"link add name {router_device} type veth peer name {device} netns {namespace.path}",
            f"link set dev {router_device} {_LINK_OPTIONS}",
            f"route add {host} dev {router_device}",
        )
        namespace.ip(
            f"link set dev {device} {_LINK_OPTIONS}",
            f"address add {host}/32 dev {device}",
            f"route add 127.{self._subnet}.0.0/24 dev {device} src {host}",
        )

    def _host(self, index: int) -> str:
        return f"127.{self._subnet}.0.{254 if index == CLIENTS else index + 1}"

    def address(self, index: int, channel: str) -> str:
        """Return the `host:port` on which a node listens."""
        return f"{self._host(index)}:{self._ports[index, channel]}"

    def dial_addresses(self, index: int) -> dict[tuple[int, str], str]:
        """Return no addresses, because nodes connect to each other directly."""
        return {}

    def namespace(self, index: int) -> Namespace:
        """Return the namespace in which a node runs."""
        return self._namespaces[index]

    # Faults. Each pair (source, target) stands for the connections that source opens to target.

    def cut(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Respond to every packet of the connections with a TCP reset."""
        self._add_rules(self._match_connections(pairs), "reject with tcp reset")

    def blackhole(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Drop every packet of the connections."""
        self._add_rules(self._match_connections(pairs), "drop")

    def lose_packets(self, pairs: Iterable[tuple[int, int]], percent: float) -> None:
        """Drop a random share of the packets that travel from each source to its target."""
        matches = [self._match_packets(source, target) for source, target in pairs]
        # The offset makes the numbers range from 1 to 10,000, so that 0% and 100% are exact.
        self._add_rules(matches, f"numgen random mod 10000 offset 1 le {round(percent * 100)} drop")

    def delay(self, pairs: Iterable[tuple[int, int]], delay_ms: float) -> None:
        """Delay all packets between each source and its target, in both directions."""
        for source, target in pairs:
            hosts = self._host(source), self._host(target)
            self._delays_ms[hosts] = self._delays_ms[hosts[::-1]] = delay_ms
        if self._delay_line is None:
            with self._router.entered():
                self._delay_line = self._cleanup.enter_context(closing(DelayLine(_DELAY_DEVICE)))
            self._router.ip(
                f"link set dev {_DELAY_DEVICE} txqueuelen 10000 up",
                f"route add default dev {_DELAY_DEVICE} table 1",
                "rule add fwmark 1 table 1",
            )
        self._delay_line.delays_ms = dict(self._delays_ms)
        self._apply()

    def heal(self) -> None:
        """Remove all faults."""
        self._rules.clear()
        self._delays_ms.clear()
        self._apply()

    def close(self) -> None:
        """Delete the namespaces. The thread that created the network must call this."""
        self._cleanup.close()

    def _match_packets(self, source: int, target: int) -> str:
        return f"ip saddr {self._host(source)} ip daddr {self._host(target)}"

    def _match_connections(self, pairs: Iterable[tuple[int, int]]) -> list[str]:
        """Return nftables expressions that match both directions of the connections."""
        matches = []
        selected = set(pairs)
        for source, target in sorted(selected):
            outbound = self._match_packets(source, target)
            if (target, source) in selected:
                matches.append(f"{outbound} ip protocol tcp")
                continue
            inbound = self._match_packets(target, source)
            for (index, _), port in self._ports.items():
                if index == target:
                    matches += [f"{outbound} tcp dport {port}", f"{inbound} tcp sport {port}"]
        return matches

    def _add_rules(self, matches: Iterable[str], action: str) -> None:
        self._rules += [f"{match} {action}" for match in matches]
        self._apply()

    def _apply(self) -> None:
        """Replace the router's rules atomically."""
        marks = [
            f"ip saddr {source} ip daddr {target} meta mark set 1"
            for source, target in self._delays_ms
        ]
        # A delayed packet passes the router twice. It must not be delayed or filtered again.
        skip_delayed = f'iifname "{_DELAY_DEVICE}" accept'
        lines = ["flush ruleset", "table ip faults {"]
        for hook, rules in (("prerouting", marks), ("forward", self._rules)):
            header = f"type filter hook {hook} priority 0;"
            lines += [f"chain {hook} {{", header, skip_delayed, *rules, "}"]
        self._router.nft("\n".join([*lines, "}"]))
