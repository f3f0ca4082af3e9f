"""Damaged files: how they are reported, and how they are set aside."""

from collections.abc import Sequence
from pathlib import Path

from mesi_cache.config import Config
from mesi_cache.storage.ownership import give_files_to_owner
from mesi_cache.vendor.nodekit.lifecycle.disk.errors import redact_stored_text
from mesi_cache.vendor.nodekit.lifecycle.set_aside import set_aside as move_aside
from mesi_cache.vendor.nodekit.system import remedies

ACCEPT_LOSS_FILE = "accept-data-loss"  # An operator creates it in the data directory.
START_NEW_CLUSTER = (
    "stop all nodes, delete all of their data directories, and start each node with the current "
    "members in --peers and without --join"
)
EPHEMERAL_DISKS = "On ephemeral disks, use --store=memory"
# Release 0.5.0 stored this incomplete command together with the description of a loss.
_STORED_REMEDY = ". To clear this warning, run `mesi-cache doctor --accept_data_loss`"


class DamageError(Exception):
    """A file is corrupt, unreadable, missing or outdated."""


class LostFileError(OSError):
    """A file of a running node has been deleted, replaced or moved, so the node must exit."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"{path} was deleted or replaced, or its directory was moved or unmounted. Put it back "
            "if it still exists, and start the node again"
        )


def describe_damage(path: Path, problem: object) -> str:
    """Return the sentence with which the log, `/readyz` and a refusal report a damaged file."""
    return f"{path} is damaged: {redact_stored_text(problem)}"


def describe_remedy(config: Config) -> str:
    """Return what an operator can do about data that no other member can replace."""
    remedy = (
        "No other member is known to have all of this node's keys. Check --data_dir and --store, "
        "put the original files back, and start the other members. If no copy is left, stop the "
        f"node and run {salvage_command(config.data_dir, config.store)}"
    )
    for_containers = (
        f", or create the empty file {config.data_dir / ACCEPT_LOSS_FILE} and restart the node. "
        f"{EPHEMERAL_DISKS}"
    )
    return remedy if config.addr.is_loopback else remedy + for_containers


def salvage_command(directory: Path, store: str) -> str:
    """Return the command that accepts a loss. It omits an origin's URL, which may be a secret."""
    options = ("--store", store) if store == "memory" or store.startswith("sqlite:") else ()
    return remedies.command("doctor", "--data_dir", directory, *options, "--accept_data_loss")


def describe_unaccepted_loss(loss: str, directory: Path, store: str) -> str:
    """Return the warning for `StoredReplication.unaccepted_loss`, or "" if that is empty."""
    return loss and (
        f"{loss.removesuffix(_STORED_REMEDY)}. To clear this warning, stop the node and run "
        f"{salvage_command(directory, store)}"
    )


def fresh_start(config: Config) -> str:
    """Return the sentence with which each refusal ends on a loopback address, and otherwise ""."""
    advice = remedies.fresh_start(config.data_dir, is_loopback=config.addr.is_loopback)
    has_external_file = advice and config.store.startswith("sqlite:")
    return f"{advice}, and the SQLite files of --store" if has_external_file else advice


def set_database_aside(directory: Path, database: Path, other_files: Sequence[Path] = ()) -> str:
    """Move a database and some files of the data directory away. Return where they are now."""
    if database.parent == directory:
        return str(set_aside(directory, [*database_files(database), *other_files]))
    target = move_aside(database.parent, database_files(database))
    return f"{target} and {set_aside(directory, other_files)}" if other_files else str(target)


def database_files(path: Path) -> list[Path]:
    """Return the paths of a database, its WAL and the WAL's index."""
    return [path, Path(f"{path}-wal"), Path(f"{path}-shm")]


def set_aside(directory: Path, paths: Sequence[Path]) -> Path:
    """Move `paths` into a new subdirectory `damaged-N` of `directory`, and return that."""
    target = move_aside(directory, paths)
    give_files_to_owner(directory)
    return target
