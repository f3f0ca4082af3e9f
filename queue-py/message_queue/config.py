"""What a node of the queue is told when it starts; see `nodekit/config/settings.py`."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from message_queue.core.messages import MAX_MEMBERS
from message_queue.vendor.nodekit.config.addresses import (
    Address,
    parse_address,
    parse_addresses,
    parse_advertised_address,
)
from message_queue.vendor.nodekit.config.settings import (
    CLASSROOM_HELP,
    ConfigError,
    Node,
    load,
    one_of,
    positive_int,
    readable_file,
    setting,
    yes_or_no,
)
from message_queue.vendor.nodekit.config.settings import (
    parse as whole,
)


@dataclass(frozen=True, kw_only=True)
class Config(Node):
    """`position` is this node's identity in the ring: its place in --peers, or what a joiner is
    given."""

    addr: Address = setting(parse_address, "host:port for clients and peers")
    advertise_addr: Address | None = setting(
        parse_advertised_address,
        "where others reach --addr, if that is elsewhere (NAT, published ports)",
        default=None,
        default_text="--addr",
    )
    data_dir: Path = setting(
        readable_file,
        "where this node keeps its data",
        default=None,
        default_text="data/<id>",
        flag="dataDir",
    )
    peers: tuple[Address, ...] = setting(
        parse_addresses,
        "host:port of every founding node, this one included, in the same order on "
        "every node; a stored ring overrides it",
        default=(),
    )
    join: tuple[Address, ...] = setting(
        parse_addresses,
        "host:port of any member (or several, by commas): become one too instead "
        "of founding a cluster",
        default=(),
    )
    found_with_majority: bool = setting(
        yes_or_no,
        "found a new cluster after three seconds though some of --peers are missing; "
        "unsafe if a disk is lost before they come",
        default=False,
    )
    replication_factor: int = setting(
        whole(1, 1 << 20),
        "nodes that hold each message",
        default=3,
        default_text="3, or all if fewer",
    )
    virtual_nodes: int = setting(whole(1, 4096), "points of each node on the ring", default=128)
    fsync: str = setting(
        one_of("always", "interval", "never"),
        "when a message counts as stored: synced to disk "
        "(always), synced within 100 ms, or handed to the kernel",
        default="always",
    )
    segment_bytes: int = setting(
        whole(64 << 10, 1 << 31),
        "size of one file of the log",
        default=64 << 20,
        default_text="64 MiB",
    )
    memory_bytes: int = setting(
        positive_int,
        "bodies beyond this stay on disk only",
        default=128 << 20,
        default_text="128 MiB",
    )
    classroom: bool = setting(yes_or_no, CLASSROOM_HELP, default=False)
    position: int = -1

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.position >= 0:
            return
        if not (self.peers or self.join):
            raise ConfigError("one of --peers (a founder) and --join is required")
        if len(self.peers) > MAX_MEMBERS:
            raise ConfigError(f"--peers: at most {MAX_MEMBERS} nodes")
        if self.peers:
            own = self.addr if self.public_addr not in self.peers else self.public_addr
            if own not in self.peers:
                hint = " (see --advertise_addr)" if self.public_addr.is_wildcard else ""
                raise ConfigError(
                    f"--peers: does not name this node's own address {self.public_addr}{hint}"
                )
            vars(self)["position"] = self.peers.index(own)
        self.check_exposed("--addr", self.addr)

    @property
    def public_addr(self) -> Address:
        """Where others reach this node."""
        return self.advertise_addr or self.addr


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Read and validate `argv`; raises ConfigError (bad flag, file, or combination of them)."""
    return load(Config, argv, environ, "MESSAGE_QUEUE", "One node of a replicated message queue.")
