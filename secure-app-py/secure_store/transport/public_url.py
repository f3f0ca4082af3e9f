"""Selection of the URL that a node gives to clients, for itself or for its peer.

The nodes pin each other's certificates and can connect to any address. A client that trusts a
certificate authority also verifies the host name, so it can follow a redirect only to a host that
the certificate names.
"""

import socket
from collections.abc import Sequence

from secure_store.config import Address, Config
from secure_store.transport.tls import Tls, covers
from secure_store.vendor.nodekit.config.addresses import is_ip_address, parse_address
from secure_store.vendor.nodekit.http.errors import Headers


def own_url(config: Config, tls: Tls) -> str:
    """Return this node's URL for clients. `--advertise_url` takes precedence."""
    address = parse_address(config.url)
    if address != config.addr or covers(tls.current.own_hosts, address.host):
        return config.url
    host = _choose_host(address, tls.current.own_hosts, tls.current.peer_hosts)
    if host is None and address.is_wildcard:
        host = socket.gethostname()
    return f"https://{Address(host or address.host, address.port)}"


def peer_url(known_url: str, config: Config, tls: Tls) -> str:
    """Return the peer's URL for clients. `known_url` is the URL at which this node reaches it."""
    try:
        address = parse_address(known_url)
    except ValueError:
        return known_url
    for url in (known_url, config.replica or config.primary):
        if url is not None and covers(tls.current.peer_hosts, parse_address(url).host):
            return url
    host = _choose_host(address, tls.current.peer_hosts, tls.current.own_hosts)
    return f"https://{Address(host or address.host, address.port)}"


class PeerHeader:
    """A cache of the response header that gives clients the peer's URL."""

    def __init__(self, config: Config, tls: Tls) -> None:
        self._config = config
        self._tls = tls
        self._inputs: object = None
        self._headers: Headers = ()

    def for_url(self, known_url: str) -> Headers:
        """Return the header for the URL at which this node reaches its peer, if there is one."""
        inputs = known_url, self._tls.current.peer_hosts
        if inputs != self._inputs:
            url = peer_url(known_url, self._config, self._tls) if known_url else ""
            is_valid = url and url.isascii() and url.isprintable()
            self._inputs, self._headers = inputs, (("X-Peer-Url", url),) if is_valid else ()
        return self._headers


def _choose_host(address: Address, hosts: Sequence[str], other_hosts: Sequence[str]) -> str | None:
    """Return a host from a node's certificate to replace its IP address, or None.

    A host that the other node's certificate also names does not identify this node.
    """
    if not is_ip_address(address.host):
        return None  # The operator has chosen this name.
    for host in hosts:
        is_loopback = Address(host, address.port).is_loopback
        if address.is_loopback if is_loopback else not ("*" in host or host in other_hosts):
            return host
    return None
