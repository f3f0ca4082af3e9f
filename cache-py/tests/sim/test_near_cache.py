"""Near caches of the shipped client on real nodes, in virtual time (guarantees 1 to 3 and 15)."""

import asyncio
from contextlib import suppress

import pytest

from cache_support.simulated_servers import Servers, simulate
from mesi_cache import CacheClient, CacheUnavailable
from mesi_cache.client import near_stream
from mesi_cache.core.near import lender
from mesi_cache.core.near.borrower import Borrower
from mesi_cache.vendor.nodekit.peers import cluster_clock
from mesi_cache.vendor.nodekit.peers.cluster_clock import HostClocks

pytestmark = [pytest.mark.sim, pytest.mark.full]

KEYS = [f"key{number}" for number in range(12)]


class Worker:
    """A process with a near cache."""

    def __init__(self, cluster: Servers, cache: CacheClient | None = None) -> None:
        self.cluster = cluster
        self.process = cluster.loop.process("worker")
        self.cache = cache or cluster.client(capacity=100, timeout=0.3)

    async def read(self, keys):
        """Return the values, and whether all were hits, which take no virtual time."""
        started_s = self.cluster.loop.time()
        values = await self.process.spawn(self.cache.get_many(keys))
        return values, self.cluster.loop.time() == started_s

    async def warm(self, keys):
        async def has_misses():
            return not (await self.read(keys))[1]

        await self.cluster.until(has_misses)
        return self

    def cut_off(self):
        for host in self.cluster.members:
            self.cluster.loop.net.blackhole_between("worker", host.name)


async def start(cluster, *flags, size=3):
    await cluster.start(size, *flags)
    writer = cluster.client(timeout=10)
    await writer.set_many(dict.fromkeys(KEYS, "old"))
    return writer


async def duration_s(call):
    started_s = asyncio.get_running_loop().time()
    await call
    return asyncio.get_running_loop().time() - started_s


async def total(cluster, metric):
    return sum([(await cluster.get(host, "/metrics"))[metric] for host in cluster.members])


def test_every_kind_of_change_reaches_the_copies(tmp_path):
    async def script(cluster):
        writer, worker = await start(cluster), Worker(cluster)
        changes = [
            (lambda: writer.set("k", 2), {"k": 2}),
            (lambda: worker.cache.set("k", 3), {"k": 3}),
            (lambda: writer.incr("k"), {"k": 2}),
            (lambda: writer.delete("k"), {}),
            (writer.clear, {}),
            (lambda: asyncio.sleep(5), {}),
        ]
        await writer.set_many({f"bulk{number}": 0 for number in range(600)})
        for change, expected in changes:
            await writer.set("k", 1, ttl=5)
            await worker.warm(["k"])
            assert await worker.cache.ttl("k") == pytest.approx(await writer.ttl("k"), abs=0.05)
            await change()
            assert (await worker.read(["k"]))[0] == expected

    simulate(tmp_path, script)


@pytest.mark.parametrize("fault", ["kill", "pause", "cut off", "one-way loss", "ignore", "close"])
def test_failed_worker_delays_writes_once(tmp_path, monkeypatch, fault):
    async def script(cluster):
        writer = await start(cluster)
        worker = await Worker(cluster).warm(KEYS)
        match fault:
            case "kill" | "pause":
                getattr(worker.process, fault)()
            case "cut off":
                worker.cut_off()
            case "one-way loss":
                for host in cluster.members:
                    cluster.loop.net.blackhole_between(host.name, "worker", one_way=True)
            case "ignore":
                monkeypatch.setattr(Borrower, "_on_revoke", lambda *_: None)
            case "close":
                await worker.cache.close()
        first_s = await duration_s(writer.set_many(dict.fromkeys(KEYS[:8], "new")))
        assert first_s < 0.05 if fault == "close" else 0.5 < first_s < 0.9
        assert await duration_s(writer.set_many(dict.fromkeys(KEYS, "new"))) < 0.05
        assert await total(cluster, "near_slow_releases") == (0 if fault == "close" else 8)
        if fault != "kill":
            cluster.loop.net.heal()
            worker.process.resume()
            # A frozen worker reads before its background thread has noticed anything.
            assert await worker.cache.get_many(KEYS) == dict.fromkeys(KEYS, "new")
            await worker.warm(KEYS)

    simulate(tmp_path, script)


