"""Checks of the data directories that run before a process claims an address.

A changed address list keeps its keys only through an address that is already a member (see
`address_list.py`). Without one, the addresses would form a second, empty cluster. The first cluster
would then miss all later writes, and serve outdated values if its addresses were listed again.
On disk, that looks the same as two programs that share a directory, so it only causes a warning.
"""

import logging
import os
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.members import first_url
from mesi_cache.embedded.address_list import directory_name, read_membership
from mesi_cache.errors import CacheError
from mesi_cache.storage.directory.members_file import StoredMembership

log = logging.getLogger(__name__)


class UnusableDataError(ConfigError, CacheError):
    """The node cannot start with its data directory. A call that starts the node raises this."""


class SlotCheck:
    """The check that a node can use its slots without abandoning or mixing stored keys.

    Args:
        slots: The configuration of each address in the list.
        local_urls: The URLs of the nodes that run in this process. The program still uses their
            clusters, so `slots` is not a replacement for their lists.
        is_list: Whether the program passed a list. A single address has unrelated neighbors.
    """

    def __init__(
        self, slots: Sequence[Config], local_urls: Collection[str], *, is_list: bool
    ) -> None:
        self._slots = slots
        self._is_list = is_list
        self._local_urls = local_urls
        self._root = slots[0].data_dir.parent
        self._listed_urls = {slot.url for slot in slots}
        self._has_warned = False

    def run(self) -> None:
        """Raise `UnusableDataError` if the node must not start. This blocks on disk I/O."""
        denied_paths = [_find_denied_path(slot.data_dir) for slot in self._slots]
        if all(denied_paths):
            raise UnusableDataError(
                f"permission denied for {denied_paths[0]}: run this process as the user that owns "
                "the cache's data directory, or as root"
            )
        if self._is_list:
            self._check_list()

    def _check_list(self) -> None:
        states = {slot.data_dir: read_membership(slot.data_dir) for slot in self._slots}
        if any(
            not state and os.path.exists(path / "started.json") for path, state in states.items()
        ):
            return  # The first release stored no member list. Opening reports a damaged one.
        members = {path: state for path, state in states.items() if state and _is_member(state)}
        neighbors = {path: state for path, state in self._read_neighbors() if path not in states}
        unjoined = [path for path, state in states.items() if state and not state.cluster]
        if members:
            self._check_one_cluster(members)
            self._check_members_have_started(members, neighbors, unjoined)
        else:
            self._check_new_cluster(neighbors, unjoined)

    def _read_neighbors(self) -> Iterable[tuple[Path, StoredMembership]]:
        """Yield the directories of all members that are named after their addresses."""
        try:
            directories = list(self._root.iterdir())
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return  # Opening a slot creates the directory, or reports why that is impossible.
        for directory in directories:
            state = read_membership(directory)
            if state and _is_member(state) and directory.name in _directory_names(state):
                yield directory, state

    def _check_one_cluster(self, members: dict[Path, StoredMembership]) -> None:
        # Initial members that have never had a peer all adopt the new list, and form one cluster.
        clusters = {
            state.cluster: path
            for path, state in members.items()
            if state.known_peers or len(state.addresses) == 1
        }
        if len(clusters) > 1:
            raise UnusableDataError(
                f"{_join(clusters.values())} belong to different clusters: list only the addresses "
                "of one cluster, or delete all directories of the outdated one"
            )

    def _check_members_have_started(
        self,
        members: dict[Path, StoredMembership],
        neighbors: dict[Path, StoredMembership],
        unjoined: Sequence[Path],
    ) -> None:
        """Reject a changed list until all initial members have connected. A change needs them."""
        cluster = next(iter(members.values()))
        urls = _urls(cluster)
        has_remote_peers = not self._listed_urls.issuperset(self._slots[0].peers)
        if cluster.version != 1 or urls == self._listed_urls or has_remote_peers:
            return
        states = [s for s in (members | neighbors).values() if s.cluster == cluster.cluster]
        known_peers = {name for state in states for name in state.known_peers}
        missing = cluster.addresses.keys() - known_peers - {state.me for state in states}
        # A member that has never had a peer adopts the new list, unless an address is joining. If
        # other members have connected, they keep the old list, and the cluster would split.
        if known_peers:
            missing |= {state.me for state in states if not state.known_peers}
        if missing and (known_peers or unjoined):
            raise UnusableDataError(
                f"the address list has changed, but the members {_join(missing)} have never "
                f"connected: run the program with the previous list ({_join(urls)}) until "
                "GET /members shows all members as connected"
            )

    def _check_new_cluster(
        self, neighbors: dict[Path, StoredMembership], unjoined: Sequence[Path]
    ) -> None:
        """Check a list in which no address has the data of a member."""
        others = {
            path: state
            for path, state in neighbors.items()
            if _urls(state).isdisjoint(self._local_urls)
        }
        # A member that names a neighbor in `peers` belongs to that neighbor's cluster.
        peer_urls = {*self._slots[0].peers} - self._listed_urls
        if not unjoined and any(_urls(state) & peer_urls for state in neighbors.values()):
            return
        overlapping = {
            path: state for path, state in others.items() if _urls(state) & self._listed_urls
        }
        if others and (unjoined or overlapping):
            raise UnusableDataError(self._describe_abandoned(overlapping or others, unjoined))
        if unjoined:
            raise UnusableDataError(
                f"{_join(unjoined)} never finished joining a cluster, and no other listed address "
                "is a member: add an address of that cluster to the list, or delete the directory "
                "to start an empty cache"
            )
        if others and not self._has_warned:
            self._has_warned = True
            log.warning(
                "starting an empty cache, which is correct only if the existing one belongs to "
                "another program: %s",
                self._describe_abandoned(others, ()),
            )

    def _describe_abandoned(
        self, others: dict[Path, StoredMembership], unjoined: Sequence[Path]
    ) -> str:
        addresses = sorted(
            state.addresses.get(state.me, state.me).partition("://")[2] for state in others.values()
        )
        return (
            f"{self._root} holds a cache at {', '.join(addresses)}, and none of these addresses is "
            "in the list. To move its keys, add one of them to the list until GET /members shows "
            f"the new addresses. To discard its keys, stop it and delete "
            f"{_join([*others, *unjoined])}. If it belongs to another program or alias, use a "
            "separate data_dir"
        )


def _is_member(state: StoredMembership) -> bool:
    return bool(state.cluster) and not state.has_left


def _urls(state: StoredMembership) -> set[str]:
    return {*state.addresses.values()}


def _directory_names(state: StoredMembership) -> set[str]:
    """Return the names that the member's directory has if it belongs to a slot."""
    urls = first_url(state.me), state.addresses.get(state.me, "")
    return {directory_name(url.partition("://")[2]) for url in urls}


def _join(items: Iterable[object]) -> str:
    return ", ".join(sorted(map(str, items)))


def _find_denied_path(directory: Path) -> Path | None:
    """Return a path whose permissions keep this process from using `directory`, or None."""
    existing = next(
        path for path in (directory, *directory.absolute().parents) if os.path.exists(path)
    )
    required = {existing: os.W_OK | os.X_OK}
    required |= {directory / "identity.json": os.R_OK, directory / "lock": os.W_OK}
    for path, mode in required.items():
        has_access = os.access(path, mode, effective_ids=os.access in os.supports_effective_ids)
        if not has_access and os.path.exists(path):
            return path
    return None
