"""Encoding and decoding of a whole snapshot at once. A node does both in steps."""

from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.snapshot import SnapshotReader, SnapshotWriter


def encode(machine: LockMachine) -> bytes:
    """Encode a snapshot in one call."""
    writer = SnapshotWriter(machine)
    while writer.step():
        pass
    return b"".join(writer.parts())


def restore(data: bytes) -> LockMachine:
    """Decode a snapshot in one call.

    Raises:
        SnapshotError: The data is not a valid snapshot. A node with such a store must not start.
    """
    reader = SnapshotReader(data)
    while reader.step():
        pass
    return reader.machine
