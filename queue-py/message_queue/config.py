"""The configuration of a queue node. See `nodekit/config/settings.py` for how it is loaded."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from message_queue.core.messages import MAX_MEMBERS
from message_queue.vendor.nodekit.config.access import Access, choose_access
from message_queue.vendor.nodekit.config.address_settings import (
    addr_setting,
    advertise_addr_setting,
    choose_peers_or_join,
    find_own_index,
    join_setting,
    peers_setting,
)
from message_queue.vendor.nodekit.config.addresses import (
    Address,
)
from message_queue.vendor.nodekit.config.settings import (
    ConfigError,
    NodeConfig,
    bounded_int,
    existing_file,
    load,
    one_of,
    positive_int,
    setting,
    yes_or_no,
)


@dataclass(frozen=True, kw_only=True)
class Config(NodeConfig):
    """The settings of a node.

    `position` identifies the node in the ring, the list of cluster members. It is the node's index
    in `--peers`, or the position that the node was assigned when it joined. It is -1 until it is
    known.
    """

    addr: Address = addr_setting()
    advertise_addr: Address | None = advertise_addr_setting()
    peers: tuple[Address, ...] = peers_setting(
        "Its order and length are fixed when the cluster is bootstrapped. A stored ring overrides "
        "this list."
    )
    join: tuple[Address, ...] = join_setting(
        "If the two lists differ, every node joins. A new node that is listed also joins if it "
        "finds a running cluster to whose initial nodes it cannot belong."
    )
    found_with_majority: bool = setting(
        yes_or_no,
        "Bootstrap a new cluster after three seconds even if some of --peers are missing. This "
        "is unsafe if a disk is lost before they arrive.",
        default=False,
    )
    replication_factor: int = setting(
        bounded_int(1, 1 << 20),
        "Number of nodes that store each message. To change it after the cluster is bootstrapped, "
        "you must empty all data directories.",
        default=3,
        default_text="3, or all nodes if there are fewer",
    )
    virtual_nodes: int = setting(
        bounded_int(1, 4096),
        "Number of points that each node has on the hash ring. To change it after the cluster is "
        "bootstrapped, you must empty all data directories.",
        default=128,
    )
    fsync: str = setting(
        one_of("always", "interval", "never"),
        "When a message counts as stored: after it is synced to disk (always), with a sync "
        "following within 100 ms (interval), or after it is written to the kernel (never).",
        default="always",
    )
    segment_bytes: int = setting(
        bounded_int(64 << 10, 1 << 31),
        "Size of each log file.",
        default=64 << 20,
        default_text="64 MiB",
    )
    memory_bytes: int = setting(
        positive_int,
        "Memory limit for messages. Bodies above the limit are kept only on disk.",
        default=128 << 20,
        default_text="128 MiB",
    )
    queues_file: Path | None = setting(
        existing_file,
        "JSON file with queues, topics and their settings, which the node creates at startup. "
        "If an entry is invalid, the node exits with an error that names it. The file is applied "
        "as soon as the cluster can serve requests, and /readyz waits up to 30 seconds for that.",
        default=None,
    )
    position: int = -1
    may_join: bool = False
    """Whether `--join` was ignored because it equals `--peers`, which lists this node."""
    access: Access = field(init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        vars(self)["access"] = choose_access(self, self.addr, self.public_addr)
        if self.position >= 0:
            return
        own_addresses = {self.public_addr, self.addr}
        # If the lists differ, a node that is in `--peers` keeps both, and joins. Released command
        # lines add a node that way, as in `--peers=A,B,C,D --join=A`.
        if own_addresses.isdisjoint(self.peers) or {*self.peers} == {*self.join}:
            peers, join = choose_peers_or_join(self.peers, self.join, own_addresses)
            vars(self).update(peers=peers, join=join, may_join=bool(self.join and peers))
        if not (self.peers or self.join):
            vars(self)["peers"] = (self.public_addr,)  # The dataclass is frozen.
        if len(self.peers) > MAX_MEMBERS:
            raise ConfigError(f"--peers: a cluster can have at most {MAX_MEMBERS} nodes")
        if self.peers:
            vars(self)["position"] = find_own_index(self.peers, self.public_addr, self.addr)

    @property
    def public_addr(self) -> Address:
        """The address at which clients and peers reach this node."""
        return self.advertise_addr or self.addr


def parse(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Parse and validate the command line and the environment.

    Raises:
        ConfigError: A flag, a file, or a combination of them is invalid.
    """
    return load(
        Config, argv, environ, "MESSAGE_QUEUE", "Run one node of a replicated message queue."
    )
