"""The description of itself that a node sends to its peers and records in the configuration."""

from __future__ import annotations

from lock_manager.config import Config
from lock_manager.core.peer_registry import PROTOCOL_VERSION, Hello
from lock_manager.core.raft import Member
from lock_manager.storage import Store


def build_hello(config: Config, store: Store, *, may_bootstrap: bool) -> Hello:
    """Build this node's handshake.

    It includes addresses only if the node has moved or advertises them explicitly. Otherwise they
    would override the other nodes' flags, which may point to a proxy.
    """
    raft_addr, http_addr = config.advertise_raft_addr, config.advertise_http_addr
    if store.moved:
        raft_addr = raft_addr or (None if config.raft_addr.is_wildcard else config.raft_addr)
        http_addr = http_addr or (None if config.http_addr.is_wildcard else config.http_addr)
    return Hello(
        protocol=PROTOCOL_VERSION,
        position=config.position,
        node_id=config.node_id,
        store_id=store.store_id,
        initial_size=len(config.peers) if may_bootstrap else 0,
        raft_addr=str(raft_addr or ""),
        http_addr=str(http_addr or ""),
        fallback_raft_addr=(
            "" if config.public_raft_addr.is_wildcard else str(config.public_raft_addr)
        ),
    )


def member_from_hello(hello: Hello) -> Member:
    """Convert a handshake to the corresponding configuration member."""
    return Member(
        node_id=hello.position,
        name=hello.node_id,
        store_id=hello.store_id,
        raft_addr=hello.raft_addr,
        http_addr=hello.http_addr,
    )
