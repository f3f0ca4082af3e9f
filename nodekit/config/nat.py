"""The rule for nodes whose advertised addresses work only inside their own network.

In a container network, a node may be `lock1:8000` for other containers and `127.0.0.1:8000` for the
host. No address works for both. With `--behind_nat`, a client is *internal* if it has reached the
node at its advertised address, which proves that such addresses work for that client. Any other
client is *external*, and must never be directed to an advertised address.

A node applies the rule to the `Host` header. It also reports its address in a response header, so
that clients and dashboards can apply the rule to the lists of members that they fetch.

That header is `X-Internal-Addr`. docs/node-reference.md lists the effects of the rule.
"""

from dataclasses import dataclass

INTERNAL_ADDR_HEADER = "X-Internal-Addr"


@dataclass(frozen=True, slots=True)
class Nat:
    """A node's advertised `host:port` if it runs with `--behind_nat`, and otherwise ""."""

    internal_addr: str = ""

    @property
    def headers(self) -> tuple[tuple[str, str], ...]:
        """The headers to add to the node's responses."""
        return ((INTERNAL_ADDR_HEADER, self.internal_addr),) if self.internal_addr else ()

    def is_external(self, address: str) -> bool:
        """Return whether a client that reaches the node at `address` is outside its network."""
        return bool(self.internal_addr) and _normalize(address) != _normalize(self.internal_addr)


NO_NAT = Nat()


def _normalize(address: str) -> tuple[str, str]:
    host, _, port = address.lower().rpartition(":")
    return "127.0.0.1" if host == "localhost" else host, port
