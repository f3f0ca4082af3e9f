"""Tests that truncate or corrupt a store at many offsets.

The store must either load completely or fail with a one-line error. The store detects lost commits
by comparing the database with a commit counter in a separate file. If a power failure has also
rolled back that counter, the store may instead load exactly the state after an earlier commit.

Set `DAMAGE_EVERY=64` to try every 64th byte instead of a sample. `DAMAGE_EVERY=1` takes hours.
"""

import asyncio
import os
import random
import shutil
import sqlite3
import zlib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lock_manager.core.raft import (
    HardState,
    LogEntry,
    Persist,
    RestoredState,
    Snapshot,
)
from lock_manager.storage import CorruptStoreError, Store
from lock_support.raft_invariants import DiskImage
from lock_support.store_samples import MEMBERS, OWNER, entry
from testkit.cluster.waiting import TIMEOUT_SCALE

DATABASE, WAL, COMMIT_COUNT = "raft.sqlite3", "raft.sqlite3-wal", "commits"
DAMAGE_EVERY = int(os.environ.get("DAMAGE_EVERY", "0"))
pytestmark = [
    pytest.mark.timeout(36_000 if DAMAGE_EVERY else 120 * TIMEOUT_SCALE),
    pytest.mark.full,
]
PAGE_BYTES, WAL_HEADER_BYTES, FRAME_HEADER_BYTES = 4096, 32, 24


def entries(first: int, last: int, term: int) -> tuple[LogEntry, ...]:
    return tuple(entry(index, term, 90) for index in range(first, last + 1))


def writes() -> list[Persist]:
    """Return every kind of write that Raft makes. Each is one transaction."""
    return [
        Persist(seq=1, hard_state=HardState(1, 1)),
        Persist(seq=2, entries=entries(1, 20, 1)),
        Persist(seq=3, entries=entries(21, 40, 1)),
        Persist(seq=4, hard_state=HardState(2, None), truncate_from=31, entries=entries(31, 33, 2)),
        Persist(seq=5, entries=entries(34, 60, 2)),
        Persist(seq=6, hard_state=HardState(3, 2)),
        Persist(seq=7, entries=entries(61, 62, 3)),
        Persist(
            seq=8,
            snapshot=Snapshot(70, 3, MEMBERS, b"s" * 9_000),
            truncate_from=71,
            compact_to=70,
        ),
        Persist(seq=9, entries=entries(71, 75, 3)),
        Persist(seq=10, hard_state=HardState(4, None)),
    ]


@pytest.fixture(scope="module")
def history() -> list[RestoredState]:
    """Return the state of the store when it is created and after each write."""
    image = DiskImage()
    states = [image.restored]
    for write in writes():
        image.apply(write)
        states.append(image.restored)
    return states


@pytest.fixture(scope="module")
def crashed_store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a data directory as `kill -9` leaves it, with all commits still in the WAL."""
    path = tmp_path_factory.mktemp("store")

    async def fill() -> None:
        store = Store.open(path / "live", OWNER)
        synced = asyncio.Event()
        store.start(lambda seq: synced.set(), lambda error: None)
        for write in writes():
            synced.clear()
            store.submit(write)
            await asyncio.wait_for(synced.wait(), 20)
        shutil.copytree(path / "live", path / "killed")
        await store.close()

    asyncio.run(fill())
    return path / "killed"


def open_with(path: Path, **files: bytes) -> RestoredState | None:
    """Open a copy of the directory with some files replaced. Return `None` if it is rejected."""
    damaged = path.parent / "damaged"
    shutil.copytree(path, damaged)
    try:
        for name, content in files.items():
            (damaged / name).write_bytes(content)
        try:
            store = Store.open(damaged, OWNER)
        except CorruptStoreError as error:
            message = str(error)
        else:
            asyncio.run(store.close())
            return store.restored
        assert DATABASE in message
        assert "\n" not in message
        return None
    finally:
        shutil.rmtree(damaged)


def damaged_versions(content: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield `(offset, damaged content)` for truncations and bit flips.

    Most of the sampled offsets are near page boundaries.
    """
    if DAMAGE_EVERY:
        offsets = list(range(0, len(content), DAMAGE_EVERY))
    else:
        rng = random.Random(11)
        boundaries = {*range(0, len(content), PAGE_BYTES)}
        boundaries |= {*range(WAL_HEADER_BYTES, len(content), FRAME_HEADER_BYTES + PAGE_BYTES)}
        near_boundaries = sorted(
            {boundary + offset for boundary in boundaries for offset in (-1, 0, 1, 9)}
        )
        offsets = rng.sample(near_boundaries, min(25, len(near_boundaries))) + rng.sample(
            range(len(content)), 15
        )
    for position in offsets:
        if 0 <= position < len(content):
            yield position, content[:position]
            yield (
                position,
                content[:position] + bytes([content[position] ^ 0x10]) + content[position + 1 :],
            )


def encode_commit_count(commits: int) -> bytes:
    number = commits.to_bytes(8, "big")
    return number + zlib.crc32(number).to_bytes(4, "big")


def test_damaged_wal_is_rejected_or_rolled_back_to_a_commit(
    crashed_store: Path, history: list[RestoredState]
) -> None:
    """Only commits above the stored commit count may be lost without an error."""
    content = (crashed_store / WAL).read_bytes()
    used_bytes = len(content.rstrip(b"\0"))  # Ignore the zero padding at the end.
    recovered_commits = set()
    for position, damaged in damaged_versions(content[:used_bytes]):
        state_with_exact_count = open_with(crashed_store, **{WAL: damaged})
        assert state_with_exact_count in (None, history[-1]), (
            f"damage at {position}: data was lost without an error"
        )
        counted_writes = position % len(history)
        state = open_with(
            crashed_store, **{WAL: damaged, COMMIT_COUNT: encode_commit_count(counted_writes + 1)}
        )
        if state is not None:
            assert state in history[counted_writes:], (
                f"damage at {position}: the state does not match any commit"
            )
            recovered_commits.add(history.index(state))
    assert len(recovered_commits) >= 5, recovered_commits


def test_damaged_database_is_rejected_or_intact(
    crashed_store: Path, history: list[RestoredState]
) -> None:
    checkpointed = crashed_store.parent / "checkpointed"
    shutil.copytree(crashed_store, checkpointed)
    with closing(sqlite3.connect(checkpointed / DATABASE)) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    assert open_with(checkpointed) == history[-1]
    rejected_count = 0
    for position, damaged in damaged_versions((checkpointed / DATABASE).read_bytes()):
        # A commit count of 0 disables the check for lost commits.
        state = open_with(checkpointed, **{DATABASE: damaged, COMMIT_COUNT: encode_commit_count(0)})
        rejected_count += state is None
        assert state in (None, history[-1]), f"damage at {position}: data was lost without an error"
    assert rejected_count >= 20
