"""Anchors: signed checkpoints of the peer's audit log, stored on this node.

An attacker who controls only the peer cannot modify the anchors. There is one file per peer. Its
first line pins the peer's public key, as received on first contact over mutual TLS. Every further
line is a checkpoint with a valid signature. If checkpoints arrive in quick succession, only the
newest is written.
"""

import os
from collections.abc import Iterable
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from secure_store.core.audit import Checkpoint
from secure_store.vendor.nodekit.system.files import (
    create_directory,
    flush_and_sync,
    write_durably,
)

MAX_FILE_BYTES = 16 << 20


class PinnedKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first line of an anchors file: the peer's name and public key."""

    node: str
    public_key: str


class AnchorError(Exception):
    """An anchors file or a checkpoint cannot be trusted."""


def has_valid_signature(public_key: bytes, checkpoint: Checkpoint) -> bool:
    """Return whether the checkpoint was signed by the owner of `public_key`."""
    try:
        key = Ed25519PublicKey.from_public_bytes(public_key)
        key.verify(bytes.fromhex(checkpoint.signature), checkpoint.signed_text())
    except InvalidSignature, ValueError:
        return False
    return True


class AnchorFile:
    """The file that stores one peer's checkpoints. Writes block on fsync, so use a thread."""

    def __init__(self, directory: Path, peer_id: str, public_key: bytes) -> None:
        self.peer_id = peer_id
        self.path = directory / f"anchors-{peer_id}.jsonl"
        self.public_key = public_key
        if self.path.exists():
            pinned_key = read_pinned_key(self.path)
            if pinned_key.public_key != public_key.hex():
                raise AnchorError(f"the audit key of {peer_id} differs from the pinned key")
        else:
            create_directory(directory)
            write_durably(
                self.path, msgspec.json.encode(PinnedKey(peer_id, public_key.hex())) + b"\n"
            )
        # The size up to the last complete line.
        self._size = self.path.read_bytes().rfind(b"\n") + 1
        self.last: Checkpoint | None = None

    def has_changed(self) -> bool:
        """Return whether the file is missing, or has another size than this object expects."""
        try:
            return self.path.stat().st_size != self._size
        except FileNotFoundError:
            return True

    def store(self, checkpoint: Checkpoint) -> None:
        """Verify a checkpoint and append it durably.

        Raises:
            AnchorError: The signature is invalid.
            OSError: The file cannot be written.
        """
        if not has_valid_signature(self.public_key, checkpoint):
            raise AnchorError("the checkpoint has an invalid signature")
        self._append(msgspec.json.encode(checkpoint) + b"\n")
        self.last = checkpoint
        if self._size > MAX_FILE_BYTES:
            try:
                self._thin_out()
            finally:
                self._size = self.path.stat().st_size

    def _append(self, data: bytes) -> None:
        """Append to the file. Do not create a missing one, because it would lack the pinned key."""
        with self.path.open("r+b") as f:
            # Drop an incomplete line left by a crash or a full disk.
            if f.seek(0, os.SEEK_END) > self._size:
                f.truncate(f.seek(self._size))
            f.write(data)
            flush_and_sync(f)
        self._size += len(data)

    def _thin_out(self) -> None:
        """Drop every other checkpoint in the older half of the file.

        This loses no protection, because truncating or rewriting the log also invalidates the
        newest checkpoints. The lines are copied without another check of their signatures, which
        would take seconds.
        """
        pinned_key, *checkpoints = self.path.read_bytes().splitlines(keepends=True)
        half = len(checkpoints) // 2
        retained = checkpoints[:half:2] + checkpoints[half:]
        write_durably(self.path, b"".join([pinned_key, *retained]))


def read_pinned_key(path: Path) -> PinnedKey:
    """Read the pinned key of an anchors file, or raise `AnchorError`."""
    with path.open("rb") as f:
        try:
            return msgspec.json.decode(f.readline(), type=PinnedKey)
        except msgspec.MsgspecError, UnicodeDecodeError:
            raise AnchorError(f"{path} does not begin with a public key") from None


def read_anchors(path: Path) -> tuple[PinnedKey, list[Checkpoint]]:
    """Read and verify an anchors file, or raise `AnchorError`.

    An incomplete last line is ignored, because a crash can leave one.
    """
    pinned_key = read_pinned_key(path)
    lines = path.read_bytes().split(b"\n")
    return pinned_key, parse_checkpoints(pinned_key, lines[1:-1])


def parse_checkpoints(pin: PinnedKey, lines: Iterable[bytes]) -> list[Checkpoint]:
    """Parse checkpoints from JSON lines and verify their signatures, or raise `AnchorError`."""
    key = bytes.fromhex(pin.public_key)
    checkpoints = []
    for number, line in enumerate(lines, 2):
        try:
            checkpoint = msgspec.json.decode(line, type=Checkpoint)
        except msgspec.MsgspecError, UnicodeDecodeError:
            raise AnchorError(f"line {number} is not a checkpoint") from None
        if not has_valid_signature(key, checkpoint):
            raise AnchorError(f"line {number} is not signed by {pin.node}")
        checkpoints.append(checkpoint)
    return checkpoints
