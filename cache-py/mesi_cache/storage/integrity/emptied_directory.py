"""The start from a data directory that was emptied while the previous process was running.

That process may have created some files again, such as a log segment. They are useless without the
database and the member list, but would keep the node from recovering as after the loss of its disk.
"""

from __future__ import annotations

import logging
import os

from mesi_cache.config import Config
from mesi_cache.core.replication.view import MIN_MEMBERS
from mesi_cache.storage.directory.epoch_file import EpochRecord
from mesi_cache.storage.directory.members_file import membership_file, own_name
from mesi_cache.storage.directory.mirrored_file import MirroredFile
from mesi_cache.storage.directory.replication_file import REPLICATION_FILE, StoredReplication
from mesi_cache.storage.integrity.damage import database_files, set_aside
from mesi_cache.storage.log.log_reader import list_segments
from mesi_cache.storage.log.progress_file import PROGRESS_FILE
from mesi_cache.storage.store_factory import database_path

log = logging.getLogger(__name__)


def set_leftovers_aside(config: Config) -> None:
    """Empty a locked directory that has no identity, if the other members should have its keys.

    Otherwise, the files stay in place, and `recovery.py` refuses to start.
    """
    directory, database = config.data_dir, database_path(config)
    if database is None or os.path.lexists(database) or membership_file(directory).read():
        return
    has_peers = bool(config.join) or len(config.members) >= MIN_MEMBERS
    if not has_peers or config.copies == 1 or config.has_origin:
        return
    replication_file = MirroredFile(directory / REPLICATION_FILE, StoredReplication)
    stored = replication_file.read()
    if stored is not None and not stored.views.has_other_holders(own_name(config, None)):
        return
    candidates = [
        *list_segments(directory),
        directory / PROGRESS_FILE,
        *(database_files(database) if database.parent == directory else ()),
        *MirroredFile(directory / "started.json", EpochRecord).paths,
        *replication_file.paths,
    ]
    if leftovers := [path for path in candidates if os.path.lexists(path)]:
        log.warning(
            "%s and the member list are missing: starting as after the loss of the disk. "
            "The remaining files were moved to %s",
            database,
            set_aside(directory, leftovers),
        )
