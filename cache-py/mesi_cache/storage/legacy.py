"""The readers and migrations of the formats that earlier releases wrote.

These formats have their reader here:

    Written by    Format                                      Reader
    0.1.0         No `members.json`                           `recover_member_names`
    0.1.0         An epoch that counts the starts             `convert_epoch`
    0.4.0         `started.json` with a relative path         `require_default_database`

`database/migrations.py` converts these formats when the database is opened:

    Up to 0.3.0   A database without checksums                `add_checksums`
    Up to 0.8.0   Values in a table without row IDs           `convert_value_table`

For the others, the reader is one branch of the code for the current format:

    0.1.0         Fingerprints of idempotent operations       `IdempotencyKey.for_operation`
    0.1.0         Values in Redis without their TTL           `OriginFile.is_from_first_release`
    Up to 0.2.0   Digests of an origin's exact text           `origin.origins.known_digests`
    Up to 0.2.0   No `replication.json`                       `ReplicationFile`
    Up to 0.2.0   Outcomes without their key                  `core/directory/outcomes.py`
    Up to 0.3.0   JSON files without a mirror or a checksum   `MirroredFile`, `LockedDirectory`
    Up to 0.3.0   A database without incremental vacuum       `database/free_space.py`
    Up to 0.3.0   Values without a last use                   `store.ValueInfo`
    0.3.0, 0.4.0  The peers' starts in `replication.json`     `node/lifecycle/start_records.py`
    0.4.0         `progress.bin` without the last write       `read_progress`
    Up to 0.4.0   A database without an ID                    `SqliteFile.database_id`
    Up to 0.4.0   No `directory.json`                         nodekit's `Lifecycle`

A field that a later release has added to a stored struct has a default. `tests/fixtures/FORMATS.md`
lists the formats and their fixtures.
"""

from collections.abc import Callable, Iterable
from pathlib import Path

from mesi_cache.config import ConfigError
from mesi_cache.vendor.nodekit.config.errors import DirectoryError


def recover_member_names(
    directory: Path, candidates: Iterable[set[str]], is_original: Callable[[set[str]], bool]
) -> set[str]:
    """Return the first of `candidates` that is the member list of a directory of release 0.1.0.

    That release stored only a fingerprint of the list, with which `is_original` compares the names.

    Raises:
        ConfigError: No candidate matches.
    """
    for names in candidates:
        if is_original(names):
            return names
    raise DirectoryError(
        f"{directory} was created by the first release with a different list of "
        "members: start it once with its original --peers"
    )


def convert_epoch(stored: int) -> int:
    """Return a stored epoch in the current unit.

    A small epoch is a start count from release 0.1.0, whose sequence numbers had 11 more counter
    bits. It is scaled, so that new sequence numbers are above the old ones.
    """
    return (stored + 1) << 11 if stored < 1 << 24 else stored


def require_default_database(default: Path, recorded: Path) -> None:
    """Raise `ConfigError` if the last start used a database that `doctor` cannot locate.

    Release 0.4.0 stored only the path `recorded`, which may be relative to the node's working
    directory. `default` is the usual database in the data directory.
    """
    default_names = default.parent.resolve().name, default.name
    if not default.exists() and (recorded.parent.name, recorded.name) != default_names:
        raise ConfigError(f"the last start used {recorded}: pass its path as --store=sqlite:PATH")
