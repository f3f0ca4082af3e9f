"""Whom this node belongs with, as its data directory remembers it: `members.json`.

The flags name the members at the first start only. From then on the list in the directory counts,
since it can have changed, and so can every address: members are known by names that never change
(the URL at which a founder began).
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.membership.members import Members, initial_members
from mesi_cache.storage.data_dir import Identity
from mesi_cache.vendor.nodekit.system.data_dir import stored_identity
from mesi_cache.vendor.nodekit.system.files import write_durably

log = logging.getLogger(__name__)

FILE = "members.json"


class Kept(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The file."""

    me: str
    cluster: str  # which founders it all began with; two clusters never mix. "": not a member yet
    version: int
    places: dict[str, str]  # of the list's members: where each was reached last
    joined_at: dict[str, str]  # the same as agreed in the list
    before: list[str] = []
    lost: list[str] = []
    taken: list[str] = []  # who has handed over everything under this list
    met: dict[str, int] = {}  # with whom there was ever a link, and in which life of his first

    def adopted(self, members: Members, cluster: str) -> Kept:
        """The same under the next list."""
        joined_at = dict(members.addresses)
        places = {name: self.places.get(name, url) for name, url in joined_at.items()}
        return Kept(
            self.me,
            cluster,
            members.version,
            places,
            joined_at,
            list(members.previous),
            list(members.lost),
            [],
            self.met,
        )


class Roster:
    """What `members.json` says. `save` blocks for as long as the disk does."""

    def __init__(self, path: Path, kept: Kept) -> None:
        self._path = path
        self.kept = kept

    @classmethod
    def open(cls, config: Config, me: str, known_members: Iterable[str]) -> Roster:
        """Read the directory of `config`, or begin with what the flags say. `known_members` are
        those that main memory remembers (the first release kept no list). Raises ConfigError."""
        path = config.data_dir / FILE
        try:
            kept = msgspec.json.decode(path.read_bytes(), type=Kept)
        except FileNotFoundError:
            kept = _begin(config, me, {*known_members})
            roster = cls(path, kept)
            roster.save(kept)
            return roster
        except (OSError, msgspec.MsgspecError) as e:
            raise ConfigError(f"{path} is not readable: {e}") from e
        if kept.cluster and me not in (*kept.joined_at, *kept.before):
            raise ConfigError(
                f"{config.data_dir} is of a node that has left the cluster: empty it, and start "
                "with --join"
            )
        roster = cls(path, kept)
        roster._correct(config, written_to=any(known_members))
        return roster

    @property
    def members(self) -> Members:
        kept = self.kept
        return Members(
            kept.version,
            tuple(sorted(kept.joined_at.items())),
            tuple(kept.before),
            tuple(kept.lost),
        )

    def save(self, kept: Kept) -> None:
        """Durable when this returns."""
        write_durably(self._path, msgspec.json.encode(kept))
        self.kept = kept

    def _correct(self, config: Config, *, written_to: bool) -> None:
        """The flags differ from what the first start was given. Nobody else has ever agreed with
        that, so it can be corrected; the keys that are others' now are handed over to them."""
        kept = self.kept
        names = {kept.me, *config.peers}
        if kept.met or not config.peers or names == {*kept.joined_at} or not kept.cluster:
            return
        log.warning("nobody has been met under the first list of members: --peers replaces it")
        joined_at = {name: name for name in sorted(names)}
        # With nothing to hand over it is a founder like the others, who may have been wrong too.
        version, before = (2, [kept.me]) if written_to else (1, [])
        self.save(Kept(kept.me, fingerprint(names), version, joined_at, joined_at, before))


def own_name(config: Config) -> str:
    """The name of this member, whatever its address is today. Founders are called by the URL at
    which they began; who joins later gets a name that nobody can have had. Raises ConfigError."""
    try:
        return msgspec.json.decode((config.data_dir / FILE).read_bytes(), type=Kept).me
    except FileNotFoundError:
        if config.join:
            return f"{config.url}#{int(time.time()):x}"
        identity = stored_identity(config.data_dir, Identity)
        return identity.url if identity is not None and identity.url else config.url
    except (OSError, msgspec.MsgspecError) as e:
        raise ConfigError(f"{config.data_dir / FILE} is not readable: {e}") from e


def is_founder(name: str) -> bool:
    """See `own_name`."""
    return "#" not in name


def fingerprint(names: Iterable[str]) -> str:
    """Names a cluster by its founders."""
    return hashlib.blake2b("\n".join(sorted(names)).encode(), digest_size=8).hexdigest()


def _begin(config: Config, me: str, known_members: set[str]) -> Kept:
    identity = stored_identity(config.data_dir, Identity)
    names = {me, *config.peers}
    new = not (config.data_dir / "started.json").exists()
    if config.join:
        alone = {me: config.url}
        return Kept(me, "", 0, alone, alone)
    if not new and identity is not None and identity.cluster != fingerprint(names):
        # The first release kept only the fingerprint of its list. All may have moved since.
        names = {me, *known_members}
        if identity.cluster != fingerprint(names):
            raise ConfigError(
                f"{config.data_dir} belongs to another list of members, of which the first release "
                "kept no names: start it once with the --peers that it was made with"
            )
    places = {name: name for name in sorted(names)} | {me: config.url}
    members = initial_members(tuple(names))
    return Kept(me, fingerprint(names), members.version, places, dict(members.addresses))