@pytest.mark.parametrize(
    ("event", "size", "copies"),
    [
        *[(event, 3, copies) for event in ("kill", "erase", "stop", "join") for copies in (1, 2)],
        ("kill", 1, 1),
        ("isolate", 3, 2),
    ],
)
def test_new_home_waits_for_a_worker_that_misses_the_change(tmp_path, event, size, copies):
    async def script(cluster):
        writer, host = await start(cluster, f"--copies={copies}", size=size), cluster.members[0]
        keys = cluster.keys_at(host, 2)
        worker = await Worker(cluster).warm(keys)
        if event == "isolate":
            cluster.isolate(host)
            writer = cluster.client(cluster.members[1:], timeout=10)
        else:
            worker.process.pause()
            if event == "join":
                cluster.join()
                await asyncio.sleep(0.5)
            elif event == "stop":
                await cluster.stop(host)
            else:
                getattr(host, event)()
            if event == "erase" and copies == 1:
                host.accept_data_loss()
            host.start()
        for key in keys:
            assert await duration_s(writer.set(key, "new", idempotency_key=key)) < 3
            with suppress(CacheUnavailable):
                assert await worker.cache.get(key) == "new"
        worker.process.resume()
        cluster.loop.net.heal()
        await cluster.until_healthy()
        await worker.warm(keys)

    simulate(tmp_path, script)


def test_home_that_continues_without_its_directory_waits_for_the_workers(tmp_path):
    async def script(cluster):
        await start(cluster, "--store=memory")
        host = cluster.members[0]
        (key,) = cluster.keys_at(host, 1)
        worker = await Worker(cluster).warm([key])
        worker.process.pause()
        host.erase()
        host.start()
        await cluster.client(cluster.members[1:]).set(key, "new")
        assert await worker.cache.get(key) == "new"

    simulate(tmp_path, script)


def test_copies_expire_with_the_lease_of_an_isolated_home(tmp_path):
    async def script(cluster):
        await start(cluster)
        (key,) = cluster.keys_at(cluster.members[0], 1)
        worker = await Worker(cluster).warm([key])
        cluster.isolate(cluster.members[0])
        await asyncio.sleep(1.75)
        worker.cut_off()
        await cluster.client(cluster.members[1:]).set(key, "new")
        with pytest.raises(CacheUnavailable):
            await worker.read([key])

    simulate(tmp_path, script)


def test_workers_that_keep_delaying_writes_get_no_copies_for_a_while(tmp_path):
    async def script(cluster):
        writer, delays_s = await start(cluster, size=1), []
        for _ in range(12):
            worker = Worker(cluster)
            for _ in range(3):
                await worker.read(KEYS)
                await asyncio.sleep(0.05)
            worker.process.kill()
            delays_s.append(await duration_s(writer.set(KEYS[0], "new")))
        assert delays_s[0] > 0.5
        assert max(delays_s[7:]) < 0.05
        await asyncio.sleep(30)
        await Worker(cluster).warm(KEYS)

    simulate(tmp_path, script)


def test_revoked_token_loses_its_copies(tmp_path):
    async def script(cluster):
        cluster.write_tokens({"reader": "read"})
        await start(cluster, size=1)
        cache = CacheClient(cluster.url(cluster.members[0]), token="reader", capacity=100)
        worker = await Worker(cluster, cache).warm(KEYS)
        cluster.write_tokens({})
        await asyncio.sleep(1.5)
        with pytest.raises(Exception, match="token required or invalid"):
            await worker.read(KEYS)

    simulate(tmp_path, script)


def test_counter_stops_being_copied(tmp_path):
    async def script(cluster):
        await start(cluster, size=1)
        cache = (await Worker(cluster).warm(KEYS)).cache
        for _ in range(100):
            assert await cache.incr("counter") == await cache.get("counter")
            await asyncio.sleep(0.02)
        assert 0 < await total(cluster, "near_invalidations") < 15

    simulate(tmp_path, script)


@pytest.mark.parametrize("limit", ["capacity", "MAX_LOANS", "MAX_COPIES", "MAX_LOAN_BYTES"])
def test_newer_keys_replace_older_ones_at_a_limit(tmp_path, monkeypatch, limit):
    if limit != "capacity":
        monkeypatch.setattr(lender, limit, 20 if limit == "MAX_LOAN_BYTES" else 4)

    async def script(cluster):
        await start(cluster, size=1)
        worker = Worker(cluster, cluster.client(capacity=4 if limit == "capacity" else 100))
        for key in KEYS:
            await worker.warm([key])
        assert await total(cluster, "near_copies") == 4
        assert (await worker.read(KEYS[-3:]))[1]

    simulate(tmp_path, script)


