"""Whether others can reach a node where its flags say, as far as it can tell by itself."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator

from lock_manager.config import Config


def doubts(config: Config, raft_host: str, http_host: str) -> Iterator[str]:
    """A sentence for each address that cannot be right for a cluster on several machines. `…_host`:
    the IP address on which the node listens, which may be another than the flag's."""
    if config.lacks_tokens(config.http_addr):
        yield f"--http_addr: whoever reaches {config.http_addr} may use it: see --tokens_file"
    if len(config.peers) == 1:
        return
    for kind, listened, public, host, named in (
        ("raft", config.raft_addr, config.public_raft_addr, raft_host, config.peers),
        ("http", config.http_addr, config.public_http_addr, http_host, config.peer_http_addrs),
    ):
        if ipaddress.ip_address(host).is_loopback and not listened.is_loopback:
            yield (
                f"--{kind}_addr: this machine takes {listened.host} for {host}, where no other "
                f"machine reaches it: name an address of its network"
            )
        if public.is_wildcard:
            yield (
                f"--{kind}_addr: others cannot dial {public}: tell them another address by "
                f"--advertise_{kind}_addr"
            )
        astray = [str(one) for one in named if one.is_loopback and one not in (listened, public)]
        if astray and not public.is_loopback:
            yield (
                f"{_flag(kind)}: {', '.join(astray)} is this machine for every node, and this node "
                f"is at {public}"
            )


def _flag(kind: str) -> str:
    return "--peers" if kind == "raft" else "--peer_http_addrs"
