"""Startup warnings about addresses that other machines probably cannot reach."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator

from lock_manager.config import Config


def doubts(config: Config, raft_host: str, http_host: str) -> Iterator[str]:
    """Yield a warning for each address that cannot work in a cluster of several machines.

    `raft_host` and `http_host` are the IP addresses that the listening sockets are bound to.
    """
    if config.lacks_tokens(config.http_addr):
        yield (
            f"--http_addr: {config.http_addr} accepts requests without authentication: see "
            "--tokens_file"
        )
    if len(config.peers) == 1:
        return
    for kind, listened, public, host, named in (
        ("raft", config.raft_addr, config.public_raft_addr, raft_host, config.peers),
        ("http", config.http_addr, config.public_http_addr, http_host, config.peer_http_addrs),
    ):
        if ipaddress.ip_address(host).is_loopback and not listened.is_loopback:
            yield (
                f"--{kind}_addr: {listened.host} resolves to the loopback address {host}, which "
                "other machines cannot reach: use a network address"
            )
        if public.is_wildcard:
            yield (
                f"--{kind}_addr: other machines cannot connect to {public}: set "
                f"--advertise_{kind}_addr"
            )
        astray = [str(one) for one in named if one.is_loopback and one not in (listened, public)]
        if astray and not public.is_loopback:
            yield (
                f"{_flag(kind)}: {', '.join(astray)} is a loopback address, but this node is at "
                f"{public}"
            )


def _flag(kind: str) -> str:
    return "--peers" if kind == "raft" else "--peer_http_addrs"
