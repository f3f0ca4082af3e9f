"""The two files in which the witness stores its record.

An outdated record could list a replica that has since been withdrawn, and so elect a node that
lacks acknowledged writes. The witness therefore writes the record to two files before it acts on
it. If one of them is damaged, missing or an older copy, the other still has every promise.

A checksum alone could not reveal an older copy. The witness rejects a request whose result it
cannot store. It also probes its disk and reports a failure in each verdict, so that the nodes warn
before they need a decision.
"""

import logging
import secrets
from pathlib import Path

import msgspec

from secure_store.config import ConfigError
from secure_store.core.replication.witness import WitnessRecord
from secure_store.vendor.nodekit.formats import checked_json
from secure_store.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from secure_store.vendor.nodekit.lifecycle.set_aside import set_aside
from secure_store.vendor.nodekit.system.files import unlink, write_durably

log = logging.getLogger(__name__)

FILE_NAME = "witness.json"
COPY_NAME = "witness.copy.json"  # Earlier releases did not write this file.
PROBE_NAME = "probe.tmp"  # It is never read.


def load_record(data_dir: Path) -> WitnessRecord:
    """Return the newest intact record, and store it in both files.

    Without one, the witness starts with a new ID, so that the nodes must enroll it again.

    Raises:
        ConfigError: A file is not accessible or cannot be written.
    """
    try:
        stored = [_read_or_set_aside(data_dir / name) for name in (FILE_NAME, COPY_NAME)]
        records = [record for record in stored if record is not None]
        if len({record.witness_id for record in records}) == 1:
            newest = max(records, key=lambda record: (record.epoch, record.revision))
        else:
            newest = WitnessRecord(secrets.token_hex(8))
        if stored != [newest, newest]:
            save_record(data_dir, newest)
    except OSError as e:
        raise ConfigError(f"{e.filename or data_dir}: {e.strerror}") from None
    return newest


def _read_or_set_aside(path: Path) -> WitnessRecord | None:
    try:
        return checked_json.decode(path.read_bytes(), WitnessRecord)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as e:
        if isinstance(e, OSError) and not indicates_damage(e, path):
            raise
        directory = set_aside(path.parent, [path])
        log.warning("%s is damaged (%s), and was moved to %s", path, e, directory)
        return None


def save_record(data_dir: Path, record: WitnessRecord) -> None:
    """Replace the record in both files atomically and durably, or raise `OSError`."""
    for name in (FILE_NAME, COPY_NAME):
        write_durably(data_dir / name, checked_json.encode(record))


def probe_disk(data_dir: Path, record: WitnessRecord) -> None:
    """Write the record to a temporary file and remove that file, or raise `OSError`."""
    write_durably(data_dir / PROBE_NAME, checked_json.encode(record))
    unlink(data_dir / PROBE_NAME, missing_ok=True)


def has_record(data_dir: Path) -> bool:
    """Return whether either file exists."""
    return any((data_dir / name).exists() for name in (FILE_NAME, COPY_NAME))


def replace_record(data_dir: Path) -> WitnessRecord:
    """Set an outdated record aside, and store and return one with a new ID, or raise `OSError`."""
    directory = set_aside(data_dir, [data_dir / FILE_NAME, data_dir / COPY_NAME])
    log.warning("a node has seen a later record than this one, which was moved to %s", directory)
    record = WitnessRecord(secrets.token_hex(8))
    save_record(data_dir, record)
    return record
