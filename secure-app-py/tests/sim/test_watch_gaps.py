"""A watch reports each change after its creation, or reports `lost`."""

import asyncio
import re
from contextlib import aclosing

import pytest

from secure_store import SecureClient
from secure_store.client import Change, Refused
from secure_store.node import watch
from store_support.simulated_pair import SimulatedPair, simulated
from store_support.value_comparison import FROM_START

pytestmark = pytest.mark.sim


async def next_change(store: SecureClient, last_id: str = "") -> Change:
    async with asyncio.timeout(30), aclosing(store.watch("app/", last_id=last_id)) as changes:
        return await anext(changes)


@simulated()
async def test_watch_starts_before_the_reads_that_follow_its_creation(pair: SimulatedPair) -> None:
    await pair.set(pair.a, "app/k", "old")
    async with pair.client() as store, aclosing(store.watch("app/")) as changes:
        await asyncio.gather(*(store.get("app/k") for _ in range(5)))
        await pair.set(pair.a, "app/k", "new")
        assert (await asyncio.wait_for(anext(changes), 30)).value == "new"


@simulated()
async def test_watch_in_a_new_task_receives_the_next_write(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        for number in range(10):
            change = asyncio.create_task(next_change(store))
            if number % 2:
                await store.get("app/k")
            await store.set("app/k", number)
            assert (await change).value == number


@pytest.mark.parametrize("is_iterating", [False, True])
@simulated()
async def test_watch_begins_with_lost_if_a_read_could_not_wait_for_it(
    pair: SimulatedPair, is_iterating: bool
) -> None:
    await pair.set(pair.a, "app/k", "old")
    await pair.stop(pair.a)
    async with pair.client() as store, aclosing(store.watch("app/")) as changes:
        first = asyncio.ensure_future(anext(changes)) if is_iterating else anext(changes)
        async with asyncio.timeout(5):
            assert (await store.get("app/k")).stale
        await pair.start()
        assert (await asyncio.wait_for(first, 30)).kind == "lost"
        await store.set("app/k", "new")
        assert (await anext(changes)).value == "new"


@simulated()
async def test_change_of_read_rules_is_reported_also_between_connections(
    pair: SimulatedPair,
) -> None:
    async def allow(*patterns: str) -> None:
        await admin.put_policy("app", [{"pattern": each, "verbs": ["read"]} for each in patterns])

    async with pair.client() as admin, pair.client() as store:
        await allow("app/a")
        await admin.put_approle("app", "app")
        credentials = await admin.create_secret_id("app")
        await store.login(credentials.role_id, credentials.secret_id)
        async with aclosing(store.watch("app/", last_id="unknown")) as changes:
            assert (await anext(changes)).kind == "lost"  # The stream is now open.
            await allow("app/a", "unrelated/*")
            await admin.set("app/hidden", 0)
            await admin.set("app/a", 1)
            await admin.set("app/a", 2)
            first, second = await anext(changes), await anext(changes)
            assert (first.value, second.value) == (1, 2)
            assert await next_change(store, first.id) == second
            await allow("app/*")
            assert (await asyncio.wait_for(anext(changes), 30)).kind == "lost"
        assert (await next_change(store, first.id)).kind == "lost"


@simulated()
async def test_full_queue_is_reported(pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "MAX_QUEUED_RECORDS", 2)
    async with pair.client() as store, aclosing(store.watch()) as changes:
        for number in range(3):
            await store.set("k", number)
        assert (await anext(changes)).kind == "lost"
        assert [(await anext(changes)).value for _ in range(2)] == [1, 2]
    # A client that resumed at an ID ahead of the queued events would skip some of them.
    async with await pair.open(pair.a, "GET", "/watch", None, FROM_START) as stream:
        events = await stream.content.readuntil(b"keepalive")
    first_seq, second_seq = map(int, re.findall(rb"id: (\d+)", events))
    assert first_seq < second_seq


@simulated()
async def test_only_the_iterator_raises_the_error_of_a_watch(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        for prefix, error in ((b"app/", TypeError), ("\ud800", ValueError), ("\0", Refused)):
            changes = store.watch(prefix)
            await store.set("k", 1)
            with pytest.raises(error):
                await anext(changes)
