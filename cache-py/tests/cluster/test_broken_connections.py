"""A connection that breaks with many writes in flight applies each of them at most once."""

import asyncio
from collections import Counter
from contextlib import ExitStack, closing
from itertools import count

import pytest

from cache_support.processes import LONG_LEASE, argv, until, wait_connected, wait_for_backups
from mesi_cache import CacheClient, CacheUnavailable
from mesi_cache.vendor.nodekit.client.transport.multiplexed import MultiplexedConnection
from testkit.checkers.linearizable import Register, check
from testkit.cluster import Cluster
from testkit.cluster.proxy import LinkProxy
from testkit.history import History
from testkit.releases import LAST_VERSION, HistoryError, released_file

pytestmark = [pytest.mark.cluster, pytest.mark.full]

ROUNDS = 4
CALLERS_PER_KEY = 3  # Each unknown outcome of a key doubles the checker's work.


class Application:
    """Bursts of `incr` and `add` through one client, with a history of their results."""

    def __init__(self, cache, callers):
        self.cache = cache
        self.history = History()
        self._callers = callers
        self._bursts = count()

    def new_keys(self):
        burst, numbers = next(self._bursts), range(self._callers // CALLERS_PER_KEY // 2)
        return [f"{kind}:{burst}:{number}" for kind in ("incr", "add") for number in numbers]

    async def write(self, keys):
        await asyncio.gather(
            *(self._write(key, caller) for key in keys for caller in range(CALLERS_PER_KEY))
        )

    async def _write(self, key, caller):
        name = f"{key}:{caller}"
        if key.startswith("incr"):  # The digits of the sum show how often each call was applied.
            operation = self.history.invoke(name, "incr", key, 10**caller)
            call = self.cache.incr(key, 10**caller)
        else:
            operation = self.history.invoke(name, "cas", key, (None, caller))
            call = self.cache.add(key, caller)
        try:
            self.history.ok(operation, await call)
        except CacheUnavailable as error:
            (self.history.fail if error.definite else self.history.unknown)(operation, info=error)

    async def read(self, observer, keys):
        operations = {key: self.history.invoke(key, "read", key) for key in keys}
        values = await observer.get_many(keys)
        for key, operation in operations.items():
            self.history.ok(operation, values.get(key))


def command_with_old_nodes(old_nodes, *flags):
    current = argv(LONG_LEASE, *flags)
    try:
        old_main = str(released_file(LAST_VERSION, "cache-py/main.py")) if old_nodes else None
    except HistoryError as error:
        pytest.skip(str(error))

    def command(view):
        python, main, *arguments = current(view)
        return [python, old_main if view.index in old_nodes else main, *arguments]

    return command


@pytest.fixture
def shared_writes(monkeypatch):
    """Return the list of the writes that the client has sent on multiplexed connections."""
    writes, send = [], MultiplexedConnection.send

    def record(connection, exchange):
        if exchange.request.target.startswith(("/incr", "/cas")):
            writes.append(exchange)
        send(connection, exchange)

    monkeypatch.setattr(MultiplexedConnection, "send", record)
    return writes


@pytest.mark.parametrize(
    ("copies", "old_nodes", "callers"),
    [
        pytest.param(2, (), 24, id="backups"),
        pytest.param(2, (), 600, id="backups-burst"),
        pytest.param(2, (0, 2), 60, id="beside-last-release"),
        pytest.param(1, (), 600, id="no-backups"),
        pytest.param(1, (0, 2), 600, id="no-backups-beside-last-release"),
    ],
)
async def test_each_write_is_applied_at_most_once(
    tmp_path, shared_writes, copies, old_nodes, callers
):
    command = command_with_old_nodes(old_nodes, f"--copies={copies}")
    async with Cluster(command, 3, root=tmp_path, proxied=("http",)) as cluster:
        await (wait_for_backups if copies == 2 else wait_connected)(cluster)
        with ExitStack() as stack:
            targets = [url.removeprefix("http://") for url in cluster.urls]
            proxies = [stack.enter_context(closing(LinkProxy(target))) for target in targets]
            async with CacheClient([proxy.address for proxy in proxies], timeout=60) as cache:
                application = Application(cache, callers)
                for index in range(ROUNDS):
                    await warm_up(application, shared_writes, has_backups=copies == 2)
                    await break_connections(application, proxies, shared_writes, index % 2)

    check(application.history, Register()).require()
    statuses = Counter(operation.status for operation in application.history)
    if copies == 2:
        assert statuses.keys() == {"ok"}
    else:
        assert statuses["unknown"] > 0


async def warm_up(application, shared_writes, *, has_backups):
    """Write until the client has a multiplexed connection again."""

    async def shares_connection():
        shared_writes.clear()
        await application.write(application.new_keys())
        # The writes use another connection once the client has learned that it can cancel them.
        return sum(write.request.is_cancelable == has_backups for write in shared_writes) > 1

    await until(shares_connection, "the writes share a connection")


async def break_connections(application, proxies, shared_writes, loses_requests):
    """Hold back the requests or the responses of a burst, and then reset all connections."""
    keys = application.new_keys()
    shared_writes.clear()
    for proxy in proxies:
        proxy.blackhole("forward" if loses_requests else "backward")
    burst = asyncio.ensure_future(application.write(keys))

    async def has_writes_in_flight():
        if loses_requests:
            return sum(exchange.was_sent for exchange in shared_writes) > 1
        return len(shared_writes) > 1 and await observer.get_many(keys)

    async with CacheClient([proxy.target for proxy in proxies], timeout=60) as observer:
        await until(has_writes_in_flight, "writes are in flight")
        for proxy in proxies:
            proxy.reset()
            proxy.heal()
        await burst
        await application.read(observer, keys)
