"""The restoration of a master key that was deleted together with the data directory."""

import os
from pathlib import Path

from secure_store.storage.keyring import Keyring, make_master_key, read_master_key


def test_missing_file_receives_the_current_key(tmp_path: Path) -> None:
    path = tmp_path / "master.key"
    first_key, second_key = make_master_key(path), os.urandom(32)
    keyring = Keyring.open_or_create(tmp_path / "keyring.json", first_key)
    keyring.rewrap(second_key)
    keyring.restore_master_key(path)
    assert read_master_key(path) == first_key, "an existing file must stay unchanged"
    path.unlink()
    keyring.restore_master_key(path)
    assert read_master_key(path) == second_key
