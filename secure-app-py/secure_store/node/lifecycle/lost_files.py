"""The restoration of a data directory whose files were deleted or replaced during a run."""

import asyncio
import logging
from contextlib import ExitStack, closing, suppress

from secure_store.config import Config, ConfigError
from secure_store.storage.data_dir import Identity, open_data_dir
from secure_store.storage.database.damage import DATABASE_ERRORS
from secure_store.storage.database.database import Database
from secure_store.storage.integrity import rescue
from secure_store.storage.integrity.commit_marker import CommitMarker
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_full_disk
from secure_store.vendor.nodekit.lifecycle.disk.file_watch import WATCH_INTERVAL_S
from secure_store.vendor.nodekit.lifecycle.record import Record, write_record
from secure_store.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

RETRY_INTERVAL_S = 1.0


async def restore_directory(
    config: Config,
    database: Database,
    marker: CommitMarker,
    record: Record,
    *,
    stop: asyncio.Event,
    locks: ExitStack,
) -> str:
    """Write the keys, the record and the open database to the data directory again.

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
            restore_keys(config, database.keyring)
            write_record(config.data_dir, record)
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


def restore_keys(config: Config, keyring: Keyring) -> None:
    """Write the keys in the data directory again from memory, if their files are lost."""
    if config.master_key_file is None:
        keyring.restore_master_key(config.master_key_path)
    keyring.restore_file()


async def watch_keys(config: Config, keyring: Keyring, files: rescue.OpenFiles) -> None:
    """Keep the keys on disk until canceled, because no restart could read the data without them."""
    while True:
        await asyncio.sleep(next_poll_s(WATCH_INTERVAL_S))
        if files.find_lost() is None:  # Otherwise the path may lead to another directory.
            await asyncio.to_thread(restore_keys, config, keyring)
