"""A program's list of addresses that is another one than at its last start.

The members of a cluster stay what they are until one joins or leaves. So an address that is new in
the list asks the others to be let in, and one that is not in it any more has to hand over its keys:
somebody serves it until it has left.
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
    """The whole list as it is today: members of the cluster first, then those who have to join."""
    known = {url for place in places for url in _members(place)}
    if not known or len(places) == 1:
        return list(places)  # the first start of all, or a member that may have moved
    begin = [
        place if place.url in known else replace(place, peers=(), join=tuple(sorted(known)))
        for place in places
    ]
    return sorted(begin, key=lambda place: bool(place.join))


def was_here(place: Config) -> bool:
    """Whether a member at this address has its data on this machine."""
    return bool(_members(place))


def put_away(place: Config) -> None:
    """It has left and handed over what it had; to come back it needs an empty directory."""
    left = f"{place.data_dir.name}-left-{time.time_ns() // 1_000_000_000}"
    files.replace(place.data_dir, place.data_dir.with_name(left))


def _members(place: Config) -> set[str]:
    """Whose addresses the data directory of `place` knows."""
    try:
        kept = msgspec.json.decode(
            (place.data_dir / MEMBERS_FILE).read_bytes(), type=StoredMembership
        )
    except (FileNotFoundError, NotADirectoryError):
        return set()
    except (OSError, msgspec.MsgspecError) as e:
        raise ConfigError(f"{place.data_dir / MEMBERS_FILE} is not readable: {e}") from e
    return {*kept.addresses.values()} if kept.cluster else set()
