"""Tests that `run` and `export` read their secrets concurrently and as of one moment."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import chain, count, pairwise
from unittest import mock

import pytest

from secure_store import SecureClient, SecureError
from secure_store.cli.client.folders import read_selection
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

SELECTIONS = [((), ("db/pass", "db/user")), (("db/",), ()), (("db/",), ("db/user",))]


def set_all(keys: tuple[str, ...], value: int) -> list[dict[str, object]]:
    return [{"op": "set", "key": key, "value": value} for key in keys]


async def read_with_changes(
    store: SecureClient,
    selection: tuple[tuple[str, ...], tuple[str, ...]],
    change: Callable[[int], Awaitable[object]],
) -> dict[str, int]:
    """Read a selection, and call `change` with the number of each read of a key before it."""
    numbers, get_json = count(), store.get_json

    async def change_and_get(key: str) -> object:
        await change(next(numbers))
        return await get_json(key)

    with mock.patch.object(store, "get_json", change_and_get):
        folders, values = await read_selection(store, *selection)
    for secret in chain(*folders.values()):
        assert values.setdefault(secret.key, secret.value) == secret.value
    return {key: int(bytes(value)) for key, value in values.items()}


@simulated()
async def test_transaction_between_any_two_reads_is_seen_whole(pair: SimulatedPair) -> None:
    keys = ("db/pass", "db/user")
    async with pair.client() as store:
        for selection in SELECTIONS:
            for moment in range(4):

                async def change(number: int, moment: int = moment) -> None:
                    if number == moment:
                        await store.txn(set_all(keys, 2))

                await store.txn(set_all(keys, 1))
                assert await read_with_changes(store, selection, change) == dict.fromkeys(keys, 2)


@simulated()
async def test_key_that_moves_within_a_folder_is_not_left_out(pair: SimulatedPair) -> None:
    async def rename(number: int) -> None:
        if number == 1:
            await store.txn([{"op": "delete", "key": "db/old"}, *set_all(("db/new",), 2)])

    async with pair.client() as store:
        await store.txn(set_all(("db/host", "db/old"), 1))
        assert await read_with_changes(store, (("db",), ()), rename) == {"db/host": 1, "db/new": 2}


@simulated()
async def test_token_with_uses_for_one_pass_gets_the_remedy(pair: SimulatedPair) -> None:
    keys = ("db/pass", "db/user")
    async with pair.client() as store:
        await store.txn(set_all(keys, 1))
        enough, too_few = [(await store.create_token(["user"], uses=n)).token for n in (4, 2)]
    async with pair.client(token=enough) as store:
        assert tuple((await read_selection(store, (), keys)).values) == keys
    async with pair.client(token=too_few) as store:
        with pytest.raises(SecureError, match=r"401.*twice.*--uses"):
            await read_selection(store, (), keys)


@simulated()
async def test_secrets_that_keep_changing_are_an_error(pair: SimulatedPair) -> None:
    ops = set_all(("db/pass", "db/user"), 1)  # Only the versions change.
    async with pair.client() as store:
        await store.txn(ops)
        for selection in SELECTIONS:
            with pytest.raises(SecureError, match="secrets changed"):
                await read_with_changes(store, selection, lambda _: store.txn(ops))


@simulated()
async def test_key_that_moves_during_every_pass_is_an_error(pair: SimulatedPair) -> None:
    async def rename(_: int) -> None:
        [key] = [key async for key in store.list("db/key")]
        await store.txn([{"op": "delete", "key": key}, *set_all((f"{key}+",), 1)])

    async with pair.client() as store:
        await store.set("db/key", 1)
        with pytest.raises(SecureError, match="secrets changed"):
            await read_with_changes(store, (("db/",), ()), rename)


@simulated()
async def test_error_is_that_of_the_first_key_even_if_it_arrives_last(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        with pytest.raises(SecureError, match=r"^z: 404"):
            await read_with_changes(store, ((), ("z", "a")), lambda n: asyncio.sleep(1 - n))


@simulated()
async def test_many_secrets_take_few_round_trips(pair: SimulatedPair) -> None:
    async def time_reads(key_count: int) -> list[float]:
        prefix = f"{key_count}/"
        keys = tuple(f"{prefix}{number}" for number in range(key_count))
        await store.txn(set_all(keys, 1))
        times_s = [pair.loop.time()]  # This is virtual time.
        for read in (
            store.get_prefix(prefix),
            read_selection(store, [prefix]),
            read_selection(store, [], keys),
        ):
            await read
            times_s.append(pair.loop.time())
        return [end_s - start_s for start_s, end_s in pairwise(times_s)]

    async with pair.client() as store:
        pair.loop.net.delay_ms = (20, 20)
        for few_s, many_s in zip(await time_reads(3), await time_reads(200), strict=True):
            assert many_s <= 6 * few_s
