"""What the node is told at the start. Nothing else reads argv or the environment.

A start-up mistake is a `ConfigError`: one line on stderr and exit code 2, before anything was
written.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from lock_manager.vendor.nodekit.config import settings
from lock_manager.vendor.nodekit.config.addresses import (
    Address,
    parse_address,
    parse_addresses,
    parse_advertised_address,
)
from lock_manager.vendor.nodekit.config.settings import (
    CLASSROOM_HELP,
    ConfigError,
    positive_int,
    setting,
    yes_or_no,
)
from lock_manager.vendor.nodekit.config.settings import (
    bounded_int as whole,
)


@dataclass(frozen=True, kw_only=True)
class Config(settings.NodeConfig):
    """`position`, from 1, is the node's place in `peers` and its name in Raft."""

    raft_addr: Address = setting(parse_address, "host:port for the other nodes")
    http_addr: Address = setting(parse_address, "host:port for clients")
    peers: tuple[Address, ...] = setting(
        parse_addresses,
        "raft_addr of every node, this one included, comma-separated and in the "
        "same order on every node: the place in the list is the node's identity",
    )
    peer_http_addrs: tuple[Address, ...] = setting(
        parse_addresses, "http_addr of every node, in the order of --peers"
    )
    advertise_raft_addr: Address | None = setting(
        parse_advertised_address,
        "where the other nodes reach --raft_addr, if that is elsewhere (NAT, published ports)",
        default=None,
        default_text="--raft_addr",
    )
    advertise_http_addr: Address | None = setting(
        parse_advertised_address,
        "where clients reach --http_addr, if that is elsewhere",
        default=None,
        default_text="--http_addr",
    )
    join: bool = setting(
        yes_or_no,
        "start without a vote and wait until a running cluster adds this node (POST "
        "/admin/members)",
        default=False,
    )
    classroom: bool = setting(yes_or_no, CLASSROOM_HELP, default=False)
    heartbeat_ms: int = setting(
        positive_int, "a leader's sign of life", default=50, classroom_default=2000
    )
    election_timeout_ms: int = setting(
        positive_int,
        "silence after which a follower asks for votes, drawn from [this, 2 x this)",
        default=300,
        classroom_default=6000,
    )
    lock_delay_ms: int = setting(
        whole(), "how long a lock stays free after a lease on it expired", default=0
    )
    snapshot_entries: int = setting(
        positive_int, "log entries after which a snapshot takes their place", default=20_000
    )
    position: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        super().__post_init__()
        vars(self)["position"] = self._position()
        for flag, address in (("--raft_addr", self.raft_addr), ("--http_addr", self.http_addr)):
            self.require_cluster_secret(flag, address)
        if self.heartbeat_ms * 2 > self.election_timeout_ms:
            raise ConfigError(
                f"--election_timeout_ms: {self.election_timeout_ms} must be at least twice "
                f"--heartbeat_ms ({self.heartbeat_ms})"
            )

    def _position(self) -> int:
        """The paired lists are as long as each other, name no address twice, and this node at one
        place in both, by where it listens or by what it advertises."""
        if len(self.peers) != len(self.peer_http_addrs):
            raise ConfigError(
                f"--peer_http_addrs: names {len(self.peer_http_addrs)} nodes, --peers "
                f"{len(self.peers)}"
            )
        if set(self.peers) & set(self.peer_http_addrs):
            raise ConfigError("--peers and --peer_http_addrs: have an address in common")
        own = next((a for a in (self.public_raft_addr, self.raft_addr) if a in self.peers), None)
        if own is None:
            raise ConfigError(
                f"--peers: does not name this node's own {self._flag('raft')} "
                f"{self.public_raft_addr}: it needs the address of every node, this one included"
            )
        at = self.peers.index(own)
        if self.peer_http_addrs[at] not in (self.public_http_addr, self.http_addr):
            raise ConfigError(
                f"--peer_http_addrs: does not name this node's own {self._flag('http')} "
                f"{self.public_http_addr} at the place that {own} has in --peers"
            )
        return at + 1

    def _flag(self, kind: str) -> str:
        advertised = getattr(self, f"advertise_{kind}_addr")
        return f"--{kind}_addr" if advertised is None else f"--advertise_{kind}_addr"

    @property
    def public_raft_addr(self) -> Address:
        return self.advertise_raft_addr or self.raft_addr

    @property
    def public_http_addr(self) -> Address:
        return self.advertise_http_addr or self.http_addr


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Raises ConfigError (a bad flag, file, or combination of them), or HelpAsked."""
    about = "One node of a fault-tolerant lock service."
    return settings.load(Config, argv, environ, "LOCK_MANAGER", about)
