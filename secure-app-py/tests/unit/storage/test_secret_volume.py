"""Secret files in the layout of a Kubernetes Secret volume."""

import base64
import os
import sys
from pathlib import Path

import pytest

from secure_store.config import ConfigError, suggest_private_mode
from secure_store.storage.keyring import open_keyring, read_master_key
from secure_store.storage.static_access import _check_private

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file modes")


def project(volume: Path, revision: int, mode: int, keys: dict[str, bytes]) -> Path:
    """Replace the volume's files as the kubelet does, and return the path of `master.key`."""
    directory = volume / f"..{revision}"
    directory.mkdir(parents=True)
    for link in [path for path in volume.iterdir() if path.is_symlink()]:
        link.unlink()
    (volume / "..data").symlink_to(directory.name)
    for name, key in keys.items():
        (directory / name).write_bytes(base64.b64encode(key))
        (directory / name).chmod(mode)
        (volume / name).symlink_to(f"..data/{name}")
    return volume / "master.key"


@pytest.mark.parametrize("check", [read_master_key, _check_private])
def test_remedy_names_the_volume_settings(tmp_path: Path, check) -> None:
    path = project(tmp_path, 1, 0o644, {"master.key": os.urandom(32)})
    with pytest.raises(ConfigError, match=r"defaultMode: 0440.*fsGroup") as error:
        check(path)
    assert "chmod" not in str(error.value)


@pytest.mark.parametrize("is_writable", [False, True])
def test_remedy_for_a_single_file_in_a_pod(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_writable: bool
) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "unused")
    monkeypatch.setattr(os, "access", lambda *_: is_writable)
    assert ("chmod 600" in suggest_private_mode(tmp_path / "master.key")) == is_writable


def test_master_key_is_replaced_without_writing_to_the_volume(tmp_path: Path) -> None:
    volume, keyring_path = tmp_path / "secret", tmp_path / "keyring.json"
    old, new = os.urandom(32), os.urandom(32)
    mode = 0o440 if os.geteuid() == 0 else 0o400
    revisions = {"master.key": old}, {"master.key": new, "master.key.old": old}, {"master.key": new}
    for revision, keys in enumerate(revisions):
        path = project(volume, revision, mode, keys)
        files = set(volume.rglob("*"))
        assert open_keyring(keyring_path, path, finish=True).is_wrapped_by(keys["master.key"])
        assert set(volume.rglob("*")) == files
