"""The settings of the HTTP proxy through which a node fetches the keys of JWT issuers."""

import base64
import ipaddress
import re
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit


@dataclass(frozen=True, slots=True)
class IssuerProxy:
    """A proxy that supports `CONNECT`.

    Attributes:
        url: The URL without its credentials, so that no error can reveal them.
        headers: The headers for the proxy alone, which contain the credentials.
        direct_hosts: The hosts and domains that the node reaches without the proxy.
    """

    url: str
    headers: dict[str, str] = field(repr=False)
    direct_hosts: tuple[str, ...] = ()

    def serves(self, host: str) -> bool:
        """Return whether a connection to a host uses the proxy."""
        return not any(f".{host.rstrip('.')}".endswith(f".{each}") for each in self.direct_hosts)


def parse_proxy(text: str) -> IssuerProxy:
    """Parse a proxy's URL, or raise a `ValueError` that quotes no part of it."""
    with suppress(ValueError):
        parts = urlsplit(text)
        if text.rstrip("/") == f"http://{parts.netloc}" and parts.hostname and parts.port != 0:
            credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            headers = {"Proxy-Authorization": f"Basic {base64.b64encode(credentials).decode()}"}
            address = parts.netloc.rpartition("@")[2]
            return IssuerProxy(f"http://{address}", {} if parts.username is None else headers)
    raise ValueError("expected http://[USER:PASSWORD@]HOST:PORT, with a percent-encoded password")


def parse_hosts(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of host names, domains and IP addresses."""
    return tuple(_parse_host(host.strip(".[]")) for host in text.lower().replace(",", " ").split())


def _parse_host(text: str) -> str:
    try:
        return text if re.fullmatch(r"[\w.-]+", text) else str(ipaddress.ip_address(text))
    except ValueError:
        raise ValueError("expected hosts or domains, without ports, ranges or wildcards") from None
