"""The files in which a directory keeps its IDs, its history and its sightings of peers.

`directory.json` is durable, and changes only when a member starts or is repaired. The peers'
positions change with every write, so `sightings.json` repeats the sightings once per second without
a sync. If a power failure loses that file, the older positions in `directory.json` still apply.

Neither file contains user data, and a node that finds one damaged continues as if it were absent.
"""

import logging
import secrets
import time
from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ..formats import checked_json
from ..system import files
from .disk.errors import indicates_damage
from .facts import History, Inspection, Sighting

log = logging.getLogger(__name__)

RECORD_FILE = "directory.json"
SIGHTINGS_FILE = "sightings.json"


class Record(msgspec.Struct, frozen=True):
    """The contents of both files. See `Report` for the fields."""

    service: str
    member: str
    cluster_id: str = ""
    history: History = History()
    sightings: Mapping[str, Sighting] = {}

    def without_positions(self) -> Record:
        """Return the part of the record whose changes must be durable."""
        sightings = {
            name: Sighting(each.directory_id, each.run, 0) for name, each in self.sightings.items()
        }
        return replace(self, sightings=sightings)


# msgspec analyzes a struct on its first use, and crashes the process if another thread decodes that
# struct meanwhile. A thread reads records while the event loop decodes reports with the same parts.
msgspec.json.Decoder(Record)


def new_id() -> str:
    """Return a random cluster or directory ID."""
    return secrets.token_hex(8)


def next_run(history: History, *other_runs: int) -> int:
    """Return the number of a new run.

    The random step gives two copies of a directory different numbers even if the clock is behind.
    """
    latest = max((history.first_run, *(run.number for run in history.runs), *other_runs))
    return max(latest + 1, int(time.time() * 1e9)) + secrets.randbelow(1_000_000)


def read_record(directory: Path) -> Record | None:
    """Return the directory's record, or None if it has no valid one.

    Raises:
        OSError: An error that does not indicate damage prevents reading.
    """
    record, latest = _read(directory / RECORD_FILE), _read(directory / SIGHTINGS_FILE)
    if record and latest and latest.without_positions() == record.without_positions():
        return latest
    return record or latest


def _read(path: Path) -> Record | None:
    try:
        return checked_json.decode(path.read_bytes(), Record)
    except (OSError, msgspec.DecodeError) as error:
        if isinstance(error, OSError) and not indicates_damage(error, path):
            raise
        log.debug("ignoring %s: %s", path, error)
        return None


def write_record(directory: Path, record: Record) -> None:
    """Bring both files up to date, which also restores one that was deleted or damaged."""
    content, stored = checked_json.encode(record), _read(directory / RECORD_FILE)
    if stored is None or stored.without_positions() != record.without_positions():
        files.write_durably(directory / RECORD_FILE, content)
    if _read(directory / SIGHTINGS_FILE) != record:
        temporary = directory / f"{SIGHTINGS_FILE}.new"
        temporary.unlink(missing_ok=True)  # A leftover can belong to another user.
        with temporary.open("xb") as file:
            # If root runs the node and is killed, the directory's owner must be able to read this.
            files.copy_mode_and_owner(file.fileno(), (directory / RECORD_FILE).stat())
            file.write(content)
        files.replace(temporary, directory / SIGHTINGS_FILE)


def prepare_directory(directory: Path, service: str, member: str) -> None:
    """Create an empty directory that `member` accepts with `--require_prepared_dir`."""
    files.create_private_directory(directory)
    record = read_record(directory)
    if record is None or (record.service, record.member) != (service, member):
        _write_as_owner(directory, Record(service, member))


def accept_loss(directory: Path, record: Record, inspection: Inspection) -> None:
    """Declare that the inspected data replaces everything that peers have seen of this member."""
    history = History(inspection.directory_id or new_id(), next_run(record.history))
    _write_as_owner(directory, replace(record, history=history))


def _write_as_owner(directory: Path, record: Record) -> None:
    """Write the record so that the directory's owner can read it, even if root runs the command."""
    write_record(directory, record)
    files.inherit_owner(directory)