def test_hits_protect_a_value_from_eviction(tmp_path):
    async def script(cluster):
        writer = await start(cluster, "--store_bytes=5000", size=1)
        worker = await Worker(cluster).warm(KEYS)
        for number in range(40):
            await writer.set(f"filler{number}", "x" * 200)
            assert await worker.read(KEYS[:1]) == ({KEYS[0]: "old"}, True)
            await asyncio.sleep(0.2)
        assert (await worker.read(KEYS))[0] == {KEYS[0]: "old"}

    simulate(tmp_path, script)


def test_idle_client_ends_its_sessions(tmp_path, monkeypatch):
    monkeypatch.setattr(near_stream, "IDLE_TIMEOUT_MS", 2_000)

    async def script(cluster):
        await start(cluster, size=1)
        worker = await Worker(cluster).warm(KEYS)
        await asyncio.sleep(3)
        assert await total(cluster, "near_clients") == await total(cluster, "near_copies") == 0
        assert await total(cluster, "near_hits") == len(KEYS)
        await worker.warm(KEYS)

    simulate(tmp_path, script)


def test_polling_task_lets_other_tasks_run(tmp_path):
    async def script(cluster):
        await start(cluster, size=1)
        cache = (await Worker(cluster).warm(KEYS)).cache

        @cache.memoize
        async def price():
            return 1

        await cluster.until(lambda: duration_s(price()))
        for poll in (lambda: cache.get(KEYS[0]), lambda: cache.get_many(KEYS), price):
            other_task = asyncio.create_task(asyncio.sleep(0))
            for _ in range(1_000):
                await poll()
            assert other_task.done()

    simulate(tmp_path, script)


def test_memoized_results_are_served_from_copies(tmp_path):
    async def script(cluster):
        writer, prices = await start(cluster), iter(range(3))

        async def price():
            return next(prices)

        local = cluster.client(capacity=10).memoize(prefix="price")(price)
        remote = writer.memoize(prefix="price")(price)
        for expected, invalidate in enumerate((remote.invalidate, remote.invalidate_all), 1):
            await cluster.until(lambda: duration_s(local()))
            await invalidate()
            assert await local() == expected

    simulate(tmp_path, script)


@pytest.mark.parametrize("stall_s", [0.6, 1.2])
def test_worker_that_keeps_stalling_backs_off_and_spares_its_neighbors(tmp_path, caplog, stall_s):
    async def script(cluster):
        writer, keys = await start(cluster, size=1), KEYS[:1]
        worker, delayed_count = await Worker(cluster).warm(keys), 0
        for number in range(25):
            worker.process.pause()
            write = asyncio.ensure_future(duration_s(writer.set(keys[0], number)))
            await asyncio.sleep(stall_s)
            worker.process.resume()
            delayed_count += await write > 0.1
            for _ in range(8):
                assert (await worker.read(keys))[0] == {keys[0]: number}
                await asyncio.sleep(0.04)
        assert delayed_count == 3
        await asyncio.sleep(30)
        await worker.warm(keys)

    simulate(tmp_path, script)
    assert "not lending" not in caplog.text


@pytest.mark.parametrize("size", [1, 3])
def test_copies_follow_a_step_of_cluster_time(tmp_path, monkeypatch, size):
    async def script(cluster):
        writer = await start(cluster, size=size)
        await writer.set_many(dict.fromkeys(KEYS[:4], "old"), ttl=1800)
        await writer.set_many(dict.fromkeys(KEYS[4:8], "old"), ttl=3620)
        worker = await Worker(cluster).warm(KEYS)
        readers = [cluster.client([host]) for host in cluster.members]
        wall_ms = HostClocks.wall_ms
        monkeypatch.setattr(HostClocks, "wall_ms", lambda host: wall_ms(host) + 3_600_000)
        for wait_s, live_keys in ((0, KEYS), (10, KEYS[4:]), (11, KEYS[8:])):
            await asyncio.sleep(wait_s)
            assert list((await worker.read(KEYS))[0]) == live_keys
            for reader in readers:
                assert list(await reader.get_many(KEYS)) == live_keys

    monkeypatch.setattr(cluster_clock, "STEP_DELAY_S", 2)
    simulate(tmp_path, script)
