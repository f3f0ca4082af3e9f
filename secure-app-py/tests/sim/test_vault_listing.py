"""Vault's LIST returns every name of a folder, at a cost that depends only on their number."""

from collections.abc import Iterable
from itertools import batched

import pytest

from secure_store.storage.database.database import Database
from secure_store.vault import secrets
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim


async def store(pair: SimulatedPair, keys: Iterable[str]) -> None:
    for batch in batched(keys, 500, strict=False):
        ops = [{"op": "set", "key": key, "value": "x"} for key in batch]
        assert (await pair.request(pair.a, "POST", "/txn", {"ops": ops})).status == 200


async def list_names(pair: SimulatedPair, folder: str) -> list[str]:
    reply = await pair.get(pair.a, f"/v1/secret/metadata/{folder}?list=true")
    return reply.json["data"]["keys"]


@simulated()
async def test_keys_of_subfolders_are_skipped(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    folders = [f"{number:03}/" for number in range(120)]
    await store(pair, (f"app/{folder}{number}" for folder in folders for number in range(30)))
    await pair.stop(pair.a)  # The keys are then in the tables instead of the overlay.
    await pair.start()
    keys_from, rows = Database.keys_from, []

    def record_rows(*arguments):
        rows.extend(page := keys_from(*arguments))
        return page

    monkeypatch.setattr(Database, "keys_from", record_rows)
    assert await list_names(pair, "app") == folders
    assert len(folders) <= len(rows) <= 10 * len(folders)


@simulated()
async def test_secrets_beside_subfolders_of_any_size_are_listed(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    # "-" sorts before "/", and "0" is the next character after it.
    neighbors = [f"{size}{suffix}" for size in range(1, 20) for suffix in ("", "-", "0x")]
    nested = [f"{size}/{number}/a" for size in range(1, 20) for number in range(size)]
    await store(pair, (f"app/{name}" for name in neighbors + nested))
    expected = sorted([*neighbors, *(f"{size}/" for size in range(1, 20))])
    monkeypatch.setattr(secrets, "MAX_NAMES", len(expected))
    assert await list_names(pair, "app") == expected

    await store(pair, ["app/z"])
    reply = await pair.get(pair.a, "/v1/secret/metadata/app?list=true")
    assert reply.status == 400
    assert "use GET /list" in reply.json["errors"][0]
