"""Matching a host against the alternative names of a certificate."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence


def covers(certificate_hosts: Sequence[str], host: str) -> bool:
    """Return whether a certificate with these alternative names is valid for `host`."""
    if is_ip_address(host):
        return str(ipaddress.ip_address(host)) in certificate_hosts
    name = host.lower()
    return name in certificate_hosts or f"*.{name.partition('.')[2]}" in certificate_hosts


def is_ip_address(host: str) -> bool:
    """Return whether a host is an IP address and not a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
