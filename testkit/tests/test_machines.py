"""Tests of what survives a crash of a simulated machine, and of simulated threads."""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from testkit.sim.page_cache import PageCache
from testkit.sim.threads import Threads
from testkit.sim.virtual_loop import VirtualLoop, run_virtually


def copy_files(source: Path) -> Path:
    (copy := source.with_name("copy")).mkdir()
    for path in source.iterdir():
        if not path.name.endswith("-shm"):  # Windows locks a part of this file.
            (copy / path.name).write_bytes(path.read_bytes())
    return copy


@pytest.mark.parametrize(
    ("steps", "survivors"),
    [
        ("synced unsynced unsynced", [0]),
        ("unsynced synced", [0, 1]),
        ("unsynced checkpoint", [0]),
        ("unsynced checkpoint unsynced", [0]),  # The last commit restarts the log.
    ],
)
def test_power_failure_loses_only_unsynced_commits(
    tmp_path: Path, steps: str, survivors: list[int]
) -> None:
    (directory := tmp_path / "data").mkdir()
    cache, path = PageCache(Random(1)), directory / "db"
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("CREATE TABLE numbers (number)")
        for number, step in enumerate(steps.split()):
            if step == "checkpoint":
                database.execute("PRAGMA wal_checkpoint").fetchall()
                continue
            cache.before_commit(path)
            database.execute("INSERT INTO numbers VALUES (?)", (number,))
            if step == "synced":
                cache.on_database_synced(path)
        cache.discard(directory, copy := copy_files(directory))
    with closing(sqlite3.connect(copy / "db")) as database:
        assert [number for (number,) in database.execute("SELECT * FROM numbers")] == survivors


def test_power_failure_cuts_an_append_only_file_after_its_synced_part(tmp_path: Path) -> None:
    (directory := tmp_path / "data").mkdir()
    (directory / "log").write_bytes(bytes(100))
    cache = PageCache(Random(1))
    cache.on_file_synced(directory / "log", 60)
    assert cache.discard(directory, copy := copy_files(directory)) == 1
    assert 60 <= (copy / "log").stat().st_size < 100


def test_event_loop_waits_for_a_lock_that_a_preempted_thread_holds() -> None:
    async def main(loop: VirtualLoop) -> list[str]:
        threads, events = Threads(loop, Random(1)), []
        lock = threads.Lock()

        def hold() -> None:
            with lock:
                threads.pause(10)
                events.append("thread")

        threads.Thread(target=hold).start()
        await asyncio.sleep(1)
        assert not lock.acquire(blocking=False)
        with lock:
            events.append("loop")
        threads.close()
        return events

    assert run_virtually(main, Random(1)) == ["thread", "loop"]
