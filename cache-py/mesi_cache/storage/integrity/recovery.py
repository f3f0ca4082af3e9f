"""The decision at a start whether the database and the log can be trusted.

| Finding                         | The keys have other holders        | They have none         |
| ------------------------------- | ---------------------------------- | ---------------------- |
| Durable data is damaged or gone | Set the files aside, and copy them | Refuse to start        |
| The log's unsynced end is gone  | Let a more complete holder win     | Refuse, unless a power |
|                                 |                                    | failure can explain it |

The loss is stored in `replication.json` before any file is moved, and stays there until a view has
taken it into account. A crash at any point therefore cannot make the node look intact.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from mesi_cache.config import Config, ConfigError
from mesi_cache.core.replication.state import DataLoss, LossKind
from mesi_cache.storage.database import database_check
from mesi_cache.storage.directory.replication_file import ReplicationFile
from mesi_cache.storage.integrity.damage import (
    ACCEPT_LOSS_FILE,
    DamageError,
    describe_damage,
    describe_refusal,
    set_aside,
    set_database_aside,
)
from mesi_cache.storage.integrity.salvage import copy_intact_rows
from mesi_cache.storage.log.log_reader import LogContents, list_segments, read_log
from mesi_cache.storage.log.progress_file import PROGRESS_FILE, Progress, read_progress
from mesi_cache.storage.store import LogStart
from mesi_cache.vendor.nodekit.system import files

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Recovered:
    """The result of a recovery.

    Attributes:
        log: The usable part of the write log.
        report: What was damaged and what was done about it, or "" if nothing was damaged.
        has_accepted_loss: Whether an operator has given up values, whose versions must not recur.
    """

    log: LogContents = field(default_factory=LogContents)
    report: str = ""
    has_accepted_loss: bool = False


class Recovery:
    """One recovery of a data directory.

    Args:
        config: The node's configuration.
        me: This member's name.
        database: The SQLite file.
        previous_database: The one that the previous run used, or "" if that is not known.
        replication_file: The file in which a loss is recorded.
    """

    def __init__(
        self,
        config: Config,
        me: str,
        database: Path,
        previous_database: str,
        replication_file: ReplicationFile,
    ) -> None:
        self._directory = config.data_dir
        self._me = me
        self._database = database
        self._replication_file = replication_file
        self._syncs_writes = config.fsync == "always" or config.write_policy == "through"
        self._progress: Progress | None = read_progress(self._directory)
        # A first start creates the database before any of these.
        self._has_run = bool(previous_database or self._progress or list_segments(self._directory))
        # A new value of `--store` may name another program's file, which must not be moved.
        self._owns_database = database.parent == self._directory or previous_database == str(
            database
        )
        self._accepts_loss = (self._directory / ACCEPT_LOSS_FILE).exists()

    def run(self, *, has_other_holders: bool) -> Recovered:
        """Verify the files, and set them aside if they are damaged.

        Raises:
            ConfigError: A file is damaged, and no other member can replace its contents.
        """
        loss = self._replication_file.state.views.loss
        if loss is not None and loss.kind is LossKind.DAMAGE:
            return self._discard_files(loss.description, has_other_holders)
        if not self._has_run:
            return Recovered()
        try:
            contents = self._verify_log(self._verify_metadata())
        except DamageError as e:
            return self._discard_files(str(e), has_other_holders)
        try:
            with self._naming_database():
                database_check.verify_contents(self._database)
        except DamageError as e:
            # The database has its latest transaction and the log is complete, so keep intact rows.
            if self._accepts_loss and not has_other_holders and (report := self._rescue_rows(e)):
                self._handle_log_end(contents, has_other_holders)
                return Recovered(contents, report, has_accepted_loss=True)
            return self._discard_files(str(e), has_other_holders)
        try:
            with self._naming_database():
                database_check.verify_current(self._database)
        except DamageError as e:  # It is not known which rows are outdated.
            return self._discard_files(str(e), has_other_holders)
        return self._handle_log_end(contents, has_other_holders)

    @contextmanager
    def _naming_database(self) -> Iterator[None]:
        """Add the database's name to a `DamageError`."""
        try:
            yield
        except DamageError as e:
            damage = describe_damage(self._database, e)
            if not self._owns_database and os.path.lexists(self._database):
                raise ConfigError(f"--store: {damage}. Check the path, or move the file") from e
            raise DamageError(damage) from e

    def _verify_metadata(self) -> LogStart:
        """Return where the log starts, or raise `DamageError` if the database is not current."""
        database, progress = self._database, self._progress
        with self._naming_database():
            metadata = database_check.read_metadata(database)
            if (owner := metadata.get("owner", self._me)) != self._me:
                raise ConfigError(f"--store: {database} belongs to {owner}, not to {self._me}")
            commit_count = int(metadata.get("commits", "0"))
            if progress is not None and commit_count < progress.commit_count:
                raise DamageError(
                    f"it has {commit_count} of {progress.commit_count} transactions, so the file "
                    f"or {database.name}-wal is corrupt, incomplete or an older copy"
                )
        return LogStart.from_metadata(metadata)

    def _verify_log(self, start: LogStart) -> LogContents:
        """Return the log's contents, or raise `DamageError` if synced records are missing."""
        progress = self._progress
        contents = read_log(self._directory, start)
        if progress is not None and contents.end_offset < progress.synced_offset:
            missing_bytes = progress.synced_offset - contents.end_offset
            problem = f"{missing_bytes} bytes of synced records are corrupt or missing"
            raise DamageError(describe_damage(contents.suspect, problem))
        if progress is not None and not (progress.is_from_this_boot or contents.segments):
            raise DamageError(describe_damage(contents.suspect, "it is missing"))
        return contents

    def _rescue_rows(self, damage: DamageError) -> str:
        """Replace the database with its intact rows. Return a report, or "" if that failed."""
        try:
            rescued = copy_intact_rows(self._database)
        except DamageError as e:
            log.warning("cannot rescue any rows of %s: %s", self._database, e)
            return ""
        if rescued is None:
            return ""
        target = set_database_aside(self._directory, self._database)
        files.replace(rescued, self._database)
        files.sync_directory(self._database.parent)
        report = f"{damage}. Its intact rows were kept, and the file was moved to {target}"
        log.warning("%s", report)
        return report

    def _discard_files(self, damage: str, has_other_holders: bool) -> Recovered:
        if not (has_other_holders or self._accepts_loss):
            raise ConfigError(describe_refusal(damage, self._directory))
        self._replication_file.record_loss(DataLoss(LossKind.DAMAGE, damage))
        log_files = [*list_segments(self._directory), self._directory / PROGRESS_FILE]
        target = set_database_aside(self._directory, self._database, log_files)
        report = f"{damage}. The files were moved to {target}"
        outcome = "continuing without them" if self._accepts_loss else "copying the keys again"
        log.warning("%s: %s", report, outcome)
        return Recovered(report=report, has_accepted_loss=self._accepts_loss)

    def _handle_log_end(self, contents: LogContents, has_other_holders: bool) -> Recovered:
        """Account for records that were written but not known to be synced."""
        progress = self._progress
        missing_bytes = max(0, progress.written_offset - contents.end_offset) if progress else 0
        if progress is not None and progress.is_from_this_boot:
            # The count is exact. Any further bytes are a write that the crash has interrupted.
            is_suspicious = is_damage = missing_bytes > 0
        else:
            missing_bytes = max(missing_bytes, contents.discarded_bytes)
            has_gap = contents.has_records_after_corrupt_one()
            is_suspicious, is_damage = self._syncs_writes or has_gap, self._syncs_writes and has_gap
        if not missing_bytes:
            return Recovered(contents)
        problem = f"its last {missing_bytes} bytes of records are corrupt or missing"
        damage = describe_damage(contents.suspect, problem)
        if is_damage and not (has_other_holders or self._accepts_loss):
            raise ConfigError(describe_refusal(damage, self._directory))
        earlier_loss = self._replication_file.state.views.loss  # A milder one must not hide it.
        if has_other_holders and (earlier_loss is None or is_suspicious):
            kind = LossKind.SHORT_LOG if is_suspicious else LossKind.POWER_FAILURE
            self._replication_file.record_loss(DataLoss(kind, damage, missing_bytes))
        if not is_damage:
            return Recovered(contents)
        target = set_aside(self._directory, [])
        for path in contents.segments:
            shutil.copy(path, target)
        report = f"{damage}. A copy of the log is in {target}"
        log.warning("%s", report)
        return Recovered(contents, report, has_accepted_loss=not has_other_holders)
