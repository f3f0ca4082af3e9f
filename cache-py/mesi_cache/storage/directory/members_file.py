"""The member list as stored in `members.json` in the data directory.

The flags define the members only at the first start. After that the stored list is authoritative,
because members and addresses can change. Members are identified by names that never change. An
initial member's name is the URL at which it first started.
"""

import hashlib
import logging
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from mesi_cache.config import Config
from mesi_cache.core.members import Members, initial_members
from mesi_cache.storage import legacy
from mesi_cache.storage.directory.data_dir import Identity
from mesi_cache.storage.directory.mirrored_file import MirroredFile
from mesi_cache.vendor.nodekit.config.errors import DirectoryError
from mesi_cache.vendor.nodekit.system.data_dir import stored_identity

log = logging.getLogger(__name__)

MEMBERS_FILE = "members.json"


class StoredMembership(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of `members.json`."""

    me: str  # This member's name, which never changes.
    cluster: str  # Fingerprint of the initial members. Empty until the node has joined.
    version: int  # `Members` describes this and the other fields that it has too.
    addresses: dict[str, str] = msgspec.field(name="places")  # Member name -> most recent URL.
    joined_at: dict[str, str]  # Member name -> URL in the agreed list.
    previous: list[str] = msgspec.field(name="before", default_factory=list)
    lost: list[str] = []
    # Members that have finished handing over keys to this node under this list.
    received_from: list[str] = msgspec.field(name="taken", default_factory=list)
    # Every peer that has connected -> its epoch at the first connection.
    known_peers: dict[str, int] = msgspec.field(name="met", default_factory=dict)
    has_join_backups: bool = False
    is_amendment: bool = False

    @property
    def has_left(self) -> bool:
        """Whether this node has left the cluster and handed over all of its keys."""
        return bool(self.cluster) and self.me not in (*self.joined_at, *self.previous)

    def with_members(self, members: Members, cluster: str) -> StoredMembership:
        """Return a copy that contains the next member list."""
        joined_at = dict(members.addresses)
        addresses = {name: self.addresses.get(name, url) for name, url in joined_at.items()}
        return StoredMembership(
            self.me,
            cluster,
            members.version,
            addresses,
            joined_at,
            list(members.previous),
            list(members.lost),
            [],
            self.known_peers,
            members.has_join_backups,
            members.is_amendment,
        )


class MembersFile:
    """Access to `members.json`. `save` blocks on disk I/O."""

    def __init__(
        self,
        config: Config,
        file: MirroredFile[StoredMembership],
        me: str,
        known_members: Iterable[str],
    ) -> None:
        """Read the file, or create it from the flags.

        Args:
            config: The node's configuration.
            file: The result of `membership_file`.
            me: This member's name.
            known_members: Members that appear in main memory. They are used to migrate a data
                directory from the first release, which stored no member list.

        Raises:
            ConfigError: The file is unreadable, or this node has left the cluster.
        """
        self.file = file
        state = file.read()
        if state is None:
            self.save(_initial_state(config, me, {*known_members}))
            return
        if state.has_left:
            raise DirectoryError(
                f"{config.data_dir} belongs to a node that has left the cluster: empty it and "
                "start with --join"
            )
        self.state: StoredMembership = state
        self._apply_corrected_peers(config, has_data=any(known_members))
        urls = sorted((self.state.addresses | {state.me: config.url}).values())
        if state.cluster and not config.join and urls != list(config.members):
            log.info("the stored member list applies instead of --peers: %s", ", ".join(urls))

    @property
    def members(self) -> Members:
        """The stored member list."""
        state = self.state
        return Members(
            state.version,
            tuple(sorted(state.joined_at.items())),
            tuple(state.previous),
            tuple(state.lost),
            state.has_join_backups,
            state.is_amendment,
        )

    def save(self, state: StoredMembership) -> None:
        """Write `state` durably."""
        self.file.write(state)
        self.state = state

    def _apply_corrected_peers(self, config: Config, *, has_data: bool) -> None:
        """Replace the stored list if `--peers` has changed and no peer has ever connected.

        No other node has agreed to the stored list, so it is safe to replace. Keys that now belong
        to other members are handed over to them.
        """
        state = self.state
        names = {state.me, *config.peers}
        if (
            state.known_peers
            or not config.peers
            or names == {*state.joined_at}
            or not state.cluster
        ):
            return
        log.warning("no peer has connected under the stored member list: replacing it with --peers")
        joined_at = {name: name for name in sorted(names)}
        # With data, store a change (version 2) from a cluster of only this node, which hands over
        # the keys. Without data, start as an initial member, because the other nodes may have been
        # misconfigured too.
        version, previous = (2, [state.me]) if has_data else (1, [])
        self.save(
            StoredMembership(state.me, fingerprint(names), version, joined_at, joined_at, previous)
        )


def membership_file(directory: Path) -> MirroredFile[StoredMembership]:
    """Return the file `members.json` of a data directory."""
    return MirroredFile(directory / MEMBERS_FILE, StoredMembership)


def own_name(config: Config, stored: StoredMembership | None) -> str:
    """Return this member's name, which does not change when its address does.

    An initial member is named after its first URL. A member that joins later gets a timestamp
    suffix, which makes its name unique.
    """
    if stored is not None:
        return stored.me
    if config.join:
        return f"{config.url}#{int(time.time()):x}"
    identity = stored_identity(config.data_dir, Identity)
    return identity.url if identity is not None and identity.url else config.url


def is_initial_member(name: str) -> bool:
    """Return whether `name` belongs to one of the cluster's initial members."""
    return "#" not in name


def fingerprint(names: Iterable[str]) -> str:
    """Return the cluster ID that is derived from the names of the initial members."""
    return hashlib.blake2b("\n".join(sorted(names)).encode(), digest_size=8).hexdigest()


def _initial_state(config: Config, me: str, known_members: set[str]) -> StoredMembership:
    identity = stored_identity(config.data_dir, Identity)
    names = {me, *config.peers}
    is_new = not (config.data_dir / "started.json").exists()
    if config.join:
        own_address = {me: config.url}
        # The cluster ID stays empty and the version stays 0 until this node has joined.
        return StoredMembership(me, "", 0, own_address, own_address)
    if not is_new and identity is not None:
        # The members may have moved, so also try the names that appear in main memory.
        names = legacy.recover_member_names(
            config.data_dir,
            (names, {me, *known_members}),
            lambda candidate: fingerprint(candidate) == identity.cluster,
        )
    addresses = {name: name for name in sorted(names)} | {me: config.url}
    members = initial_members(tuple(names))
    return StoredMembership(
        me, fingerprint(names), members.version, addresses, dict(members.addresses)
    )
