"""Damaged files on real nodes in virtual time (guarantee 13). `DISK_MATRIX=all` runs every case.

Each file is combined with each kind of damage and each order of restarts. The database and the log
are also combined with each member.
"""

import asyncio
import errno
import os
import shutil
import sqlite3
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random

import pytest

from cache_support.disk_faults import KEYS, Dataset, flip_bit_in, readiness, writing
from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate
from mesi_cache.node import row_verification
from mesi_cache.node.file_scan import PASS_INTERVAL_S
from mesi_cache.storage import main_memory
from testkit.damage import Damage, apply_damage, sample_matrix

pytestmark = [pytest.mark.sim, pytest.mark.full]

DATA_FILES = ("memory.db", "memory.db-wal", "log-*.bin")
STATE_FILES = ("identity.json", "members.json", "replication.json", "started.json", "progress.bin")
OTHER_FILES = (
    *("members.mirror.json", "replication.mirror.json", "started.mirror.json", "clock.json"),
    *("memory.db-shm", "lock", "probe.bin", "reserve.bin", "reserve-start.bin"),
)
ORDERS = ("others run", "first", "last")
STOPS = ("kill", "stop")
# After a restart of all members, the order of their names decides which holder keeps a key.
ROLES = (0, 1, 2)
CLUSTER_CASES = [
    *product(DATA_FILES, Damage, ROLES, ORDERS, STOPS),
    # A member repairs these files without its peers, so only the role that keeps most keys is used.
    *product(STATE_FILES, Damage, ROLES[-1:], ORDERS, STOPS),
    *product(OTHER_FILES, Damage, ROLES[-1:], ORDERS, STOPS[:1]),
]
REPORTED_CASES = [
    ("memory.db", Damage.MISSING, 2, "first", "stop"),
    ("memory.db", Damage.ZEROED_BLOCK, 2, "last", "stop"),
    ("memory.db-wal", Damage.TRUNCATED, 2, "first", "kill"),
    ("log-*.bin", Damage.FLIPPED_BIT, 2, "first", "kill"),
    ("replication.json", Damage.OLDER_COPY, 2, "first", "kill"),
]
SINGLE_CASES = list(product((*DATA_FILES, *STATE_FILES, *OTHER_FILES), Damage, STOPS))


class Victim:
    """A member whose files get damaged, and older copies of those files."""

    def __init__(self, cluster: Servers, host: Host) -> None:
        self.host, self.data = host, Dataset(cluster)
        self._cluster = cluster
        self._older: dict[str, bytes] = {}

    async def prepare(self) -> None:
        """Leave values in the database, in its WAL, and in the synced and the unsynced log."""
        await self.data.write()
        self._copy_files()
        await self._cluster.stop(self.host)
        self.host.start()
        await self._cluster.until_healthy()
        await self.data.write(KEYS[6:], deleting=KEYS[:2])
        await asyncio.sleep(1.3)
        await self.data.write(KEYS[12:])
        await asyncio.sleep(0.25)
        self._copy_files()
        await self.data.write(KEYS[18:])

    def _copy_files(self) -> None:
        files = {path.name: path.read_bytes() for path in self.host.directory.iterdir()}
        self._older = files | self._older

    def damage(self, pattern: str, damage: Damage, rng: Random) -> None:
        """Damage the largest matching file. Some files do not exist after a clean stop."""
        paths = sorted(self.host.directory.glob(pattern), key=lambda path: path.stat().st_size)
        for path in paths[-1:]:
            apply_damage(path, damage, rng, older_content=self._older.get(path.name, b""))


async def stop(cluster: Servers, hosts: list[Host], how: str) -> None:
    if how == "stop":
        await cluster.stop(*hosts)
    for host in hosts:
        host.kill()


@pytest.mark.parametrize(
    ("pattern", "damage", "role", "order", "how"),
    dict.fromkeys([*REPORTED_CASES, *sample_matrix(CLUSTER_CASES, 5)]),
)
def test_damaged_member_heals(
    tmp_path: Path, pattern: str, damage: Damage, role: int, order: str, how: str
) -> None:
    rng = Random(f"{pattern} {damage} {role} {order} {how}")

    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3, rng.choice(("--fsync=interval", "--fsync=always")))
        victim = Victim(cluster, hosts[role])
        early, late = rng.sample([host for host in hosts if host is not victim.host], 2)
        await victim.prepare()
        await stop(cluster, [victim.host] if order == "others run" else hosts, how)
        victim.damage(pattern, damage, rng)
        early.start()
        (late if order == "last" else victim.host).start()
        await asyncio.sleep(3)
        await victim.data.check_or_fail(early)
        cluster.start_all()
        await cluster.until_healthy()
        await victim.data.check([victim.host])
        await victim.data.check_without(late)

    simulate(tmp_path, script, rng.randrange(1000))


