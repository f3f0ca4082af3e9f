"""The file in which the witness stores its record."""

from __future__ import annotations

import secrets
from pathlib import Path

import msgspec

from secure_store.config import ConfigError
from secure_store.core.witness import WitnessRecord
from secure_store.vendor.nodekit.system.files import write_durably

FILE_NAME = "witness.json"


def load_record(data_dir: Path) -> WitnessRecord:
    """Return the stored record, or store and return a new one with a new witness ID.

    Raises:
        ConfigError: The file is corrupt, or cannot be read or created.
    """
    path = data_dir / FILE_NAME
    try:
        if not path.exists():
            save_record(data_dir, WitnessRecord(secrets.token_hex(8)))
        return msgspec.json.decode(path.read_bytes(), type=WitnessRecord)
    except OSError as e:
        raise ConfigError(f"{path}: {e.strerror}") from None
    except (msgspec.MsgspecError, UnicodeDecodeError) as e:
        raise ConfigError(
            f"{path} is corrupt ({e}): delete it, and the nodes will enroll this witness again"
        ) from None


def save_record(data_dir: Path, record: WitnessRecord) -> None:
    """Replace the stored record atomically and durably, or raise `OSError`."""
    write_durably(data_dir / FILE_NAME, msgspec.json.encode(record))
