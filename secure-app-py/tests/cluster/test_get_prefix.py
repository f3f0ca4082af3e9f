"""Tests of `get_prefix` in both clients. tests/sim/test_selections.py counts its round trips."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any
from unittest import mock

import pytest

from secure_store import Entry, Forbidden, NotFound, SecureClient, Trust, Unavailable
from secure_store.client import concurrent_reads
from secure_store.client.concurrent_reads import MAX_CONCURRENT_READS
from store_support.cluster import DEADLINE_S
from store_support.shared_pair import ADMIN_TOKEN, Store, running_store

pytestmark = [pytest.mark.cluster, pytest.mark.full]

type GetPrefix = Callable[..., dict[str, Entry]]
KEYS = [f"many/{number:03}" for number in range(600)]  # More than one page of the listing.


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running_store(tmp_path_factory.mktemp("prefix")) as running, running.client() as client:
        client.txn({"op": "set", "key": key, "value": key} for key in KEYS)
        yield running


@pytest.fixture(params=["asyncio", "blocking"])
def get_prefix(request: pytest.FixtureRequest, store: Store) -> GetPrefix:
    async def call_async(prefix: str, token: str = ADMIN_TOKEN, **options: Any) -> dict[str, Entry]:
        trust = Trust(cert=[store.certificate])
        async with SecureClient(store.cluster.urls, token, tls=trust) as client:
            return await client.get_prefix(prefix, **options)

    def call(prefix: str, token: str = ADMIN_TOKEN, **options: Any) -> dict[str, Entry]:
        if request.param == "asyncio":
            return asyncio.run(call_async(prefix, token, **options))
        with store.client(token) as client:
            return client.get_prefix(prefix, **options)

    return call


def before_each_read(action: Callable[[str], object]) -> Any:
    """Return a patch that calls `action` with the key before either client reads a value."""
    get = SecureClient.get

    async def act_and_get(self: SecureClient, key: str, **options: Any) -> Entry:
        action(key)
        return await get(self, key, **options)

    return mock.patch.object(SecureClient, "get", act_and_get)


def test_entries_have_their_whole_keys_in_sorted_order(get_prefix: GetPrefix) -> None:
    assert list(get_prefix("many/").items()) == [(key, Entry(key, 1)) for key in KEYS]
    assert list(get_prefix("many/00")) == KEYS[:10]
    assert get_prefix("absent/") == {}
    with pytest.raises(TypeError, match="prefix"):
        get_prefix(None)


def test_values_are_decoded_as_requested(get_prefix: GetPrefix, store: Store) -> None:
    prefix = "a&b=%2F #é/"
    key = f"{prefix}price"
    store.client().set(key, Decimal("0.10"), exact=True)
    assert get_prefix(prefix)[key].value == 0.1
    assert get_prefix(prefix, exact=True)[key].value == Decimal("0.10")
    assert bytes(get_prefix(prefix, raw=True)[key].value) == b"0.10"


def test_key_that_is_deleted_after_the_listing(get_prefix: GetPrefix, store: Store) -> None:
    client = store.client()
    client.set("gone/b", 1)
    with before_each_read(lambda key: key == "gone/a" and client.delete(key)):
        client.set("gone/a", 1)
        assert list(get_prefix("gone/")) == ["gone/b"]
        client.set("gone/a", 1)
        with pytest.raises(NotFound, match=r"^gone/a: 404"):
            get_prefix("gone/", missing_ok=False)


def test_first_unreadable_key_is_reported(get_prefix: GetPrefix, store: Store) -> None:
    token = store.token_for(
        "partial",
        {"pattern": "many/*", "verbs": ["list"]},
        *({"pattern": key, "verbs": ["read"]} for key in KEYS[:10]),
    )
    read_keys: list[str] = []
    with before_each_read(read_keys.append), pytest.raises(Forbidden, match=r"^many/010: 403"):
        get_prefix("many/", token)
    assert len(read_keys) <= 10 + MAX_CONCURRENT_READS


def test_failed_read_gives_no_partial_result(get_prefix: GetPrefix) -> None:
    def fail(key: str) -> None:
        if key == KEYS[100]:
            raise Unavailable("no node responded", definite=True)

    with before_each_read(fail), pytest.raises(Unavailable):
        get_prefix("many/")


def first_read_takes(duration_s: float) -> Any:
    return mock.patch.object(concurrent_reads, "perf_counter", side_effect=[0, duration_s])


def test_blocking_client_reads_concurrently_on_a_slow_network(store: Store) -> None:
    barrier = threading.Barrier(9, timeout=DEADLINE_S)
    wait_for_others = before_each_read(lambda key: key == KEYS[0] or barrier.wait())
    with first_read_takes(0.04), wait_for_others, store.client() as client:
        assert list(client.get_prefix("many/00")) == KEYS[:10]


def test_blocking_client_opens_no_further_connections_on_a_fast_network(store: Store) -> None:
    threads = set()
    record_thread = before_each_read(lambda _: threads.add(threading.current_thread()))
    with first_read_takes(0.0004), record_thread, store.client() as client:
        assert list(client.get_prefix("many/")) == KEYS
    assert threads == {threading.current_thread()}


def test_blocking_client_works_if_no_thread_can_start(store: Store) -> None:
    failure = mock.patch.object(threading.Thread, "start", side_effect=RuntimeError)
    with first_read_takes(0.04), failure, store.client() as client:
        assert list(client.get_prefix("many/00")) == KEYS[:10]
