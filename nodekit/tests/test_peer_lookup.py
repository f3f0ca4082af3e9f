"""A node's DNS lookups, with a name server that is slow, silent or failing."""

import asyncio
import socket
import threading
from collections import Counter
from functools import partial
from urllib.parse import urlsplit

import pytest

from nodekit.client.transport import dns
from nodekit.observability.logs import RateLimitedLogger
from nodekit.peers import resolver
from nodekit.peers.dialing import open_stream
from nodekit.tests.support import FakeNode, serving, wait_until


class NameServer:
    """A replacement for the blocking lookup. A name without a record is unknown."""

    def __init__(self):
        self.records = {}  # An IP address, or the code of an error.
        self.silent = {}  # For each name whose lookups hang, the event that ends them.
        self.queries = Counter[str]()

    def look_up(self, host, port):
        self.queries[host] += 1
        assert threading.current_thread().daemon
        if event := self.silent.get(host):
            event.wait()
        record = self.records.get(host, socket.EAI_NONAME)
        if isinstance(record, int):
            raise socket.gaierror(record, "no luck")
        return socket.getaddrinfo(record, port, type=socket.SOCK_STREAM)

    async def respond(self, host):
        self.silent.pop(host).set()
        await wait_until(lambda: not resolver._lookups)


@pytest.fixture
async def names(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(dns, "resolve", server.look_up)
    monkeypatch.setattr(resolver, "_last_known", {})
    monkeypatch.setattr(resolver, "_lookups", {})
    monkeypatch.setattr(resolver, "MAX_WAIT_S", 20)
    monkeypatch.setattr(resolver, "FALLBACK_DELAY_S", 20)
    yield server
    for event in server.silent.values():
        event.set()
    await wait_until(lambda: not resolver._lookups)


async def address_of(host):
    return (await resolver.resolve(host, 80))[0][4]


async def dial(host, port):
    (await open_stream(urlsplit(f"http://{host}:{port}"), None, 100, timeout_s=20)).abort()


async def fetch(host, port):
    async with (
        resolver.new_session() as session,
        session.get(f"http://{host}:{port}/read?key=a") as response,
    ):
        assert response.status == 200


@pytest.mark.parametrize("connect", [dial, fetch])
async def test_slow_lookup_serves_a_later_attempt(names, connect, monkeypatch):
    monkeypatch.setattr(resolver, "MAX_WAIT_S", 0.001)
    monkeypatch.setattr(resolver, "FALLBACK_DELAY_S", 0.001)
    names.records["a"], names.silent["a"] = "127.0.0.1", threading.Event()
    async with serving(FakeNode().api()) as (_, port):
        for _ in range(5):
            with pytest.raises(OSError, match="the DNS lookup of a has no result yet"):
                await connect("a", port)
        await names.respond("a")
        assert names.queries["a"] == 1
        names.silent["a"] = threading.Event()
        await connect("a", port)


async def test_canceled_attempt_does_not_cancel_the_lookup(names):
    names.records["a"], names.silent["a"] = "10.0.0.1", threading.Event()
    first, second = (asyncio.create_task(address_of("a")) for _ in range(2))
    await wait_until(lambda: names.queries)
    first.cancel()
    await names.respond("a")
    assert (await second, names.queries["a"]) == (("10.0.0.1", 80), 1)


async def test_hung_lookups_do_not_block_another_name(names):
    names.silent = {f"gone{index}": threading.Event() for index in range(40)}
    names.records["a"] = "10.0.0.1"
    attempts = [asyncio.create_task(address_of(host)) for host in names.silent]
    await wait_until(lambda: len(names.queries) == 40)
    assert await address_of("a") == ("10.0.0.1", 80)
    for attempt in attempts:
        attempt.cancel()


async def test_new_address_is_used_at_once(names):
    for ip in ("10.0.0.1", "10.0.0.2"):
        names.records["a"] = ip
        assert await address_of("a") == (ip, 80)


async def test_new_address_is_followed_through_a_slow_name_server(names, monkeypatch):
    names.records["a"] = "10.0.0.1"
    await address_of("a")
    monkeypatch.setattr(resolver, "FALLBACK_DELAY_S", 0.001)
    names.records["a"] = "10.0.0.2"
    for expected in ("10.0.0.1", "10.0.0.2"):
        names.silent["a"] = threading.Event()
        assert await address_of("a") == (expected, 80)
        await names.respond("a")


async def test_address_survives_a_failure_but_not_the_removal_of_its_name(names):
    for record in ("10.0.0.1", socket.EAI_AGAIN):
        names.records["a"] = record
        assert await address_of("a") == ("10.0.0.1", 80)
    del names.records["a"]
    with pytest.raises(socket.gaierror, match="the DNS lookup of a failed: no luck"):
        await address_of("a")


async def test_slow_lookup_is_logged_once(names, monkeypatch, caplog):
    monkeypatch.setattr(resolver, "_rate_limiter", RateLimitedLogger())
    monkeypatch.setattr(resolver, "SLOW_LOOKUP_S", 0)
    names.records["a"] = "10.0.0.1"
    for _ in range(3):
        await address_of("a")
    assert [record.event for record in caplog.records] == ["dns_slow"]


async def test_ip_address_needs_no_lookup(names):
    assert await address_of("10.0.0.1") == ("10.0.0.1", 80)
    assert not names.queries


async def test_invalid_name_fails():
    with pytest.raises(socket.gaierror, match="Invalid host name"):
        await dns.resolve_in_thread(partial(dns.resolve, "a..b", 0))


async def test_name_leads_to_the_address_that_listens():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        await dial("localhost", listener.getsockname()[1])
        connection, (host, _) = listener.accept()
        connection.close()
    assert host == "127.0.0.1"
