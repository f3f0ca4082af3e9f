"""The node's configuration. No other module reads the command line or the environment.

An invalid setting raises `ConfigError`. The process then prints one line to stderr and exits with
status 2 before it has written anything.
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
    bounded_int,
    positive_int,
    setting,
    yes_or_no,
)


@dataclass(frozen=True, kw_only=True)
class Config(settings.NodeConfig):
    """The settings of a node.

    Attributes:
        position: The node's position in `peers`, starting at 1. This is also its Raft ID.
    """

    raft_addr: Address = setting(parse_address, "Address (host:port) to listen on for other nodes.")
    http_addr: Address = setting(parse_address, "Address (host:port) to listen on for clients.")
    peers: tuple[Address, ...] = setting(
        parse_addresses,
        "Comma-separated Raft addresses of all nodes, including this one. Use the same order on "
        "every node, because a node's position in the list is its identity.",
    )
    peer_http_addrs: tuple[Address, ...] = setting(
        parse_addresses, "HTTP addresses of all nodes, in the same order as --peers."
    )
    advertise_raft_addr: Address | None = setting(
        parse_advertised_address,
        "Address at which other nodes reach this node, such as behind NAT or a published port.",
        default=None,
        default_text="--raft_addr",
    )
    advertise_http_addr: Address | None = setting(
        parse_advertised_address,
        "Address at which clients reach this node, such as behind NAT or a published port.",
        default=None,
        default_text="--http_addr",
    )
    join: bool = setting(
        yes_or_no,
        "Wait to be added to a running cluster (lock-manager members add) instead of "
        "bootstrapping a new one.",
        default=False,
    )
    await_restore: bool = setting(
        yes_or_no,
        "Reject clients while the cluster is empty, until lock-manager restore or raise-tokens has "
        "run. Set it on every node. It has no effect on a cluster that has issued a token.",
        default=False,
    )
    classroom: bool = setting(yes_or_no, CLASSROOM_HELP, default=False)
    heartbeat_ms: int = setting(
        positive_int,
        "Interval between the leader's heartbeats.",
        default=50,
        classroom_default=2000,
    )
    election_timeout_ms: int = setting(
        positive_int,
        "Minimum time without a heartbeat before a follower starts an election. The actual "
        "timeout is random, up to twice this value.",
        default=300,
        classroom_default=6000,
    )
    lock_delay_ms: int = setting(
        bounded_int(),
        "Time for which a lock cannot be acquired after a lease on it has expired.",
        default=0,
    )
    snapshot_entries: int = setting(
        positive_int, "Number of log entries between snapshots.", default=20_000
    )
    position: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        super().__post_init__()
        # The dataclass is frozen, so bypass setattr.
        vars(self)["position"] = self._find_position()
        for flag, address in (("--raft_addr", self.raft_addr), ("--http_addr", self.http_addr)):
            self.require_cluster_secret(flag, address)
        if self.heartbeat_ms * 2 > self.election_timeout_ms:
            raise ConfigError(
                f"--election_timeout_ms: {self.election_timeout_ms} must be at least twice "
                f"--heartbeat_ms ({self.heartbeat_ms})"
            )

    def _find_position(self) -> int:
        """Validate the two address lists and return this node's position in them.

        The node may be listed under its listening address or its advertised address.
        """
        if len(self.peers) != len(self.peer_http_addrs):
            raise ConfigError(
                f"--peer_http_addrs: lists {len(self.peer_http_addrs)} nodes, but --peers lists "
                f"{len(self.peers)}"
            )
        if set(self.peers) & set(self.peer_http_addrs):
            raise ConfigError("--peers and --peer_http_addrs must not have an address in common")
        own_addr = next(
            (
                address
                for address in (self.public_raft_addr, self.raft_addr)
                if address in self.peers
            ),
            None,
        )
        if own_addr is None:
            raise ConfigError(
                "--peers: must list every node, but does not include this node's "
                f"{self._flag_name('raft')} {self.public_raft_addr}"
            )
        index = self.peers.index(own_addr)
        if self.peer_http_addrs[index] not in (self.public_http_addr, self.http_addr):
            raise ConfigError(
                f"--peer_http_addrs: must list this node's {self._flag_name('http')} "
                f"{self.public_http_addr} at the same position as {own_addr} in --peers"
            )
        return index + 1

    def _flag_name(self, kind: str) -> str:
        """Return the flag that sets the public address of `kind`, either "raft" or "http"."""
        advertised = getattr(self, f"advertise_{kind}_addr")
        return f"--{kind}_addr" if advertised is None else f"--advertise_{kind}_addr"

    @property
    def public_raft_addr(self) -> Address:
        """The address at which other nodes reach this node."""
        return self.advertise_raft_addr or self.raft_addr

    @property
    def public_http_addr(self) -> Address:
        """The address at which clients reach this node."""
        return self.advertise_http_addr or self.http_addr


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Build the configuration from command-line arguments and environment variables.

    Raises:
        ConfigError: A flag, a file or a combination of flags is invalid.
        HelpRequested: The arguments contain `--help`.
    """
    description = "Run one node of a fault-tolerant lock service."
    return settings.load(Config, argv, environ, "LOCK_MANAGER", description)
