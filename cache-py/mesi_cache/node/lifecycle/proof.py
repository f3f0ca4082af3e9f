"""The proof that a member may give up its data, because the running members have all of its keys.

The proof is a view in which the member holds no key and all homes are running, reported by a member
that has a lease in it. The member cannot become a holder again without copying the keys first.

Each of those homes must also have sent a report, because this member may be the only one to know
that a home runs on an old copy.

Suppose that C starts without its volume, so `guard.py` suspends its core. To A and B, C is down,
and they choose a view in which C holds no key. With that proof, C copies its keys. If B lacks its
volume too, there is no majority and no new view, so the real directories stay valid. Without
backups there is no proof, so the member waits for an operator unless `may_continue_empty` applies.
"""

from collections.abc import Collection, Sequence
from enum import Enum

import msgspec

from mesi_cache.config import Config
from mesi_cache.core.view import MIN_MEMBERS
from mesi_cache.storage.damage import EPHEMERAL_DISKS, START_NEW_CLUSTER, describe_remedy
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition, Report

_EMPTIED = (Condition.EMPTY, Condition.INCOMPLETE)


class Wait(Enum):
    """The cache's own reasons not to serve. A value is the template of the message."""

    NO_OTHER_COPY = "{remedy}"
    SEVERAL_EMPTIED = (
        "Several members lack their data, so all nodes wait. Check --data_dir, put the original "
        "files back, and start the other members{new_cluster}"
    )
    # The node has already stored its own `--peers`, so `--join` needs an empty directory.
    NOT_A_MEMBER = (
        "The running cluster does not list {config.node_id}, and its stored member list applies "
        "instead of --peers. To add this node, stop it, move {config.data_dir} away, and start it "
        "with --join={peer_url} instead of --peers"
    )
    # A node that has connected to any peer with the wrong list needs a new directory. If several
    # such nodes have accepted writes, only one of them may keep its directory.
    OTHER_MEMBER_LIST = (
        "This node's member list differs from the one that {peer_url} has stored. Restart the node "
        "that is wrong with the cluster's original --peers, and if that is not enough, with a new "
        "data directory too. An additional node needs --join instead"
    )

    def describe(self, config: Config, peer_url: str = "") -> str:
        """Return the message. `peer_url` is that of a node with another member list."""
        # On a loopback address, `fresh_start` gives this advice.
        new_cluster = f". If no copy is left, {START_NEW_CLUSTER}. {EPHEMERAL_DISKS}"
        return self.value.format(
            config=config,
            peer_url=peer_url,
            remedy=describe_remedy(config),
            new_cluster="" if config.addr.is_loopback else new_cluster,
        )


class Holders(msgspec.Struct, frozen=True):
    """The cache's `Report.detail`.

    Attributes:
        name: The sender's member name. The report itself has its `--id`.
        has_backups: Whether the sender's latest view has backups.
        homes: Running, undamaged members that together have every key. Empty if none are known.
        is_waiting: Whether the sender keeps its links open, but serves none of its keys.
        lists_joined_member: Whether the sender is held, and lists a peer that has used `--join`.
        is_catching_up: Whether the sender takes part in its view, but holds no key in it.
    """

    name: str = ""
    has_backups: bool = False
    homes: tuple[str, ...] = ()
    is_waiting: bool = False
    lists_joined_member: bool = False
    is_catching_up: bool = False


def has_proof(own: Holders, peers: Sequence[Report]) -> bool:
    """Return whether this member or one of `peers` knows that other members have all keys."""
    witnesses = [peer.decode_detail(Holders) for peer in peers if peer.condition.is_current]
    home_sets = [{*each.homes} for each in (own, *witnesses) if each.homes]
    # A lost disk can change this member's name, but no running peer has its former one.
    current_peers = {witness.name for witness in witnesses} - {own.name}
    return any(homes <= current_peers for homes in home_sets)


def must_all_wait(
    own: Holders, condition: Condition, members: Collection[str], peers: Sequence[Report]
) -> bool:
    """Return whether a directory was emptied before another member had copied its keys.

    Some keys are then unavailable until an operator acts. Members that still have other keys wait
    too, so that a cache whose directories were emptied in turn is never half up.
    """
    nodes = [(own, condition), *((peer.decode_detail(Holders), peer.condition) for peer in peers)]
    lacking_count = sum(node.is_catching_up or each in _EMPTIED for node, each in nodes)
    # A node that had joined returns with a new name, and waits until its old one is removed.
    is_emptied_waiting = any(
        each in _EMPTIED and (node.is_waiting or node.name not in members) for node, each in nodes
    )
    is_affected = own.has_backups or condition is not Condition.INTACT
    has_all_keys = any(node.homes for node, _ in nodes)
    return lacking_count >= 2 and is_emptied_waiting and is_affected and not has_all_keys


def may_continue_empty(
    config: Config, own: Holders, peers: Sequence[Report], *, is_embedded: bool
) -> bool:
    """Return whether the node may replace an empty or outdated directory without any copy.

    With memory or an origin as the store, the values are not in the directory. An embedded node has
    no operator, and without backups it has nothing to wait for.
    """
    if config.store == "memory" or config.has_origin:
        return True
    witnesses = [
        peer.decode_detail(Holders) for peer in peers if peer.condition is Condition.INTACT
    ]
    if witnesses:
        return is_embedded and not any(each.has_backups for each in (own, *witnesses))
    return is_embedded and (config.copies == 1 or len(config.members) < MIN_MEMBERS)
