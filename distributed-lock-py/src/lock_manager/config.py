"""The node's configuration. No other module reads the command line or the environment.

An invalid setting raises `ConfigError`. The process then prints one line to stderr and exits with
status 2 before it has written anything.
"""

import os
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field

from lock_manager.vendor.nodekit.config import settings
from lock_manager.vendor.nodekit.config.access import Access, choose_access
from lock_manager.vendor.nodekit.config.address_settings import (
    addr_setting,
    advertise_addr_setting,
    choose_peers_or_join,
    find_own_index,
    join_setting,
    peers_setting,
)
from lock_manager.vendor.nodekit.config.addresses import (
    Address,
    parse_address,
    parse_addresses,
    parse_advertised_address,
)
from lock_manager.vendor.nodekit.config.settings import (
    ConfigError,
    bounded_int,
    positive_int,
    setting,
    yes_or_no,
)
from lock_manager.vendor.nodekit.system import remedies


def _parse_join(text: str) -> bool | tuple[Address, ...]:
    """Parse the addresses of members, or the Boolean form of `--join`."""
    try:
        return yes_or_no(text)
    except ValueError:
        return parse_addresses(text)


@dataclass(frozen=True, kw_only=True)
class Config(settings.NodeConfig):
    """The settings of a node.

    Attributes:
        position: The node's Raft ID. Until its store or the cluster has supplied one, this is its
            position in `peers`, starting at 1, or 0 with `--join=ADDR`.
        has_peers_flag: Whether `--peers` was given.
    """

    addr: Address | None = addr_setting(default=None)
    advertise_addr: Address | None = advertise_addr_setting()
    peers: tuple[Address, ...] = peers_setting(
        "A new cluster needs the same order on every node. With two ports, list the Raft addresses."
    )
    join: bool | tuple[Address, ...] = join_setting(
        "Without a value, the node takes its position from --peers and waits to be added.",
        _parse_join,
        bare_value="yes",
    )
    raft_addr: Address = setting(
        parse_address,
        "Separate address to listen on for other nodes.",
        default=None,
        default_text="--addr",
    )
    http_addr: Address = setting(
        parse_address,
        "Separate address to listen on for clients.",
        default=None,
        default_text="--addr",
    )
    peer_http_addrs: tuple[Address, ...] = setting(
        parse_addresses,
        "HTTP addresses of all nodes, in the same order as --peers. Required with two ports.",
        default=(),
        default_text="--peers",
    )
    advertise_raft_addr: Address | None = setting(
        parse_advertised_address,
        "Address at which other nodes reach this node, such as behind NAT or a published port.",
        default=None,
        default_text="--advertise_addr with one port, or --raft_addr",
    )
    advertise_http_addr: Address | None = setting(
        parse_advertised_address,
        "Address at which clients reach this node, such as behind NAT or a published port.",
        default=None,
        default_text="--advertise_addr, or --http_addr",
    )
    await_restore: bool = setting(
        yes_or_no,
        "Reject clients while the cluster is empty, until lock-manager restore or raise-tokens has "
        "run. Set it on every node. It has no effect on a cluster that has issued a token. If "
        "you leave it set, it also keeps clients away after an unnoticed loss of all disks.",
        default=False,
    )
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
        positive_int, "Maximum number of log entries between snapshots.", default=20_000
    )
    access: Access = field(init=False)
    position: int = field(init=False, default=0)
    has_peers_flag: bool = field(init=False, default=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._resolve_addresses()
        if self.peers and self.join_addrs:
            own_addresses = {self.public_raft_addr, self.raft_addr}
            peers, join = choose_peers_or_join(self.peers, self.join_addrs, own_addresses)
            http_addrs = self.peer_http_addrs if peers else ()
            vars(self).update(peers=peers, join=join, peer_http_addrs=http_addrs)
        if self.join_addrs:
            self._check_join()
        else:
            self._resolve_peers()
        vars(self)["access"] = choose_access(
            self, self.raft_addr, self.http_addr, self.public_raft_addr, self.public_http_addr
        )
        if self.heartbeat_ms * 2 > self.election_timeout_ms:
            raise ConfigError(
                f"--election_timeout_ms: {self.election_timeout_ms} must be at least twice "
                f"--heartbeat_ms ({self.heartbeat_ms})"
            )

    def _resolve_addresses(self) -> None:
        """Fill in the addresses that default to `--addr` and `--advertise_addr`."""
        values = vars(self)  # The dataclass is frozen, so bypass setattr.
        for name in ("raft_addr", "http_addr"):
            values[name] = values[name] or self.addr
            if values[name] is None:
                raise ConfigError(
                    "the following arguments are required: --addr, or --raft_addr and --http_addr"
                )
        values["advertise_http_addr"] = self.advertise_http_addr or self.advertise_addr
        if self.has_one_port:
            values["advertise_raft_addr"] = self.advertise_raft_addr or self.advertise_addr

    def _check_join(self) -> None:
        if self.peer_http_addrs:
            raise ConfigError(
                "--join: addresses cannot be combined with --peer_http_addrs unless --peers is set"
            )
        for kind, address in (("raft", self.public_raft_addr), ("http", self.public_http_addr)):
            if address.is_wildcard:
                raise ConfigError(
                    f"--join: other nodes cannot connect to the wildcard address {address}: set "
                    f"{self.advertise_flag(kind)}"
                )

    def _resolve_peers(self) -> None:
        """Fill in the two address lists, and this node's position in them."""
        if self.join and not self.peers:
            raise ConfigError("--join: expected the address of a member, as in --join=host:port")
        values = vars(self)
        values["has_peers_flag"] = bool(self.peers)
        values["peers"] = self.peers or (self.public_raft_addr,)
        index = find_own_index(
            self.peers, self.public_raft_addr, self.raft_addr, self.advertise_flag("raft")
        )
        values["position"] = index + 1
        if not self.peer_http_addrs and (self.has_one_port or len(self.peers) == 1):
            values["peer_http_addrs"] = (
                *self.peers[:index],
                self.public_http_addr,
                *self.peers[index + 1 :],
            )
        self._check_http_addrs(index)

    def _check_http_addrs(self, index: int) -> None:
        """Check `--peer_http_addrs` against `--peers`, in which this node has the given index."""
        if len(self.peers) != len(self.peer_http_addrs):
            raise ConfigError(
                f"--peer_http_addrs: lists {len(self.peer_http_addrs)} nodes, but --peers lists "
                f"{len(self.peers)}"
            )
        for raft_addr, http_addr in zip(self.peers, self.peer_http_addrs, strict=True):
            if http_addr != raft_addr and http_addr in self.peers:
                raise ConfigError(
                    f"--peers and --peer_http_addrs: two nodes have an address in common, "
                    f"{http_addr}"
                )
        if self.peer_http_addrs[index] not in (self.public_http_addr, self.http_addr):
            raise ConfigError(
                f"--peer_http_addrs: must list this node's HTTP address {self.public_http_addr} at "
                f"the same position as {self.peers[index]} in --peers"
            )

    def at_position(self, position: int) -> Config:
        """Return a copy for a node whose position has become known."""
        config = copy(self)
        vars(config)["position"] = position
        return config

    def listen_flag(self, kind: str) -> str:
        """Return the flag that sets the listening address of `kind`, either "raft" or "http"."""
        return "--addr" if getattr(self, f"{kind}_addr") == self.addr else f"--{kind}_addr"

    def advertise_flag(self, kind: str) -> str:
        """Return the flag that sets the public address of `kind`, either "raft" or "http"."""
        return "--advertise_addr" if self.has_one_port else f"--advertise_{kind}_addr"

    @property
    def has_one_port(self) -> bool:
        """Whether clients and peers connect to the same socket."""
        return self.raft_addr == self.http_addr

    def admin_command(self, *arguments: str) -> str:
        """Return a command that sends an admin request to this node, for use in a remedy."""
        url = f"{self.scheme}://{self.public_http_addr}"
        trust = ("--ca", self.tls.ca or self.tls.cert) if self.tls else ()
        token_hint = " with an admin token in LOCK_MANAGER_TOKEN" if self.tokens_file else ""
        return remedies.command(*arguments, "--url", url, *trust) + token_hint

    @property
    def join_addrs(self) -> tuple[Address, ...]:
        """The members through which to join. The Boolean form of `--join` names none."""
        return () if isinstance(self.join, bool) else self.join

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
