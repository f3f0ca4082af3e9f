"""Membership requests to real nodes, on virtual time."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from cache_support.disk_faults import KEYS, Dataset, readiness
from cache_support.simulated_disks import Host
from cache_support.simulated_servers import Servers, simulate, store_flags
from mesi_cache import CacheClient
from mesi_cache.storage.database.file_store import FileStore
from mesi_cache.storage.records.transfer import KeyTransfer

pytestmark = [pytest.mark.sim, pytest.mark.full]


def delay_pruning(monkeypatch: pytest.MonkeyPatch, delay_s: float) -> None:
    """Delay each node's deletion of the keys that it no longer needs, as a large store would."""
    keep_only = KeyTransfer.keep_only

    async def keep_only_slowly(*arguments, **options) -> None:
        await asyncio.sleep(delay_s)
        await keep_only(*arguments, **options)

    monkeypatch.setattr(KeyTransfer, "keep_only", keep_only_slowly)


@pytest.mark.parametrize("contact", [0, 1])
def test_leave_is_confirmed_although_deleting_the_backups_takes_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, contact: int
) -> None:
    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(4)
        delay_pruning(monkeypatch, 6)
        async with asyncio.timeout(5):
            status, body = await cluster.request(
                hosts[contact], "/admin/leave", {"addr": cluster.url(hosts[3])}
            )
        assert (status, body["status"]) == (202, "leaving")

        async def problem() -> object:
            members = await cluster.get(hosts[contact], "/members")
            return members["change"] or len(members["members"]) != 3

        await cluster.until(problem)

    simulate(tmp_path, script)


@pytest.mark.parametrize("seed", range(3))
def test_writes_through_a_leaving_node_are_applied_once(tmp_path: Path, seed: int) -> None:
    """The node abandons the writes that it has sent, so the client must find out their outcomes."""

    async def script(cluster: Servers) -> None:
        hosts = await cluster.start(5)
        counts: Counter[str] = Counter()
        is_done = False

        async def increment(client: CacheClient, key: str) -> None:
            while not is_done:
                counts[key] += 1
                assert await client.incr(key) == counts[key]

        async def is_changing() -> object:
            return (await cluster.get(hosts[0], "/members"))["change"]

        client = cluster.client(hosts[::-1], route_to_home=False)
        async with client, asyncio.TaskGroup() as tasks:
            for number in range(8):
                tasks.create_task(increment(client, f"counter-{number}"))
            for host in (hosts[4], hosts[3]):
                await asyncio.sleep(0.05)
                body = {"addr": cluster.url(host)}
                assert (await cluster.request(hosts[0], "/admin/leave", body))[0] == 202
                await cluster.until(is_changing)
            is_done = True
        assert len((await cluster.get(hosts[0], "/members"))["members"]) == 3

    simulate(tmp_path, script, seed)


@pytest.mark.parametrize(("ours", "theirs"), [("", "memory"), ("memory", "")])
def test_node_with_another_store_is_not_admitted(tmp_path: Path, ours: str, theirs: str) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3, *store_flags(ours)), Dataset(cluster)
        await data.write()
        joiner = cluster.join()
        cluster.flags = store_flags(theirs)
        await asyncio.sleep(2)
        assert "--store" in await readiness(cluster, joiner)
        assert (await cluster.get(hosts[0], "/members"))["version"] == 1
        await cluster.stop(joiner)
        cluster.flags = store_flags(ours)
        joiner.start()
        await cluster.until_healthy()
        await data.check([joiner])

    simulate(tmp_path, script)


@pytest.mark.parametrize(("ours", "theirs"), [("", "memory"), ("memory", "")])
def test_restart_with_another_store_can_be_undone(tmp_path: Path, ours: str, theirs: str) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3, *store_flags(ours)), Dataset(cluster)
        cluster.expects_refusals = True
        await data.write()
        await cluster.stop(hosts[2])
        cluster.flags = store_flags(theirs)
        hosts[2].start()
        await asyncio.sleep(3)
        assert "--store" in str(cluster.refusals or await readiness(cluster, hosts[2]))
        await data.check(hosts[:2])
        hosts[2].kill()
        cluster.flags = store_flags(ours)
        hosts[2].start()
        await cluster.until_healthy()
        await data.check_without(hosts[0])

    simulate(tmp_path, script)