async def accept_loss(cluster: Servers, host: Host) -> None:
    """Follow the remedy in the latest refusal."""
    assert "accept-data-loss" in cluster.refusals[-1]
    (host.directory / "accept-data-loss").touch()
    host.start()
    await cluster.until_ready(host)
    assert not (host.directory / "accept-data-loss").exists()


@pytest.mark.parametrize(
    ("pattern", "damage", "how"),
    dict.fromkeys(
        [
            *((pattern, Damage.TRUNCATED, "kill") for pattern in DATA_FILES),
            *sample_matrix(SINGLE_CASES, 6),
        ]
    ),
)
def test_single_node_heals_or_refuses(
    tmp_path: Path, pattern: str, damage: Damage, how: str
) -> None:
    rng = Random(f"{pattern} {damage} {how}")

    async def script(cluster: Servers) -> None:
        (host,) = await cluster.start(1)
        victim, cluster.expects_refusals = Victim(cluster, host), True
        await victim.prepare()
        await stop(cluster, [host], how)
        victim.damage(pattern, damage, rng)
        for _ in range(2):  # A refusal must not be forgotten.
            host.kill()
            host.start()
            await asyncio.sleep(3)
        if not cluster.refusals:
            await victim.data.check()
            return
        assert pattern in DATA_FILES
        assert len(cluster.refusals) == 2
        assert pattern.partition("*")[0].removesuffix("-wal") in cluster.refusals[0]
        await accept_loss(cluster, host)
        assert [*host.directory.glob("damaged-*/*")]
        async with cluster.client() as cache:
            assert await cache.set("new key", 1) > 1000  # No lost version is used again.

    simulate(tmp_path, script)


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENOMEM])
def test_lack_of_resources_at_the_start_is_not_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    real_open = Path.open

    async def script(cluster: Servers) -> None:
        (host,) = await cluster.start(1)
        victim, cluster.expects_refusals = Victim(cluster, host), True
        await victim.prepare()
        for pattern in (*DATA_FILES[::2], *STATE_FILES):

            def open_or_fail(path, *arguments, pattern=pattern, **options):
                if path.match(pattern):
                    raise OSError(code, os.strerror(code), str(path))
                return real_open(path, *arguments, **options)

            host.kill()
            with monkeypatch.context() as patch:
                patch.setattr(Path, "open", open_or_fail)
                host.start()
                await asyncio.sleep(1)
                report = (
                    cluster.refusals.pop() if cluster.refusals else await readiness(cluster, host)
                )
            assert os.strerror(code) in report
            assert not [*host.directory.glob("damaged-*")]
            host.start()  # This has no effect on a node that has kept trying.
            await cluster.until_ready(host)
            await victim.data.check()

    simulate(tmp_path, script)


@pytest.mark.parametrize("text", ["<{key} of round 1>", '{key}"<{key} '], ids=["value", "key"])
def test_flipped_bit_in_the_database_is_repaired_at_the_start(tmp_path: Path, text: str) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        await cluster.stop(*hosts)
        (key,) = cluster.keys_at(hosts[2], 1)
        path = database_with(hosts[2], text.format(key=key))
        offset = path.read_bytes().rindex(text.format(key=key).encode())
        apply_damage(path, Damage.FLIPPED_BIT, Random(0), offset=offset + 2)
        cluster.start_all()
        await cluster.until_healthy()
        assert "memory.db is damaged" in await readiness(cluster, hosts[2])
        assert (hosts[2].directory / "damaged-1" / "memory.db").exists()
        await data.check_without(hosts[0])

    simulate(tmp_path, script)


def database_with(host: Host, text: str) -> Path:
    """Return the WAL if it contains `text`, and otherwise the database."""
    wal = host.directory / "memory.db-wal"
    return wal if wal.exists() and text.encode() in wal.read_bytes() else wal.with_name("memory.db")


