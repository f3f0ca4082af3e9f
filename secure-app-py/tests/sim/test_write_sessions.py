"""Tests of what real nodes remember of a client's writes, in virtual time."""

import asyncio
from contextlib import closing

import pytest

from secure_store import Conflict, Refused
from secure_store.api.keys import operations
from secure_store.storage import view
from secure_store.storage.database import state_tables
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import open_keyring
from secure_store.storage.legacy import response_cleanup
from secure_store.storage.writer.backlog import MAX_DELAY_S
from store_support.legacy_responses import store_legacy_responses
from store_support.simulated_host import Host
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim

CACHED_BODY = b'{"status":"ok","key":"k"}'


def numbered(number: int) -> dict[str, str]:
    return {"Idempotency-Key": f"session:{'a' * 24}:{number}"}


async def cached_bodies(node: Host) -> list[bytes]:
    await asyncio.sleep(2 * MAX_DELAY_S)
    keyring = open_keyring(node.directory / "keyring.json", node.files / "master.key", finish=False)
    with closing(Database(node.directory / "store.db", keyring)) as database:
        database.check_rows()
        names = database.db.execute("SELECT name FROM remembered").fetchall()
        return [database.cached_response(bytes.fromhex(name)).body for (name,) in names]


@simulated(replication="available")
async def test_client_leaves_one_response_per_concurrent_call(pair: SimulatedPair) -> None:
    async with pair.client() as store:
        for is_degraded in (False, True):
            if is_degraded:
                await pair.stop(pair.b)
            for _ in range(4):
                await asyncio.gather(*(store.set("k", "secret") for _ in range(3)))
                with pytest.raises(Conflict):
                    await store.set("k", "secret", expected_version=0)
        assert (await store.get("k")).version == 24
    await pair.start()
    for node in pair.nodes:
        assert await cached_bodies(node) == [CACHED_BODY] * 3


@simulated(replication="available")
async def test_late_duplicate_is_rejected_after_failover_and_restart(pair: SimulatedPair) -> None:
    async def check_duplicates() -> None:
        primary = await pair.until_ready()
        assert (await pair.set(primary, "k", 1, numbered(1))).json[
            "error"
        ] == "Request was superseded"
        retry = await pair.set(primary, "k", 2, numbered(2))
        assert (retry.json["value"], retry.headers["ETag"]) == (2, '"2"')
        assert (await pair.set(primary, "k", 3, numbered(2))).status == 422

    for number in (1, 2):
        await pair.set(pair.a, "k", number, numbered(number))
    await check_duplicates()
    assert (await pair.promote(pair.b)).status == 200
    await check_duplicates()
    for node in pair.nodes:
        node.kill()
    await pair.start()
    await check_duplicates()

    # The session also applies on a primary that has restarted alone.
    await pair.stop(pair.a)
    await pair.until_written(pair.b, "other", 1)
    await pair.stop(pair.b)
    pair.b.start()
    await pair.until_written(pair.b, "other", 2)
    assert (await pair.set(pair.b, "k", 1, numbered(1))).status == 422


@simulated(is_started=False)
async def test_session_belongs_to_its_token(pair: SimulatedPair) -> None:
    pair.write_tokens(pair.a, {"other": "admin"})
    await pair.start()
    body = {"key": "k", "value": 1}
    assert (
        await pair.request(pair.a, "POST", "/set", body, numbered(9), token="other")
    ).status == 200
    assert (await pair.set(pair.a, "k", 1, numbered(1))).headers["ETag"] == '"2"'


@simulated()
async def test_numbered_retry_finds_response_outside_its_session(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Releases up to 0.5.0 could store a numbered request's response like that of any other key."""
    store_legacy_responses(monkeypatch, "grouped")
    for number in (1, 2):
        await pair.set(pair.a, "k", number, numbered(number))
    assert await cached_bodies(pair.a) == [CACHED_BODY] * 2
    monkeypatch.undo()
    await pair.stop(*pair.nodes)
    primary = await pair.start()
    for number in (1, 2, 3, 4):
        assert (await pair.set(primary, "k", number, numbered(number))).headers[
            "ETag"
        ] == f'"{number}"'
    assert await cached_bodies(primary) == [CACHED_BODY] * 3


@simulated()
async def test_values_in_earlier_responses_are_removed(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (operations, state_tables):
        monkeypatch.setattr(module, "strip_value", lambda body: body)
    for key in "abcde":
        await pair.set(pair.a, "k", "secret", {"Idempotency-Key": key})
    assert b"secret" in (await cached_bodies(pair.b))[0]
    await pair.stop(*pair.nodes)
    monkeypatch.undo()
    monkeypatch.setattr(response_cleanup, "STEP_ROWS", 2)
    primary = await pair.start()
    for node in pair.nodes:
        assert await cached_bodies(node) == [CACHED_BODY] * 5
    retry = await pair.set(primary, "k", "secret", {"Idempotency-Key": "a"})
    assert (retry.json["value"], retry.headers["ETag"]) == ("secret", '"1"')


@simulated()
async def test_full_cache_rejects_new_values_until_keys_expire(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(view, "MAX_CACHED_RESPONSES", 2)
    monkeypatch.setattr(operations, "IDEMPOTENCY_TTL_MS", 3_000)
    async with pair.client() as store:
        await store.set("k", 1, idempotency_key="first")
        await store.set("k", 2)
        await asyncio.sleep(2 * MAX_DELAY_S)
        with pytest.raises(Refused) as refusal:
            await store.set("k", 3, idempotency_key="second")
        assert (refusal.value.status, refusal.value.definite) == (507, True)
        assert (await store.set("k", 1, idempotency_key="first")).version == 1
        await store.set("k", 3)
        await store.destroy("k", idempotency_key="third")
        await asyncio.sleep(6)
        await store.set("k", 4, idempotency_key="second")
    assert await cached_bodies(pair.a) == [CACHED_BODY]
