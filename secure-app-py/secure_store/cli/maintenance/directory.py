"""The part of `doctor` that all services share: describing, preparing and salvaging a directory."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from secure_store.cli.common import NodeOptions, warn
from secure_store.config import ConfigError, valid_name
from secure_store.storage.data_dir import SERVICE, WITNESS_MEMBER, stored_identity
from secure_store.storage.database.connection import PAGE_BYTES
from secure_store.storage.integrity import accepted_loss
from secure_store.storage.integrity.inspection import inspect_data
from secure_store.storage.integrity.scan import scan_database
from secure_store.storage.integrity.stray_wal import WAL_FILE, has_stray_wal
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.lifecycle import doctor
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from secure_store.vendor.nodekit.lifecycle.facts import Condition, Inspection
from secure_store.vendor.nodekit.lifecycle.record import read_record
from secure_store.vendor.nodekit.system import remedies
from secure_store.vendor.nodekit.system.data_dir import DamagedIdentityError, is_in_use
from secure_store.witness.directory import inspect_witness
from secure_store.witness.record_file import has_record


@contextmanager
def private_copy(data_dir: Path, keyring: Keyring) -> Iterator[Path]:
    """Yield a directory with a copy of the database, because even reading it changes `-shm`.

    The copy omits a write-ahead log that the node would set aside at its next start.
    """
    database = (data_dir / "store.db").resolve()
    sources = {
        "store.db": database,
        "store.db-wal": Path(f"{database}-wal"),
        "commits": data_dir / "commits",
    }
    with TemporaryDirectory(prefix="secure-store-") as name:
        for target, source in sources.items():
            if source.is_file():
                _copy_readable_pages(source, Path(name, target))
        if has_stray_wal(Path(name), keyring):
            Path(name, WAL_FILE).unlink()
        yield Path(name)


def _copy_readable_pages(source: Path, target: Path) -> None:
    """Copy a file, with zeros in place of bad sectors."""
    with source.open("rb", buffering=0) as reader, target.open("wb") as writer:
        for offset in range(0, source.stat().st_size, PAGE_BYTES):
            try:
                reader.seek(offset)
                page = reader.read(PAGE_BYTES)
            except OSError as e:
                if not indicates_damage(e, source):
                    raise
                page = bytes(PAGE_BYTES)
            writer.write(page)


class DirectoryDoctor:
    """The examination and the salvage of one node's or witness's directory."""

    def __init__(self, node: NodeOptions, audit_files: Sequence[Path]) -> None:
        self._audit_files = audit_files
        self._node = node
        self._data_dir = node.resolve_data_dir()

    def run(self, *, prepare: str | None = None, accept_data_loss: bool = False) -> int:
        """Describe, prepare or salvage the directory of a stopped node. Return the exit code."""
        if prepare not in (None, WITNESS_MEMBER):
            valid_name(prepare or "", "--prepare")
        return doctor.run_doctor(
            self._data_dir,
            SERVICE,
            examine=partial(self._examine, shows_loss=accept_data_loss),
            salvage=self._salvage,
            prepare=prepare,
            accept_data_loss=accept_data_loss,
        )

    def describe(self) -> None:
        """Describe the directory on standard error, because scripts parse the list of problems."""
        with redirect_stdout(sys.stderr):
            if not is_in_use(self._data_dir):
                self.run()
                return
            _, keyring = self._node.open()
            inspection = inspect_data(self._data_dir, keyring, self._audit_files).inspection
            doctor.print_findings(self._data_dir, doctor.Findings(inspection, self._member()))

    def _member(self) -> str:
        try:
            identity = stored_identity(self._data_dir)
        except DamagedIdentityError as e:
            warn(str(e))
            return ""
        return identity.node_id if identity else ""

    def _examine(self, *, shows_loss: bool) -> doctor.Findings:
        data_dir = self._data_dir
        if has_record(data_dir):
            next_step = "Start the witness. It replaces a damaged or outdated record by itself."
            return doctor.Findings(inspect_witness(data_dir), WITNESS_MEMBER, next_step=next_step)
        if not (data_dir / "keyring.json").exists():
            if not any((data_dir / name).exists() for name in ("store.db", "commits")):
                return doctor.Findings(Inspection(Condition.EMPTY))
            inspection = Inspection(Condition.DAMAGED, problem="keyring.json is missing")
            next_step = "Put keyring.json back, replace the node, or restore a backup."
            return doctor.Findings(inspection, self._member(), next_step=next_step)
        _, keyring = self._node.open()
        with private_copy(data_dir, keyring) as copy:
            inspection, marker, *_ = inspect_data(copy, keyring, self._audit_files)
            if inspection.condition.is_current and (
                rows := scan_database(copy / "store.db", keyring)
            ):
                inspection = replace(inspection, condition=Condition.DAMAGED, problem=rows)
            problem = inspection.problem.replace(str(copy), str(data_dir))
            loss = ""
            if shows_loss or inspection.condition is Condition.DAMAGED:
                loss = _describe_loss(
                    accepted_loss.salvage_copy(copy / "store.db", keyring, marker.state)
                )
        next_step = self._describe_repair() if inspection.condition is Condition.DAMAGED else ""
        return doctor.Findings(
            replace(inspection, problem=problem), self._member(), loss, next_step
        )

    def _describe_repair(self) -> str:
        command = remedies.command(
            "doctor", "--accept_data_loss", "--data_dir", self._data_dir, *self._node.key_flags()
        )
        last_resort = (
            f"run {command}" if (self._data_dir / "store.db").exists() else "restore a backup"
        )
        return (
            "Put the missing or original files back, or start the node while its peers are "
            f"running, which repairs it. If no other copy exists, {last_resort}."
        )

    def _salvage(self) -> str:
        data_dir, keyring = self._node.open()
        record = read_record(data_dir)
        with private_copy(data_dir, keyring) as copy:
            marker = inspect_data(copy, keyring, ()).marker
            salvaged = accepted_loss.salvage_copy(copy / "store.db", keyring, marker.state)
            if not salvaged.key_count:
                raise ConfigError(
                    f"{data_dir} has no readable key, and is unchanged: promote the other node, "
                    "restore a backup, or start again with empty directories"
                )
            cluster_id = record.cluster_id if record else ""
            directory = accepted_loss.install(data_dir, keyring, salvaged, marker, cluster_id)
        return f"{salvaged.key_count} keys. The old files are in {directory}. Start the node"


def _describe_loss(salvaged: accepted_loss.Salvaged) -> str:
    return "; ".join(
        [
            f"keeps {salvaged.key_count} keys up to record {salvaged.last_seq}, "
            "but no tokens or secret IDs",
            *salvaged.losses,
            "this node becomes the primary, and the other node quarantines its data",
        ]
    )
