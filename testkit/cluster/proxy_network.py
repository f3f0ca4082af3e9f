"""A loopback network in which the traffic between nodes can pass through fault-injecting proxies.

It needs no privileges and works on every platform.
"""

from collections.abc import Iterable, Mapping, Sequence

from testkit.cluster.proxy import LinkProxy


class ProxyNetwork:
    """One `LinkProxy` for each ordered pair of nodes and each proxied channel.

    Args:
        ports: The listening ports of each node, keyed by the node's index and the channel.
        proxied: The channels whose traffic passes through proxies.
    """

    def __init__(self, ports: Mapping[tuple[int, str], int], proxied: Sequence[str]) -> None:
        self._ports = ports
        self._proxied = proxied
        indexes = sorted({index for index, _ in ports})
        self._links = {
            (source, target, channel): LinkProxy(self.address(target, channel))
            for source in indexes
            for target in indexes
            for channel in proxied
            if source != target
        }

    def address(self, index: int, channel: str) -> str:
        """Return the `host:port` on which a node listens."""
        return f"127.0.0.1:{self._ports[index, channel]}"

    def dial_addresses(self, index: int) -> dict[tuple[int, str], str]:
        """Return the proxies through which a node reaches each peer and channel."""
        return {
            (target, channel): link.address
            for (source, target, channel), link in self._links.items()
            if source == index
        }

    def namespace(self, index: int) -> None:
        """Return None, because all nodes run in the caller's network namespace."""

    # Faults. Each pair (source, target) stands for the connections that source opens to target.

    def cut(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Reset the connections and refuse new ones."""
        for link in self._select_links(pairs):
            link.cut()

    def blackhole(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Keep the connections open, but forward no data."""
        for link in self._select_links(pairs):
            link.blackhole()

    def lose_packets(self, pairs: Iterable[tuple[int, int]], percent: float) -> None:
        """Raise `ValueError`, because a TCP proxy does not see individual packets."""
        raise ValueError("packet loss requires a cluster with namespaces=True")

    def delay(self, pairs: Iterable[tuple[int, int]], delay_ms: float) -> None:
        """Delay the data on the connections, in both directions."""
        for link in self._select_links(pairs):
            link.delay(delay_ms)

    def heal(self) -> None:
        """Remove all faults."""
        for link in self._links.values():
            link.heal()

    def close(self) -> None:
        """Close the proxies."""
        for link in self._links.values():
            link.close()

    def _select_links(self, pairs: Iterable[tuple[int, int]]) -> list[LinkProxy]:
        assert self._proxied, "this cluster has no proxied channel"
        keys = [(source, target, channel) for source, target in pairs for channel in self._proxied]
        if not all(key in self._links for key in keys):
            raise ValueError(
                "proxies exist only between two different nodes; a fault that involves the "
                "clients requires a cluster with namespaces=True"
            )
        return [self._links[key] for key in keys]
