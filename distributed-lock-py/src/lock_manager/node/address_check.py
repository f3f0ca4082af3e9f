"""Startup warnings about addresses that other machines probably cannot reach."""

import ipaddress
from collections.abc import Iterator

from lock_manager.config import Config
from lock_manager.core.raft import Configuration


def address_warnings(config: Config, raft_host: str, http_host: str) -> Iterator[str]:
    """Yield a warning for each address that cannot work in a cluster of several machines.

    `raft_host` and `http_host` are the IP addresses that the listening sockets are bound to.
    """
    if len(config.peers) == 1:
        return
    ports = (
        ("raft", config.raft_addr, config.public_raft_addr, raft_host, config.peers),
        ("http", config.http_addr, config.public_http_addr, http_host, config.peer_http_addrs),
    )
    for kind, listen_addr, public_addr, host, peer_addrs in (
        ports[:1] if config.has_one_port else ports
    ):
        flag = config.listen_flag(kind)
        if ipaddress.ip_address(host).is_loopback and not listen_addr.is_loopback:
            yield (
                f"{flag}: {listen_addr.host} resolves to the loopback address {host}, which "
                "other machines cannot reach: use a network address"
            )
        if public_addr.is_wildcard:
            yield (
                f"{flag}: other machines cannot connect to {public_addr}: set "
                f"{config.advertise_flag(kind)}"
            )
        loopback_peers = [
            str(address)
            for address in peer_addrs
            if address.is_loopback and address not in (listen_addr, public_addr)
        ]
        if loopback_peers and not public_addr.is_loopback:
            flag = "--peers" if kind == "raft" else "--peer_http_addrs"
            yield (
                f"{flag}: {', '.join(loopback_peers)} is a loopback address, "
                f"but this node is at {public_addr}"
            )


def unlisted_member_warnings(config: Config, configuration: Configuration) -> list[str]:
    """Return a warning if the nodes in `--peers` do not outnumber the other members.

    The listed nodes bootstrap again if they are all empty and reach no other member. While they are
    a majority, that takes more lost disks than any cluster tolerates.
    """
    names = [
        member.name
        for member in configuration.members
        if member.node_id > len(config.peers) and member.raft_addr not in map(str, config.peers)
    ]
    if config.join_addrs or len(names) < len(config.peers):
        return []
    flags = "it" if config.has_one_port else "it and --peer_http_addrs"
    return [
        f"--peers omits {', '.join(names)}. List all current members in {flags}, in any order, or "
        "this node could form a second cluster after losing its disk"
    ]