@pytest.mark.parametrize("syncs", sample_matrix(range(12), 2))
def test_crash_during_a_repair_loses_nothing(tmp_path: Path, syncs: int) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        await cluster.stop(*hosts)
        (hosts[2].directory / "memory.db").write_bytes(b"damaged")
        hosts[2].syncs_until_crash = syncs
        hosts[2].start()
        await asyncio.sleep(0.5)
        hosts[2].kill()
        cluster.start_all()
        await cluster.until_healthy()
        await data.check_without(hosts[0])

    simulate(tmp_path, script)


@pytest.mark.parametrize("role", ROLES)  # One of them has logged the latest write.
def test_more_complete_log_wins_after_a_power_failure(tmp_path: Path, role: int) -> None:
    """The log must have an unsynced end, because the loss of synced records counts as damage."""

    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(3, "--fsync=interval", "--flush_ms=1000")
        data = Dataset(cluster)
        await data.write()
        await stop(cluster, hosts, "kill")
        for host in hosts:
            host.boot_count += 1
        segment = max(hosts[role].directory.glob("log-*.bin"), key=lambda path: path.stat().st_size)
        segment.write_bytes(segment.read_bytes()[:100])
        cluster.start_all()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


def test_scan_finds_damage_and_the_repair_hardly_pauses_clients(tmp_path: Path) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3, "--store_bytes=1000000"), Dataset(cluster)
        await data.write()
        # The marker has a page of its own, which no later write replaces.
        key, text = cluster.keys_at(hosts[0], 30)[-1], "marker"
        value = "x" * 9_000 + text + "x" * 9_000
        async with cluster.client() as cache:
            await cache.set(key, value)
        await asyncio.sleep(2)
        flip_bit_in(database_with(hosts[0], text), text)
        flip_bit_in(hosts[0].directory / "members.json", "10.0.0.2")
        await asyncio.sleep(PASS_INTERVAL_S - 4)
        async with writing(cluster) as writers:
            await asyncio.sleep(4)
            await cluster.until_healthy()
        assert writers.longest_wait_s < 0.3
        report = await readiness(cluster, hosts[0])
        assert "memory.db is damaged" in report
        assert "members.json is damaged" in report
        assert not hosts[0].exit_codes
        await data.write(list(writers.counts))
        await data.check_without(hosts[1])
        async with cluster.client(hosts[:1]) as cache:
            assert await cache.get(key) == value

    simulate(tmp_path, script)


async def join_and_wait(cluster: Servers, url: str | None = None) -> Host:
    joiner = cluster.join(url)
    await cluster.until_ready(joiner)

    async def problem() -> object:
        members = await cluster.get(joiner, "/members")
        return members["change"] or members["backups"]["state"] != "in_sync"

    await cluster.until(problem)
    return joiner


@pytest.mark.parametrize("fault", ["damaged", "outdated"])
@pytest.mark.parametrize("victim", ["moved", "joined"])
def test_members_with_the_same_first_address_are_repaired(
    tmp_path: Path, victim: str, fault: str
) -> None:
    async def script(cluster: Servers) -> None:
        first, _, original = await cluster.start(3)
        await cluster.stop(original)
        cluster.members[-1] = moved = cluster.clone(original)
        moved.restore(original.directory)
        moved.start()
        await cluster.until_healthy()
        joined = await join_and_wait(cluster, cluster.url(original))
        host, values = moved if victim == "moved" else joined, dict.fromkeys(KEYS, "new")
        snapshot = shutil.copytree(host.directory, tmp_path / "snapshot")
        async with cluster.client([first]) as cache:
            await cache.set_many(values)
        await asyncio.sleep(3)  # The peers record the position.
        host.kill()
        if fault == "outdated":
            host.restore(snapshot)
        else:
            (host.directory / "memory.db").unlink()
        host.start()
        await cluster.until_healthy()
        async with cluster.client([host]) as cache:
            assert await cache.get_many(KEYS) == values

    simulate(tmp_path, script)


@pytest.mark.parametrize("victim", [0, 1])  # The coordinator, and another member.
def test_join_repairs_damage_before_it_deletes_the_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, victim: int
) -> None:
    monkeypatch.setattr(row_verification, "VALIDITY_FACTOR", 10**9)

    async def script(cluster: Servers) -> None:
        hosts, text = await cluster.start(3), "marker"
        await join_and_wait(cluster)  # This change's verification must not count for the next.
        homes = {key: await cluster.get(hosts[0], f"/directory?key={key}") for key in KEYS}
        home = (hosts[victim].name, cluster.url(hosts[victim]))
        key = next(key for key, entry in homes.items() if entry["home"] in home)
        value = "x" * 9_000 + text + "x" * 9_000
        async with cluster.client() as cache:
            await cache.set(key, value)
        await asyncio.sleep(2)
        flip_bit_in(database_with(hosts[victim], text), text)
        joiner = await join_and_wait(cluster)
        assert "memory.db is damaged" in await readiness(cluster, hosts[victim])
        assert (await cluster.get(joiner, f"/read?key={key}"))["value"] == value

    simulate(tmp_path, script)