def pause_imports(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Keep a handover from completing until the returned event is set."""
    import_page, may_import = KeyTransfer.import_page, asyncio.Event()

    async def import_later(*arguments) -> None:
        await may_import.wait()
        await import_page(*arguments)

    monkeypatch.setattr(KeyTransfer, "import_page", import_later)
    return may_import


async def lose_during_change(cluster: Servers, host: Host) -> None:
    host.erase()
    cluster.members.remove(host)
    contact, url = cluster.members[0], cluster.url(host)
    await asyncio.sleep(1)
    assert "blocked" in await readiness(cluster, contact)
    assert url in (await cluster.get(contact, "/members"))["change"]["waits_for"]
    status, body = await cluster.request(contact, "/admin/leave", {"addr": url, "lost": True})
    assert status == 202, body


@pytest.mark.parametrize(("size", "store"), [(1, "memory"), (3, "")])
def test_canceled_join_keeps_the_writes_of_the_lost_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, store: str
) -> None:
    async def script(cluster: Servers) -> None:
        _, data = await cluster.start(size, *store_flags(store)), Dataset(cluster)
        await data.write()
        may_import, joiner = pause_imports(monkeypatch), cluster.join()
        await cluster.until_ready(joiner)
        await data.write(KEYS[12:], deleting=KEYS[:6])
        await lose_during_change(cluster, joiner)
        may_import.set()
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


@pytest.mark.parametrize("victim", range(3))
@pytest.mark.parametrize("kind", ["join", "leave"])
def test_change_continues_without_a_lost_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, victim: int
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        may_import = pause_imports(monkeypatch)
        if kind == "join":
            cluster.join()
        else:
            await cluster.request(hosts[0], "/admin/leave", {"addr": "node3"})
        await asyncio.sleep(2)
        await data.write()
        for key in KEYS:
            if (await cluster.get(hosts[0], f"/directory?key={key}"))["home"] == hosts[victim].name:
                del data.values[key]
        await lose_during_change(cluster, hosts[victim])
        may_import.set()
        if kind == "leave" and victim != 2:
            cluster.members.remove(hosts[2])
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


def test_clients_are_served_between_a_removal_and_a_join(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(3), Dataset(cluster)
        await data.write()
        hosts[2].erase()
        cluster.members.remove(hosts[2])
        await asyncio.sleep(10)
        body = {"addr": cluster.url(hosts[2]), "lost": True}
        assert (await cluster.request(hosts[0], "/admin/leave", body))[0] == 202
        delay_pruning(monkeypatch, 1.2)
        cluster.join()
        await data.write()
        assert len((await cluster.get(hosts[0], "/members"))["members"]) == 2
        await cluster.until_healthy()
        await data.check()

    simulate(tmp_path, script)


@pytest.mark.parametrize(("size", "copies"), [(1, 2), (2, 1), (3, 1)])
@pytest.mark.parametrize("second_change", ["join", "leave"])
def test_change_waits_until_the_keys_of_the_previous_handover_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, copies: int, second_change: str
) -> None:
    keep_only = FileStore.keep_only

    async def delete_slowly(store: FileStore, select, *arguments) -> None:
        stored_keys = [key for key in KEYS if await store.has(key)]
        if len(select(stored_keys)) < len(stored_keys):
            await asyncio.sleep(20)
        await keep_only(store, select, *arguments)

    async def script(cluster: Servers) -> None:
        hosts, data = await cluster.start(size, f"--copies={copies}"), Dataset(cluster)
        await data.write()
        monkeypatch.setattr(FileStore, "keep_only", delete_slowly)
        joiner = cluster.join()

        async def wait_for_list(version: int) -> None:
            async def problem() -> object:
                return (await cluster.get(joiner, "/members")).get("version", 0) < version

            await cluster.until(problem)

        async def is_leave_rejected() -> object:
            body = {"addr": cluster.url(hosts[0])}
            status, body = await cluster.request(joiner, "/admin/leave", body)
            assert status == 202 or body["error"] == "Another change is in progress", body
            return status != 202

        await cluster.until_ready(joiner)
        await wait_for_list(3)
        if second_change == "join":
            cluster.join()
        else:
            await cluster.until(is_leave_rejected)
        await wait_for_list(4)
        async with asyncio.timeout(3):
            await data.check([joiner])

    simulate(tmp_path, script)


def test_returning_keys_are_current_if_their_old_home_restarted_before_it_deleted_them(
    tmp_path: Path,
) -> None:
    async def script(cluster: Servers) -> None:
        (home,), data = await cluster.start(1), Dataset(cluster)
        await data.write()
        joiner = cluster.join()
        await cluster.until_ready(joiner)

        async def is_changing() -> object:
            return (await cluster.get(home, "/members"))["change"]

        await cluster.until(is_changing)
        home.kill()
        home.start()
        await cluster.until_healthy()
        await data.write(KEYS[12:], deleting=KEYS[:6])
        status, body = await cluster.request(home, "/admin/leave", {"addr": cluster.url(joiner)})
        assert status == 202, body
        await cluster.until(is_changing)
        await data.check([home])

    simulate(tmp_path, script)
