"""The inspection and the salvage for `doctor`, which does not have the node's flags."""

from contextlib import ExitStack, suppress
from pathlib import Path

from msgspec.structs import replace

from mesi_cache.storage import legacy
from mesi_cache.storage.damage import (
    START_NEW_CLUSTER,
    DamageError,
    describe_unaccepted_loss,
    salvage_command,
)
from mesi_cache.storage.directory.data_dir import Identity
from mesi_cache.storage.directory.epoch_file import epoch_record_file
from mesi_cache.storage.integrity.inspection import inspect
from mesi_cache.storage.integrity.salvage import preview_salvage, salvage
from mesi_cache.vendor.nodekit.lifecycle.doctor import Findings
from mesi_cache.vendor.nodekit.lifecycle.facts import Condition, Inspection
from mesi_cache.vendor.nodekit.lifecycle.record import read_record
from mesi_cache.vendor.nodekit.system.data_dir import DamagedIdentityError, stored_identity
from mesi_cache.vendor.nodekit.system.sqlite import temporary_copy

_IF_ALL_WAIT = f"If all nodes then wait and no copy is left, {START_NEW_CLUSTER}."
_NEXT_STEPS = {
    Condition.EMPTY: "If the node has run before, check the path and mount its volume. Start the "
    f"node and its peers. {_IF_ALL_WAIT}",
    Condition.INCOMPLETE: f"Start the node and its peers to copy the rest. {_IF_ALL_WAIT}",
    Condition.DAMAGED: "Put the missing or original files back, or start the node while its peers "
    "are running, which repairs it if it has backups. If no other copy exists, run {command}.",
}


def examine(directory: Path, store: str | None) -> Findings:
    """Describe a directory without changing it. `store` is the node's `--store`, if known."""
    identity = None
    with suppress(DamagedIdentityError):  # A node replaces that file by itself.
        identity = stored_identity(directory, Identity)
    member = identity.id if identity else ""
    try:
        with ExitStack() as cleanup:
            database, copy = _find_database(directory, store), None
            if database is not None:
                with suppress(OSError):  # The inspection reads the original, and names any damage.
                    copy = cleanup.enter_context(temporary_copy(database))
            contents = inspect(directory, database, copy=copy)
            loss = preview_salvage(contents)
    except OSError as e:
        problem = f"Cannot read {e.filename or directory}: {e.strerror or e}"
        return Findings(Inspection(Condition.UNREADABLE, problem=problem), member)
    inspection, record = contents.inspection, read_record(directory)
    if contents.membership and not (record and record.cluster_id):
        # A single node and release 0.4.0 have only the fingerprint of their initial members.
        inspection = replace(inspection, cluster_id=contents.membership.cluster)
    if contents.replication and not inspection.problem:
        warning = describe_unaccepted_loss(
            contents.replication.unaccepted_loss, directory, store or ""
        )
        inspection = replace(inspection, problem=warning)
    next_step = _NEXT_STEPS.get(inspection.condition, "").format(
        command=salvage_command(directory, store or "")
    )
    return Findings(inspection, member, loss, next_step)


def salvage_directory(directory: Path, store: str | None) -> str:
    """Salvage a directory that the caller has locked, and return a report."""
    return salvage(inspect(directory, _find_database(directory, store)))


def _find_database(directory: Path, store: str | None) -> Path | None:
    default, started = directory / "memory.db", None
    if store is not None:
        if store.startswith("sqlite:"):
            return Path(store.removeprefix("sqlite:")).expanduser()
        return None if store == "memory" else default
    with suppress(DamageError):  # The inspection reports it.
        started = epoch_record_file(directory).read()
    if started is not None and started.external_path:
        return directory / started.external_path
    if started is not None and started.external_path is None and started.database:
        legacy.require_default_database(default, Path(started.database))
    return default
