"""Handling of an address list that has changed since the program last ran.

Cluster membership changes only through joins and leaves. An address that was added to the list must
therefore join the cluster. An address that was removed must hand over its keys, so a stand-in
serves it until it has left.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

import msgspec

from mesi_cache.config import Config, ConfigError
from mesi_cache.storage.members_file import MEMBERS_FILE, StoredMembership
from mesi_cache.vendor.nodekit.system import files


def as_they_begin(places: Sequence[Config]) -> list[Config]:
    """Return the configuration for each slot: existing members first, then joining ones."""
    known = {url for place in places for url in _members(place)}
    if not known or len(places) == 1:
        return list(places)  # Either the first start, or a single member that may have moved.
    begin = [
        place if place.url in known else replace(place, peers=(), join=tuple(sorted(known)))
        for place in places
    ]
    return sorted(begin, key=lambda place: bool(place.join))


def was_here(place: Config) -> bool:
    """Return whether a member at this address has a data directory on this machine."""
    return bool(_members(place))


def put_away(place: Config) -> None:
    """Rename the directory of a member that has left, because a rejoin needs an empty one."""
    left = f"{place.data_dir.name}-left-{time.time_ns() // 1_000_000_000}"
    files.replace(place.data_dir, place.data_dir.with_name(left))


def _members(place: Config) -> set[str]:
    """Return the member URLs that are stored in the data directory of `slot`."""
    try:
        kept = msgspec.json.decode(
            (place.data_dir / MEMBERS_FILE).read_bytes(), type=StoredMembership
        )
    except (FileNotFoundError, NotADirectoryError):
        return set()
    except (OSError, msgspec.MsgspecError) as e:
        raise ConfigError(f"{place.data_dir / MEMBERS_FILE} is not readable: {e}") from e
    return {*kept.addresses.values()} if kept.cluster else set()
