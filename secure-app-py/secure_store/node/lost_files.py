"""The restoration of a data directory whose files were deleted or replaced during a run."""

from __future__ import annotations

import asyncio
import logging
from contextlib import ExitStack, closing, suppress

from secure_store.config import Config, ConfigError
from secure_store.storage import rescue
from secure_store.storage.commit_marker import CommitMarker
from secure_store.storage.damage import DATABASE_ERRORS
from secure_store.storage.data_dir import Identity, open_data_dir
from secure_store.storage.database import Database
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_full_disk

log = logging.getLogger(__name__)

RETRY_INTERVAL_S = 1.0


async def restore_directory(
    config: Config, database: Database, marker: CommitMarker, stop: asyncio.Event, locks: ExitStack
) -> str:
    """Write the keyring and the open database to the data directory again.

    While the disk is full and the database is the only copy of a write, this retries until `stop`
    is set. `locks` receives the lock of a new directory.

    Returns:
        The reason why the database could not be saved, or "".
    """
    has_waited = False
    while True:
        with suppress(ConfigError):  # This process may still hold the lock.
            identity = Identity("secure_store", config.node_id)
            locks.enter_context(closing(open_data_dir(config.data_dir, identity)))
        try:
            if config.master_key_file is None:  # The key was in the data directory.
                database.keyring.restore_master_key(config.master_key_path)
            database.keyring.restore_file()
            rescue.save_database(database, marker)
        except (OSError, ConfigError, *DATABASE_ERRORS) as e:
            if marker.peer_has_all_writes or stop.is_set() or not indicates_full_disk(e):
                return f"{database.path} was deleted or replaced, and cannot be saved: {e}"
        else:
            return ""
        if not has_waited:
            has_waited = True
            log.error(
                "the disk is full, so %s cannot be saved. Free some space, and do not stop this "
                "process, which holds the only copy",
                database.path,
            )
        await asyncio.sleep(RETRY_INTERVAL_S)