@pytest.mark.parametrize("size", [1, 3])
def test_read_of_a_damaged_row_fails_or_uses_the_backup(tmp_path: Path, size: int) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(size), Dataset(cluster)
        await data.write()
        await cluster.stop(hosts[0])  # This empties its caches.
        hosts[0].start()
        await cluster.until_healthy()
        text = f"<{cluster.keys_at(hosts[0], 1)[0]} of round 1>"
        flip_bit_in(database_with(hosts[0], text), text)
        await data.write([KEYS[-1]])  # A commit makes SQLite read the file again.
        await asyncio.sleep(1.5)
        failure_count = await data.check_or_fail(hosts[0])
        assert failure_count == (1 if size == 1 else 0)
        remedy = "accept-data-loss" if size == 1 else "damaged-1"
        if size > 1:
            await cluster.until_healthy()
        assert remedy in await readiness(cluster, hosts[0])
        if size == 1:
            await cluster.stop(hosts[0])
            (hosts[0].directory / "accept-data-loss").touch()
            hosts[0].start()
            await cluster.until_healthy()
            del data.values[KEYS[0]]
            await data.check()

    simulate(tmp_path, script)


def read_pages(host: Host) -> bytes:
    """Return the running node's database, after moving its WAL into it."""
    path = host.directory / "memory.db"
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0] == 0
    return path.read_bytes()


@pytest.mark.parametrize("then", ["read", "copy", "restart"])
def test_older_pages_under_a_running_node_lose_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    monkeypatch.setattr(main_memory, "READ_CACHE_BYTES", 0)

    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3, "--capacity=1"), Dataset(cluster)
        victim = hosts[2]
        await data.write()
        await asyncio.sleep(1.5)
        older = read_pages(victim)
        await data.write()
        await asyncio.sleep(1.5)
        current = read_pages(victim)
        with (victim.directory / "memory.db").open("r+b") as file:
            file.write(older)
            # The count of transactions stays current, as it does while it is in the WAL.
            for offset in range(0, len(current), 4096):
                if b"commits" in (page := current[offset : offset + 4096]):
                    file.seek(offset)
                    file.write(page)
        if then == "copy":
            # This is a second failure, so the victim's keys may fail, but must not be copied.
            await cluster.stop(hosts[0])
            await asyncio.sleep(3)
            assert "memory.db is damaged" in await readiness(cluster, victim)
            victim.kill()
            hosts[0].start()
            await asyncio.sleep(5)
            await data.check_or_fail(hosts[1])
            return
        if then == "restart":
            await stop(cluster, hosts, "kill")
        cluster.start_all()
        await data.check_or_fail(hosts[1])
        await cluster.until_healthy()
        assert "memory.db is damaged" in await readiness(cluster, victim)
        await data.check_without(hosts[1])

    simulate(tmp_path, script)


@pytest.mark.parametrize("order", ["first", "last"])
@pytest.mark.parametrize("how", STOPS)
def test_directory_that_was_moved_under_a_running_node_is_outdated(
    tmp_path: Path, order: str, how: str
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        victim = hosts[2]
        await data.write()
        await asyncio.sleep(1.5)
        # A move to another file system copies the files and then deletes them.
        copy = shutil.copytree(victim.directory, tmp_path / "moved")
        shutil.rmtree(victim.directory)
        cluster.expects_errors = True
        await asyncio.sleep(3)
        victim.start()
        await cluster.until_healthy()
        await data.write()
        await asyncio.sleep(1.5)
        await stop(cluster, hosts, how)
        victim.restore(copy)
        for host in [victim] if order == "first" else hosts[:2]:
            host.start()
        await asyncio.sleep(3)
        cluster.start_all()
        await cluster.until_healthy()
        assert "was outdated" in await readiness(cluster, victim)
        await data.check_without(hosts[1])

    simulate(tmp_path, script)
