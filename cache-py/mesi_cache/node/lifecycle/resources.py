"""The locked data directory of a member, from its inspection to its open storage."""

import logging
import socket
from collections.abc import Sequence
from enum import Enum
from pathlib import Path

import msgspec

from mesi_cache.config import Config
from mesi_cache.core.view import COPIES, MIN_MEMBERS
from mesi_cache.node.lifecycle.proof import Holders, Wait, has_proof
from mesi_cache.storage.damage import (
    ACCEPT_LOSS_FILE,
    DamageError,
    describe_remedy,
    fresh_start,
)
from mesi_cache.storage.directory.data_dir import Identity, LockedDirectory
from mesi_cache.storage.directory.members_file import fingerprint, membership_file, own_name
from mesi_cache.storage.integrity.inspection import Contents, inspect_for
from mesi_cache.storage.integrity.salvage import discard_data, salvage
from mesi_cache.storage.main_memory import MainMemory
from mesi_cache.storage.ownership import give_files_to_owner, has_node_files
from mesi_cache.vendor.nodekit.config.errors import DirectoryError
from mesi_cache.vendor.nodekit.lifecycle.directory import DirectoryFacts
from mesi_cache.vendor.nodekit.lifecycle.disk.errors import is_busy
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition, Inspection, Report
from mesi_cache.vendor.nodekit.lifecycle.lifecycle import Lifecycle
from mesi_cache.vendor.nodekit.lifecycle.record import Record, accept_loss, read_record
from mesi_cache.vendor.nodekit.system import files

log = logging.getLogger(__name__)

SERVICE = "mesi_cache"


class MemberResources(DirectoryFacts):
    """The socket, the data directory and the storage of a member.

    This is the closed form of the directory's facts, and `DirectoryGuard` is the open one.

    Attributes:
        contents: The result of the latest inspection. None before it, and once `memory` is open.
        memory: The storage, or None while the directory is damaged or unreadable.

    Raises:
        ConfigError: The directory is in use, belongs to another node, or was not prepared.
    """

    def __init__(self, config: Config, listener: socket.socket, *, is_embedded: bool) -> None:
        self.config = config
        self.listener = listener
        self.is_embedded = is_embedded
        self.contents: Contents | None = None
        self.memory: MainMemory | None = None
        self._repair_report = ""
        self._name = ""  # The member name, which the first inspection determines.
        self.lifecycle = Lifecycle(
            config.data_dir,
            SERVICE,
            config.node_id,
            self,
            fresh_start=fresh_start(config),
            require_prepared=config.require_prepared_dir,
            sights_while_empty=False,
        )
        if config.require_prepared_dir and not has_node_files(config.data_dir):
            self.lifecycle.load(Inspection(Condition.EMPTY))  # Refuse before a file is created.
        self.data_dir = _lock_directory(config)

    # --- Facts for the lifecycle ---

    def detail(self) -> bytes:
        """Report only the member's name, because a closed directory has no view."""
        return msgspec.msgpack.encode(Holders(self._name))

    def find_missing_proof(self, peers: Sequence[Report]) -> Wait | None:
        """Require a peer's view in which the other members have all keys."""
        return None if has_proof(Holders(self._name), peers) else Wait.NO_OTHER_COPY

    def explain(self, reason: Enum) -> str:
        """Return the message for a member of `Wait`."""
        return Wait(reason).describe(self.config)

    def peer_urls(self) -> list[str]:
        """Return the URLs of the other members, according to the intact files and the flags."""
        config, membership = self.config, self.contents.membership if self.contents else None
        addresses = membership.addresses if membership else {}
        stored_urls = [url for name, url in addresses.items() if name != self._name]
        return sorted(
            {config.dial.get(url, url) for url in (*stored_urls, *config.peers, *config.join)}
        )

    # --- Steps of a start, which block on disk I/O ---

    def open_if_usable(self) -> None:
        """Inspect the directory, and open the storage unless the node must wait at the gate."""
        try:
            self.lifecycle.load(self.inspect())
        except OSError as e:
            # The program of an embedded node decides whether to try again.
            if self.is_embedded or not is_busy(e, Path(e.filename) if e.filename else None):
                raise
            return
        if self.lifecycle.condition is not Condition.DAMAGED:
            self.open_memory()

    def inspect(self) -> Inspection:
        """Inspect the directory, after salvaging it if an operator has requested that.

        Raises:
            ConfigError: The directory is damaged, and the cluster keeps no other copy.
            OSError: A file cannot be read at the moment.
        """
        config = self.config
        self.data_dir.restore_lock()
        contents = inspect_for(config)
        if (config.data_dir / ACCEPT_LOSS_FILE).exists():
            contents = self._accept_loss(contents)
        self.contents, self._name = contents, own_name(config, contents.membership)
        inspection = contents.inspection
        if inspection.condition is Condition.DAMAGED and not _may_have_backups(config, contents):
            raise DirectoryError(f"{inspection.problem}. {describe_remedy(config)}")
        return inspection

    def _accept_loss(self, contents: Contents) -> Contents:
        directory = self.config.data_dir
        record = read_record(directory) or Record(SERVICE, self.config.node_id)
        problem = contents.inspection.problem or f"{directory} is {contents.inspection.condition}"
        self._repair_report = f"{problem}. The salvage {salvage(contents)}"
        log.warning("%s", self._repair_report)
        contents = inspect_for(self.config)
        accept_loss(directory, record, contents.inspection)
        files.unlink(directory / ACCEPT_LOSS_FILE)  # It applies to one start.
        return contents

    def discard_data(self) -> Inspection:
        """Set the damaged data aside, and inspect what is left."""
        self._repair_report = discard_data(self.contents or inspect_for(self.config))
        log.warning("%s: copying the keys again", self._repair_report)
        return self.inspect()

    def open_memory(self) -> MainMemory:
        """Open the storage, which is the first change to the directory."""
        self.data_dir.claim()
        memory = self.memory = MainMemory.open(self.config, self.contents)
        self.contents = None
        if self._repair_report:
            memory.repairs["memory.db"] = self._repair_report
        self._restore_ownership()
        return memory

    def close(self) -> None:
        """Release everything, after waiting for worker threads. The member must be stopped."""
        if self.memory is not None:
            self.memory.close()
        self._restore_ownership()
        self.data_dir.close()
        self.listener.close()

    def _restore_ownership(self) -> None:
        try:
            give_files_to_owner(self.config.data_dir)
        except FileNotFoundError:
            pass  # The directory has been moved or deleted.
        except OSError as e:
            log.warning("cannot transfer the files in %s to its owner: %s", self.config.data_dir, e)


def identity(config: Config) -> Identity:
    """Return the identity to store in this member's data directory."""
    return Identity(SERVICE, f"{config.node_id} at {config.url}", fingerprint(config.members))


def _lock_directory(config: Config) -> LockedDirectory:
    def is_own() -> bool:
        try:
            stored = membership_file(config.data_dir).read()
        except DamageError:
            return False
        return stored is not None and stored.addresses.get(stored.me) == config.url

    return LockedDirectory(config.data_dir, identity(config), is_own)


def _may_have_backups(config: Config, contents: Contents) -> bool:
    """Return False if the flags and the intact files rule out that waiting leads to a repair."""
    membership, stored = contents.membership, contents.replication
    if stored is not None and stored.views.view is not None:
        return True
    size = len(membership.joined_at if membership else config.members)
    copies = config.copies or (stored.copies if stored else COPIES)
    has_peers = size >= MIN_MEMBERS or (membership is None and bool(config.join))
    return has_peers and copies == COPIES and not config.has_origin
