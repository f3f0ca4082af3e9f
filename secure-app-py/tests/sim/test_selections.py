"""Tests that `run` and `export` read their secrets as of one moment, with real nodes."""

from collections.abc import Awaitable, Callable
from itertools import count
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
        values = (await read_selection(store, *selection)).values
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
async def test_secrets_that_keep_changing_are_an_error(pair: SimulatedPair) -> None:
    ops = set_all(("db/pass", "db/user"), 1)  # Only the versions change.
    async with pair.client() as store:
        await store.txn(ops)
        for selection in SELECTIONS:
            with pytest.raises(SecureError, match="secrets changed"):
                await read_with_changes(store, selection, lambda _: store.txn(ops))
