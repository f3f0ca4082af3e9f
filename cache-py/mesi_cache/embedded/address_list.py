"""Handling of an address list that has changed since the program last ran.

The worker processes of a program share a list of addresses, each of which is a *slot* for one
cluster member (see `address_slots.py`). Cluster membership changes only through joins and leaves.
An address that was added to the list must therefore join the cluster. An address that was removed
must hand over its keys, so another worker serves it until it has left.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from mesi_cache.config import Config
from mesi_cache.storage.damage import DamageError
from mesi_cache.storage.directory.members_file import StoredMembership, membership_file
from mesi_cache.vendor.nodekit.system import files

_TO_DIRECTORY_NAME = str.maketrans({":": "-", "[": "", "]": ""})


def directory_name(address: str) -> str:
    """Return the default ID of the member at `address`, which also names its data directory."""
    return address.translate(_TO_DIRECTORY_NAME)


def startup_configs(slots: Sequence[Config]) -> list[Config]:
    """Return the configuration for each slot: existing members first, then joining ones."""
    member_urls = {url for slot in slots for url in _read_member_urls(slot)}
    if not member_urls or len(slots) == 1:
        return list(slots)  # Either the first start, or a single member that may have moved.
    new_urls = {slot.url for slot in slots} - member_urls
    # A member that has never had a peer would adopt the new addresses as initial members. It must
    # not if one of them may be joining already, because a joining node has a different name.
    hidden_urls = new_urls if len(member_urls) == 1 else set()
    configs = [
        replace(slot, peers=(), join=tuple(sorted(member_urls)))
        if slot.url in new_urls
        else replace(slot, peers=tuple(url for url in slot.peers if url not in hidden_urls))
        for slot in slots
    ]
    return sorted(configs, key=lambda slot: bool(slot.join))


def has_local_data(slot: Config) -> bool:
    """Return whether a member at this address has a data directory on this machine."""
    return bool(_read_member_urls(slot))


def archive_data_dir(slot: Config) -> None:
    """Rename the directory of a member that has left, because a rejoin needs an empty one."""
    archive_name = f"{slot.data_dir.name}-left-{time.time_ns() // 1_000_000}"
    files.replace(slot.data_dir, slot.data_dir.with_name(archive_name))


def has_left(slot: Config) -> bool:
    """Return whether the directory of `slot` belongs to a member that has left the cluster."""
    state = read_membership(slot.data_dir)
    return state is not None and state.has_left


def _read_member_urls(slot: Config) -> set[str]:
    """Return the member URLs in the data directory of `slot`, or none if it has not joined."""
    state = read_membership(slot.data_dir)
    return {*state.addresses.values()} if state is not None and state.cluster else set()


def read_membership(directory: Path) -> StoredMembership | None:
    """Return the member list in a data directory, or None if it is absent or unreadable."""
    try:
        return membership_file(directory).read()
    except OSError, DamageError:
        return None  # Opening this slot reports an unreadable file. The other slots stay usable.
