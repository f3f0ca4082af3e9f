"""Tests of the file that stores the peer's signed checkpoints."""

from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from secure_store.core.audit import Checkpoint
from secure_store.storage.audit.anchors import AnchorFile, read_anchors


def test_incomplete_line_does_not_corrupt_next_checkpoint(tmp_path: Path) -> None:
    key, checkpoint = Ed25519PrivateKey.generate(), Checkpoint("log", "", "b", 1)
    checkpoint = replace(checkpoint, signature=key.sign(checkpoint.signed_text()).hex())
    anchors = AnchorFile(tmp_path, "b", key.public_key().public_bytes_raw())
    for is_restarted in (False, True):
        with anchors.path.open("ab") as file:
            file.write(b'{"log')
        if is_restarted:
            anchors = AnchorFile(tmp_path, "b", anchors.public_key)
        anchors.store(checkpoint)
    assert read_anchors(anchors.path)[1] == [checkpoint, checkpoint]


def test_thinned_file_keeps_the_newer_half(tmp_path: Path, monkeypatch) -> None:
    key = Ed25519PrivateKey.generate()
    anchors = AnchorFile(tmp_path, "b", key.public_key().public_bytes_raw())
    for seq in range(1, 9):
        if seq == 8:
            monkeypatch.setattr("secure_store.storage.audit.anchors.MAX_FILE_BYTES", 0)
        checkpoint = Checkpoint("log", "", "b", seq)
        anchors.store(replace(checkpoint, signature=key.sign(checkpoint.signed_text()).hex()))
    assert [each.seq for each in read_anchors(anchors.path)[1]] == [1, 3, 5, 6, 7, 8]
